//! Reads the sentences of older agents, which send no codes. Nothing else in a coordinator decides by
//! an agent's sentence, so the texts here stay when those of today's agents are reworded.

use rackferry_model::protection::ReplicaCause;

use super::word;
use crate::v1;

/// The cause of a replica. A code of a later version counts as [`ReplicaCause::Other`].
pub(super) fn replica_cause(code: i32, reason: &str) -> ReplicaCause {
    if code != i32::from(v1::ReplicaCause::Unspecified) {
        return word(code).unwrap_or_default();
    }
    match reason.split_once(' ') {
        _ if reason == "a disk error has paused it" => ReplicaCause::DiskError,
        Some((_host, rest)) if rest.starts_with("refuses: ") => ReplicaCause::BackupRefuses,
        _ => ReplicaCause::Other,
    }
}

#[cfg(test)]
mod tests {
    use rackferry_model::protection::ReplicaCause::{BackupRefuses, DiskError, Other};

    use super::*;

    #[test]
    fn the_sentences_of_2383a429_give_their_codes() {
        for (reason, expected) in [
            ("a disk error has paused it", DiskError),
            ("b-1 refuses: /srv/db.img exists here", BackupRefuses),
            ("its QEMU died", Other),
            ("its QEMU refuses: to pause", Other),
            ("", Other),
        ] {
            assert_eq!(replica_cause(0, reason), expected, "{reason}");
        }
    }

    #[test]
    fn a_code_counts_whatever_its_sentence_says() {
        let of = |code: i32| replica_cause(code, "b-1 refuses: no room");
        let codes = [v1::ReplicaCause::Other.into(), v1::ReplicaCause::DiskError.into(), 99];
        assert_eq!(codes.map(of), [Other, DiskError, Other]);
    }
}

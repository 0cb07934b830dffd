//! Judges what the guest has told its client and its console.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::lab::heartbeat::Beat;
use crate::trials::protect::client::Answer;

/// The last beat of a copy may be read after the first one of its successor.
const READ_WITHIN: Duration = Duration::from_secs(2);

/// What the episode has given the guest a reason for.
#[derive(Clone, Copy, Debug)]
pub struct Allowed {
    pub boot: bool,
    pub loss: bool,
}

/// Each answer adds an entry to all that were confirmed before it, and memory agrees with the disk.
/// Says whether entries were lost, where that is allowed.
pub fn check_entries(answers: &[Answer], allowed: Allowed) -> Result<bool> {
    let mut has_lost = false;
    for [last, next] in answers.array_windows() {
        let (before, now) = (last.on_disk, next.on_disk);
        if now <= before {
            ensure!(allowed.loss, "confirmed entries are lost: entry {now} follows entry {before}");
            has_lost = true;
        }
        // The first answers after a boot may be lost, and the clock may have passed the old one by then.
        let has_booted = next.boot != last.boot
            || next.guest_clock < last.guest_clock
            || next.count <= last.count;
        let is_allowed = allowed.boot || allowed.loss;
        ensure!(!has_booted || is_allowed, "the guest went back in time after entry {before}");
        let fits = now.wrapping_sub(before) == next.count.wrapping_sub(last.count);
        ensure!(has_booted || fits, "disk and memory differ: {next:?} follows {last:?}");
    }
    Ok(has_lost)
}

/// No QEMU runs the guest again once a later one has.
pub fn check_one_copy(beats: &[Beat]) -> Result<()> {
    let Some(mut newest) = beats.first() else { return Ok(()) };
    for beat in beats {
        if beat.source > newest.source {
            newest = beat;
        }
        let is_old = beat.source < newest.source && beat.at > newest.at + READ_WITHIN;
        ensure!(!is_old, "an old copy has run after its successor");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn lost_entries_and_unasked_boots_are_violations() {
        let of = |(count, on_disk): (u64, u64)| Answer {
            at: Instant::now(),
            connection: 0,
            count,
            on_disk,
            guest_clock: Duration::from_secs(count),
            boot: 0,
        };
        // The count in memory and on disk after (5, 9); whether it passes if nothing is allowed,
        // a boot, and a loss.
        for (next, passes) in [
            ((6, 10), [true, true, true]),
            ((7, 11), [true, true, true]),
            ((1, 10), [false, true, true]),
            ((1, 9), [false, false, true]),
            ((3, 7), [false, false, true]),
            ((6, 3), [false, false, false]),
            ((6, 12), [false, false, false]),
        ] {
            let check = |(boot, loss)| {
                check_entries(&[(5, 9), next].map(of), Allowed { boot, loss }).is_ok()
            };
            assert_eq!(
                [(false, false), (true, false), (true, true)].map(check),
                passes,
                "{next:?}"
            );
        }
        // The first five answers after a boot were lost.
        let booted = [of((5, 9)), Answer { boot: 1, ..of((6, 15)) }];
        let passes = |boot| check_entries(&booted, Allowed { boot, loss: false }).is_ok();
        assert_eq!([false, true].map(passes), [false, true]);
    }

    #[test]
    fn an_old_copy_may_be_read_late_but_may_not_run() {
        let start = Instant::now();
        let of = |(s, source)| Beat { at: start + Duration::from_secs(s), number: 0, source };
        assert!(check_one_copy(&[(0, 0), (1, 1), (2, 0), (9, 1)].map(of)).is_ok());
        assert!(check_one_copy(&[(0, 0), (1, 1), (4, 1), (5, 0)].map(of)).is_err());
    }
}

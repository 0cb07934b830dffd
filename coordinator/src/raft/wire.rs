//! Messages between coordinators that openraft has no type for. They are released formats, so
//! coordinators of every release work together during an upgrade (decision 224).

use openraft::raft::{AppendError, AppendResult};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{LogId, SNAPSHOT_LIMIT, Snapshot, SnapshotMeta, Types, Vote};

/// The frame of every answer. Only earlier releases send an error in it; this one uses a status.
pub type Answer<T> = Result<T, serde_json::Value>;

/// A follower's answer to entries or to a heartbeat.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Appended {
    /// It has all entries of the request.
    Success,
    /// It lacks the entry before them.
    Conflict,
    /// It follows a later leader.
    HigherVote(Vote),
}

impl Appended {
    pub fn of(result: &AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(*vote),
        }
    }

    /// What this says of a request with the entries after `before` up to `last`. None for a
    /// conflict with the start of the log, which cannot be.
    pub fn result(self, before: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::Conflict => Err(AppendError::Conflict { log_id: before?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A snapshot's place in the log, with a name that tells its parts from those of another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Named {
    last_log_id: Option<LogId>,
    last_membership: super::Membership,
    snapshot_id: String,
}

impl Named {
    /// The name is a new one each time: two coordinators may write the same records differently.
    pub fn of(meta: &SnapshotMeta) -> Self {
        Self {
            last_log_id: meta.last_log_id,
            last_membership: meta.last_membership.clone(),
            snapshot_id: format!("{:032x}", rand::random::<u128>()),
        }
    }
}

/// What goes with a part of a snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub struct Part {
    /// The vote of the leader that sends it.
    pub vote: Vote,
    meta: Named,
    offset: usize,
    /// Always empty, and earlier releases want it: the bytes travel beside the message.
    data: [u8; 0],
    /// No more parts follow.
    pub done: bool,
}

impl Part {
    /// Splits a snapshot into parts of up to `size` bytes; there is at least one.
    pub fn all(vote: Vote, whole: &Snapshot, size: usize) -> impl Iterator<Item = (Self, &[u8])> {
        let meta = Named::of(&whole.meta);
        let length = whole.snapshot.len();
        (0..length.max(1)).step_by(size).map(move |offset| {
            let end = length.min(offset + size);
            let part = Self { vote, meta: meta.clone(), offset, data: [], done: end == length };
            (part, &whole.snapshot[offset..end])
        })
    }
}

/// A part of a snapshot is refused; its leader starts again.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum BadPart {
    #[error("a snapshot beyond all bounds")]
    TooLarge,
    #[error("a part of a snapshot whose earlier parts have not arrived")]
    Gap,
}

/// The parts of a snapshot that have arrived.
#[derive(Default)]
pub struct Arriving {
    name: String,
    bytes: Vec<u8>,
}

impl Arriving {
    /// Takes a part; returns the snapshot with its last one. A part may be repeated.
    pub fn take(&mut self, part: Part, bytes: &[u8]) -> Result<Option<Snapshot>, BadPart> {
        let Named { last_log_id, last_membership, snapshot_id } = part.meta;
        if part.offset.saturating_add(bytes.len()) as u64 > SNAPSHOT_LIMIT {
            return Err(BadPart::TooLarge);
        }
        if part.offset > 0 && (snapshot_id != self.name || part.offset > self.bytes.len()) {
            return Err(BadPart::Gap);
        }
        self.name = snapshot_id;
        self.bytes.truncate(part.offset);
        self.bytes.extend_from_slice(bytes);
        let meta = SnapshotMeta { last_log_id, last_membership };
        Ok(part.done.then(|| Snapshot { meta, snapshot: std::mem::take(self).bytes }))
    }
}

#[cfg(test)]
mod tests {
    use openraft::raft::{AppendEntriesRequest, SnapshotResponse, VoteRequest, VoteResponse};
    use serde::de::DeserializeOwned;
    use serde_json::Value;

    use super::{super::log_id, *};

    /// One message of each kind, as 2383a429 writes it.
    const RELEASED: &str = include_str!("../../tests/fixtures/messages-v1.json");

    /// Reads a released message, and checks that all of it is there when it is written again.
    fn reread<T: Serialize + DeserializeOwned>(name: &str) -> T {
        let all: Value = serde_json::from_str(RELEASED).unwrap();
        let read: T = serde_json::from_str(&all[name].to_string()).unwrap();
        let mut written = serde_json::to_value(&read).unwrap();
        // Earlier releases skip keys that they do not know.
        written.as_object_mut().unwrap().retain(|key, _| all[name].get(key).is_some());
        assert_eq!(written, all[name], "{name}");
        read
    }

    #[test]
    fn released_messages_are_read_and_written_alike() {
        let append: AppendEntriesRequest<Types> = reread("append");
        assert_eq!(append.last_log_id(), Some(log_id(3, 1, 9)));
        assert_eq!(reread::<Answer<Appended>>("success"), Ok(Appended::Success));
        assert_eq!(reread::<Answer<Appended>>("conflict"), Ok(Appended::Conflict));
        let higher = Appended::HigherVote(Vote::new_committed(3, 1));
        assert_eq!(reread::<Answer<Appended>>("higher_vote"), Ok(higher));
        assert!(reread::<Answer<Appended>>("stopped").is_err());
        assert_eq!(reread::<VoteRequest<Types>>("vote").vote, Vote::new(4, 2));
        assert!(reread::<Answer<VoteResponse<Types>>>("voted").unwrap().vote_granted);
        assert_eq!(reread::<Part>("part").offset, 1 << 20);
        assert!(reread::<Answer<SnapshotResponse<Types>>>("installed").is_ok());
    }

    #[test]
    fn an_answer_confirms_no_more_than_was_sent() {
        let (before, last) = (Some(log_id(1, 1, 4)), Some(log_id(2, 1, 6)));
        assert_eq!(Appended::Success.result(before, last), Some(Ok(last)));
        let conflict = AppendError::Conflict { log_id: log_id(1, 1, 4), hint: None };
        assert_eq!(Appended::Conflict.result(before, last), Some(Err(conflict)));
        assert_eq!(Appended::Conflict.result(None, last), None);
    }

    fn snapshot(bytes: &[u8]) -> Snapshot {
        let meta = SnapshotMeta { last_log_id: Some(log_id(3, 1, 9)), ..SnapshotMeta::default() };
        Snapshot { meta, snapshot: bytes.to_vec() }
    }

    fn parts(whole: &Snapshot) -> Vec<(Part, &[u8])> {
        Part::all(Vote::new_committed(3, 1), whole, 4).collect()
    }

    #[test]
    fn a_snapshot_arrives_whole_after_one_that_was_cut_short() {
        for bytes in [&b""[..], b"abc", b"abcd", b"abcdefghi"] {
            let mut arriving = Arriving::default();
            for (part, bytes) in parts(&snapshot(&[b'x'; 40])).into_iter().take(5) {
                assert!(arriving.take(part, bytes).unwrap().is_none());
            }
            let whole = snapshot(bytes);
            let taken = parts(&whole).into_iter().map(|(part, bytes)| arriving.take(part, bytes));
            let taken: Vec<_> = taken.filter_map(Result::unwrap).collect();
            let [arrived] = &taken[..] else { panic!("{} snapshots", taken.len()) };
            assert_eq!((&arrived.meta, &arrived.snapshot), (&whole.meta, &whole.snapshot));
        }
    }

    #[test]
    fn a_part_may_be_repeated_but_not_skipped_or_of_another_snapshot() {
        let whole = snapshot(b"abcdefghi");
        let (ours, others) = (parts(&whole), parts(&whole));
        let mut arriving = Arriving::default();
        let mut take = |(part, bytes): &(Part, &[u8])| {
            let part = Part { meta: part.meta.clone(), ..*part };
            arriving.take(part, bytes).map(|whole| whole.map(|whole| whole.snapshot))
        };
        assert_eq!(take(&ours[1]), Err(BadPart::Gap));
        assert_eq!(take(&ours[0]), Ok(None));
        assert_eq!(take(&ours[2]), Err(BadPart::Gap));
        assert_eq!(take(&others[1]), Err(BadPart::Gap));
        assert_eq!((take(&ours[1]), take(&ours[1])), (Ok(None), Ok(None)));
        assert_eq!(take(&ours[2]), Ok(Some(whole.snapshot.clone())));
        assert_eq!(take(&ours[2]), Err(BadPart::Gap));
    }
}

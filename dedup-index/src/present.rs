//! This agent's shard of the contents present in its rack: those of running guests and of arriving
//! VMs.

use std::sync::{PoisonError, RwLock};

use crate::{ClaimAnswer, Digest, Holder, IndexShard};

/// Contents are entered for one crossing only: they are in the rack whoever wants them.
const ANYONE: u64 = 0;

/// A generation is full when one in so many of its entries was refused: parts of it fill before
/// others.
const REFUSED_PART: u64 = 16;

/// Which host of the rack has a content, by the tokens that [`Rendezvous`](crate::Rendezvous)
/// places on this agent.
///
/// What was entered long ago may be overwritten since, and no host says so. So entries live in two
/// generations, each with half the room: when the young one is full the old one goes, and with it
/// what was not entered again.
#[derive(Debug)]
pub struct PresentIndex {
    generation_bytes: usize,
    generations: RwLock<Generations>,
}

struct Generations {
    young: IndexShard,
    old: IndexShard,
}

impl std::fmt::Debug for Generations {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let young = self.young.len();
        let old = self.old.len();
        f.debug_struct("Generations").field("young", &young).field("old", &old).finish()
    }
}

impl PresentIndex {
    /// An empty index that will never hold more than `ceiling_bytes`. Below 64 KiB it has no room
    /// for entries.
    pub fn with_ceiling(ceiling_bytes: usize) -> Self {
        let generation_bytes = ceiling_bytes / 2;
        let [young, old] = [generation_bytes, 0].map(IndexShard::with_ceiling);
        Self { generation_bytes, generations: RwLock::new(Generations { young, old }) }
    }

    /// Enters that `holder` has or will have contents, and appends for each which other holder was
    /// known before: [`ClaimAnswer::Yours`] if none was.
    pub fn enter(&self, holder: Holder, tokens: &[Digest], out: &mut Vec<ClaimAnswer>) {
        let full = {
            let generations = self.read();
            let start = out.len();
            generations.young.claim(ANYONE, holder, tokens, out);
            generations.ask_old(tokens, &mut out[start..]);
            let unentered = generations.young.unentered();
            // Counting takes every lock of the shard: only where something was refused.
            unentered > 0 && unentered > generations.young.len() as u64 / REFUSED_PART
        };
        if full {
            self.turn();
        }
    }

    /// `holder` does not have a content; says whether it was said to.
    pub fn forget(&self, token: &Digest, holder: Holder) -> bool {
        let generations = self.read();
        let forget = |shard: &IndexShard| shard.forget(ANYONE, token, holder);
        forget(&generations.young) | forget(&generations.old)
    }

    /// A session brings nothing; says how many entries that concerns. Reads the whole index.
    pub fn revoke(&self, session: u64) -> usize {
        let generations = self.read();
        generations.young.revoke(session) + generations.old.revoke(session)
    }

    /// Most bytes that it will ever hold; 0: it knows nothing.
    pub fn ceiling(&self) -> usize {
        self.generation_bytes * 2
    }

    /// Contents with a holder; those entered again count twice.
    pub fn len(&self) -> usize {
        let generations = self.read();
        generations.young.len() + generations.old.len()
    }

    /// Whether no content has a holder.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes held: never more than the ceiling.
    pub fn bytes(&self) -> usize {
        let generations = self.read();
        generations.young.bytes() + generations.old.bytes()
    }

    fn read(&self) -> std::sync::RwLockReadGuard<'_, Generations> {
        self.generations.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a new generation, unless another thread just has.
    fn turn(&self) {
        let mut generations = self.generations.write().unwrap_or_else(PoisonError::into_inner);
        if generations.young.unentered() > 0 && !generations.young.is_empty() {
            let new = IndexShard::with_ceiling(self.generation_bytes);
            generations.old = std::mem::replace(&mut generations.young, new);
        }
    }
}

impl Generations {
    /// Completes the young generation's answers by what the old one knows.
    fn ask_old(&self, tokens: &[Digest], answers: &mut [ClaimAnswer]) {
        if self.old.is_empty() {
            return;
        }
        let new = |answer: &ClaimAnswer| *answer == ClaimAnswer::Yours;
        let asked: Vec<Digest> =
            tokens.iter().zip(&*answers).filter(|(_, a)| new(a)).map(|(token, _)| *token).collect();
        let mut known = Vec::with_capacity(asked.len());
        self.old.resolve(ANYONE, &asked, &mut known);
        for (answer, known) in answers.iter_mut().filter(|a| new(a)).zip(known) {
            if let Some(holder) = known {
                *answer = ClaimAnswer::Taken(holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Holder = Holder { host: 1, session: 0 };
    const THERE: Holder = Holder { host: 2, session: 9 };

    fn token(number: u32) -> Digest {
        let mut bytes = [0; Digest::LEN];
        let spread = u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        bytes[..8].copy_from_slice(&spread.to_le_bytes());
        bytes[8..].copy_from_slice(&spread.rotate_left(31).to_le_bytes());
        Digest(bytes)
    }

    fn enter(index: &PresentIndex, holder: Holder, numbers: std::ops::Range<u32>) -> Vec<bool> {
        let tokens: Vec<Digest> = numbers.map(token).collect();
        let mut answers = Vec::new();
        index.enter(holder, &tokens, &mut answers);
        answers.iter().map(|answer| *answer != ClaimAnswer::Yours).collect()
    }

    #[test]
    fn a_holder_is_known_until_it_is_forgotten_or_revoked() {
        let index = PresentIndex::with_ceiling(1 << 20);
        assert_eq!(enter(&index, HERE, 0..2), [false, false]);
        assert_eq!(enter(&index, THERE, 1..3), [true, false]);
        assert!(index.forget(&token(1), HERE) && !index.forget(&token(1), HERE));
        assert_eq!(index.revoke(THERE.session), 1);
        assert_eq!(enter(&index, THERE, 0..3), [true, false, false]);
    }

    #[test]
    fn what_is_entered_again_outlives_what_is_not_below_the_ceiling() {
        const CEILING: usize = 1 << 20;
        let index = PresentIndex::with_ceiling(CEILING);
        let rooms = (CEILING / IndexShard::ENTRY_BYTES) as u32;
        enter(&index, HERE, 0..100);
        for n in 0..4 * rooms / 64 {
            enter(&index, HERE, 0..50);
            enter(&index, HERE, 1000 + n * 64..1064 + n * 64);
            assert!(index.bytes() <= CEILING);
        }
        assert_eq!(enter(&index, THERE, 0..50), [true; 50]);
        assert_eq!(enter(&index, THERE, 50..100), [false; 50]);
    }

    #[test]
    fn without_room_everything_is_new() {
        let index = PresentIndex::with_ceiling(0);
        assert_eq!(enter(&index, HERE, 0..3), [false; 3]);
        assert_eq!(enter(&index, THERE, 0..3), [false; 3]);
    }
}

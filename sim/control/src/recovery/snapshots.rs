//! A small world in which an operator takes snapshots of a domain's disk, and merges them with
//! `blockcommit`. Its agent saves the definition only now and then. After each step the agent's own
//! rules say whether another host would boot the saved disk, if this one died now.

use rackferry_agent_core::chains::{
    self, BaseVerdict, FoundBase, Merge, SavedBase, SavedOverlay, Time, Times,
};

use crate::clock::MS;
use crate::dice::Dice;
use crate::invariants::Violation;
use crate::trace::Trace;
use crate::world::START;

const BLOCKS: usize = 3;
const STEPS: u32 = 40;
/// The first image is the base of all others.
const BASE: usize = 0;

/// The time of the guest's write that each block has; none if the image lacks the block.
type Blocks = [Option<Time>; BLOCKS];

#[derive(Clone, Copy, Debug)]
struct Image {
    blocks: Blocks,
    times: Times,
}

/// What the agent saves with the definition.
#[derive(Debug)]
struct Saved {
    disk: usize,
    images: Vec<Option<Image>>,
    was_committing: bool,
}

struct World {
    dice: Dice,
    now: Time,
    /// An image that the operator has removed is none.
    images: Vec<Option<Image>>,
    /// The image that the guest writes to.
    disk: usize,
    is_committing: bool,
    saved: Saved,
}

pub fn play(seed: u64, trace: &mut Trace) -> Result<(), Violation> {
    let mut dice = Dice::new(seed);
    let is_raw = dice.chance(500);
    let base = Image { blocks: [is_raw.then_some(0); BLOCKS], times: Times::default() };
    let images = vec![Some(base)];
    let saved = Saved { disk: BASE, images: images.clone(), was_committing: false };
    let mut world =
        World { dice, now: START as Time, images, disk: BASE, is_committing: false, saved };
    for _ in 0..STEPS {
        let step = world.step();
        trace.say(world.now as u64, || {
            format!("snapshots: {step}; the disk is {} of {:?}", world.disk, world.images)
        });
        world.check()?;
    }
    Ok(())
}

/// Compares the blocks of an overlay with those of its base.
fn merge(overlay: &Image, base: &Image) -> Merge {
    let own = || overlay.blocks.into_iter().zip(base.blocks).filter(|(above, _)| above.is_some());
    if own().count() == 0 {
        Merge::Empty
    } else if own().any(|(_, below)| below.is_none()) {
        Merge::Unfinished
    } else if own().all(|(above, below)| above == below) {
        Merge::Whole
    } else {
        Merge::Unproved
    }
}

impl World {
    fn step(&mut self) -> &'static str {
        let longest_ms = if self.dice.chance(500) { 100 } else { 3000 };
        self.now += (self.dice.between(1, longest_ms) * MS) as Time;
        match self.dice.below(10) {
            0..3 => {
                let block = self.dice.index(BLOCKS);
                self.write(self.disk, block, Some(self.now));
                "the guest writes"
            }
            3 => {
                let (disk, images) = (self.disk, self.images.clone());
                self.saved = Saved { disk, images, was_committing: self.is_committing };
                "the agent saves"
            }
            4 => {
                let at = self.dice.index(self.images.len());
                if at != BASE && at != self.disk {
                    self.images[at] = None;
                }
                "rm of a merged overlay"
            }
            _ if self.disk != BASE => self.commit(),
            // Only the owners of files show a snapshot beside the saved one, and the model has none.
            _ if self.saved.disk != BASE => "nothing",
            _ => {
                let times = Times { modified_ns: self.now, changed_ns: self.now };
                self.disk = self.images.len();
                self.images.push(Some(Image { blocks: [None; BLOCKS], times }));
                "a snapshot"
            }
        }
    }

    fn write(&mut self, at: usize, block: usize, content: Option<Time>) {
        if let Some(image) = &mut self.images[at] {
            image.blocks[block] = content;
            image.times = Times { modified_ns: self.now, changed_ns: self.now };
        }
    }

    /// Copies one block down, or pivots if the base has them all.
    fn commit(&mut self) -> &'static str {
        let (seen, base) = (self.contents(self.disk), self.contents(BASE));
        if let Some(block) = (0..BLOCKS).find(|&block| seen[block] != base[block]) {
            self.is_committing = true;
            self.write(BASE, block, seen[block]);
            return "blockcommit copies";
        }
        // libvirt gives the overlay back to its former owner.
        if let Some(overlay) = &mut self.images[self.disk] {
            overlay.times.changed_ns = self.now;
        }
        (self.disk, self.is_committing) = (BASE, false);
        "blockcommit pivots"
    }

    /// What a guest reads from this image.
    fn contents(&self, at: usize) -> Blocks {
        let of = |at: usize, block: usize| self.images[at].and_then(|image| image.blocks[block]);
        std::array::from_fn(|block| of(at, block).or(of(BASE, block)))
    }

    /// None if an image of the saved definition is gone.
    fn restart_boots(&self) -> Option<bool> {
        let (base, disk) = (self.images[BASE]?, self.images[self.saved.disk]?);
        if self.saved.disk == BASE {
            let is_spare = |at: usize| {
                let Some(overlay) = self.images[at] else { return true };
                let known = self.saved.images.get(at).copied().flatten();
                let known = known
                    .map(|it| SavedOverlay { modified_ns: it.times.modified_ns, scratch: false });
                let times = [overlay.times.modified_ns, base.times.modified_ns];
                chains::is_spare(known, times, || merge(&overlay, &base))
            };
            return Some((1..self.images.len()).all(is_spare));
        }
        let before = self.saved.images[BASE]?;
        let written = self.saved.was_committing;
        let saved = SavedBase { times: before.times, since_ns: START as Time, written };
        let has_sample = base.blocks[0] == before.blocks[0];
        let top = Some(disk.times);
        let found = FoundBase { times: base.times, has_sample, is_small: false, top };
        let verdict = chains::base(saved, found, || merge(&disk, &base));
        Some(!matches!(verdict, BaseVerdict::MayBeDisk | BaseVerdict::Other))
    }

    fn check(&self) -> Result<(), Violation> {
        let boots = self.restart_boots() == Some(true);
        let is_current = self.saved.disk == self.disk
            && self.saved.images.len() == self.images.len()
            && !self.is_committing;
        let invariant = if boots && self.contents(self.saved.disk) != self.contents(self.disk) {
            "restarts have all writes"
        } else if !boots && is_current {
            "current definitions boot"
        } else {
            return Ok(());
        };
        let what = format!("the disk is {} of {:?}; {:?}", self.disk, self.images, self.saved);
        Err(Violation { invariant, what })
    }
}

//! A model of the folder of one disk, and of the shell that carries out the core's rule in it.

use rackferry_agent_core::disks::{self, Against, Copy, Facts, Locking, Name, Step, Whose};

/// What an image holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    Blank,
    Partial,
    /// The disk after so many confirmed writes of its guest.
    Whole(u32),
    /// Something that an operator has put there.
    Theirs,
}

/// How a QEMU has an image open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    Writes,
    /// The image is the base of an overlay, as after a snapshot.
    Reads,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Image {
    pub inode: u32,
    /// Rises with each write, as the time of a file does.
    pub writes: u32,
    pub data: Data,
    /// A QEMU has the image, and holds its lock.
    pub used: Option<Use>,
}

impl Image {
    pub const fn new(inode: u32, data: Data) -> Self {
        Self { inode, writes: 0, data, used: None }
    }

    pub fn write(&mut self, data: Data) {
        (self.writes, self.data) = (self.writes + 1, data);
    }
}

/// What an agent has stored of a copy. It outlives the agent.
#[derive(Clone, Debug, Default)]
pub struct Record {
    pub inode: u32,
    /// The name at which a placeholder or an older copy was put.
    pub forerunner: Option<Name>,
    /// The inodes and the writes of images at a time when they were the agent's alone.
    seals: Vec<(u32, u32)>,
}

impl Record {
    pub fn new(inode: u32, forerunner: Option<Name>) -> Self {
        Self { inode, forerunner, seals: Vec::new() }
    }

    pub fn seal(&mut self, image: Image) {
        self.seals.push((image.inode, image.writes));
    }

    fn whose(&self, name: Name, image: Image) -> Whose {
        match name {
            _ if image.inode == self.inode => Whose::Copy,
            _ if name == Name::Blank || Some(name) == self.forerunner => Whose::Forerunner,
            // A placeholder makes way for its copy.
            Name::Aside if self.forerunner.is_some() => Whose::Forerunner,
            _ => Whose::Foreign,
        }
    }

    /// No definition has the hidden names, so the agent asks for no seal of those.
    fn is_untouched(&self, name: Name, image: Image) -> bool {
        matches!(name, Name::Unfinished | Name::Blank)
            || self.seals.contains(&(image.inode, image.writes))
    }
}

#[derive(Clone, Debug, Default)]
pub struct Folder {
    named: [Option<Image>; 4],
    /// The images that have made way for newer ones.
    pub displaced: Vec<Image>,
    /// The locks and the reports of the agent's present run of the rule.
    run: [(Locking, bool); 4],
}

impl Folder {
    pub fn get(&self, name: Name) -> Option<Image> {
        self.named[name as usize]
    }

    pub fn at(&mut self, name: Name) -> &mut Option<Image> {
        &mut self.named[name as usize]
    }

    pub fn images(&self) -> impl Iterator<Item = Image> {
        self.named.iter().flatten().chain(&self.displaced).copied()
    }

    /// Whether the agent's lock keeps others from the file of this name.
    #[cfg(any(test, feature = "planted-bugs"))]
    pub fn is_locked(&self, name: Name) -> bool {
        self.run[name as usize].0 == Locking::Held
    }

    /// The agent has ended its run of the rule, or has died.
    pub fn end_run(&mut self) {
        self.run = Default::default();
    }

    /// Asks the rule, and carries its step out. Gives that step, and the image that it has destroyed,
    /// or from which it has taken the disk's name for an arriving copy.
    pub fn step(&mut self, copy: Copy, record: &Record) -> (Step, Option<Image>) {
        let facts = Facts(Name::ALL.map(|name| {
            let (locking, is_spared) = self.run[name as usize];
            self.get(name).map(|image| disks::File {
                whose: record.whose(name, image),
                is_untouched: record.is_untouched(name, image),
                locking,
                is_spared,
            })
        }));
        let step = disks::next(copy, &facts);
        let mut destroyed = None;
        match step {
            Step::Lock(name, against) => {
                let is_free = self.get(name).is_some_and(|image| {
                    matches!(
                        (image.used, against),
                        (None, _) | (Some(Use::Reads), Against::Writers)
                    )
                });
                self.run[name as usize].0 = if is_free { Locking::Held } else { Locking::Refused };
            }
            // A real rename would fail at a name that is taken, but the rule must not rely on that.
            Step::Rename(from, to) => {
                let makes_way =
                    matches!((copy, from, to), (Copy::Arriving { .. }, Name::Disk, Name::Aside));
                destroyed = self.vacate(to).or(self.get(from).filter(|_| makes_way));
                *self.at(to) = self.vacate(from);
            }
            Step::Delete(name) => destroyed = self.vacate(name),
            Step::Displace(name, _) => {
                let image = self.vacate(name);
                self.displaced.extend(image);
            }
            Step::Spare(name, _) => self.run[name as usize].1 = true,
            Step::Refuse(..) | Step::Done => self.end_run(),
        }
        (step, destroyed)
    }

    fn vacate(&mut self, name: Name) -> Option<Image> {
        self.run[name as usize] = Default::default();
        self.at(name).take()
    }
}

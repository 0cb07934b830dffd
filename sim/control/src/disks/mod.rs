//! A small world for the copies of a domain's local disk. The domain moves back and forth between
//! two hosts, whose agents follow the production rule [`rackferry_agent_core::disks::next`].
//!
//! An agent may die before any step, and a host may be lost. While an agent is down, an operator
//! does to the image at the disk's name what the soak's does: see `Act`.
//!
//! **Invariants:** no agent destroys the newest whole copy, an image in use, or an operator's. A copy
//! whose source runs on does not have the name of its disk. One that its domain needs gets that name.

#[cfg(any(test, feature = "planted-bugs"))]
pub mod crashes;
mod folder;

use rackferry_agent_core::disks::{Arrival, Copy, Left, Name, Step};

use crate::dice::Dice;
use crate::invariants::Violation;
use crate::trace::Trace;
use crate::world::START;
use folder::{Data, Folder, Image, Record, Use};

const MIGRATIONS: usize = 6;
/// An agent dies before so many of a thousand steps.
const DEATHS: u64 = 80;

/// How a run of the rule has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Done,
    Refused,
    Died,
}

/// What an operator does on a host whose agent is down.
#[derive(Clone, Copy, Debug)]
enum Act {
    /// Moves the domain here with `virsh migrate`.
    Migrate,
    /// Copies an image over the disk with `cp`.
    Overwrite,
    Destroy,
    Wait,
    /// Repairs a copy of the image, and puts it back with `mv`.
    Replace,
    /// Puts an overlay on the image, so that a QEMU only reads it.
    Snapshot,
    /// Merges that overlay into the image.
    Blockcommit,
    /// Opens the image with `qemu-nbd`, or writes to it and closes it.
    Nbd,
}

const ACTS: [Act; 8] = [
    Act::Migrate,
    Act::Overwrite,
    Act::Destroy,
    Act::Wait,
    Act::Replace,
    Act::Snapshot,
    Act::Blockcommit,
    Act::Nbd,
];

struct Site<'a> {
    dice: Dice,
    acts: &'a [Act],
    trace: &'a mut Trace,
    folders: [Folder; 2],
    /// The host on which the domain has run last.
    home: usize,
    /// The writes that its guest has confirmed.
    confirmed: u32,
    inodes: u32,
}

/// Runs the world of a seed twice. The first run has few acts, so that the others do not hide them.
pub fn play(seed: u64, trace: &mut Trace) -> Result<(), Violation> {
    play_with(seed, &ACTS[..4], trace)?;
    play_with(!seed, &ACTS, trace)
}

fn play_with(seed: u64, acts: &[Act], trace: &mut Trace) -> Result<(), Violation> {
    let (dice, folders) = (Dice::new(seed ^ 0xd15c), Default::default());
    let mut site = Site { dice, acts, trace, folders, home: 0, confirmed: 0, inodes: 0 };
    site.create(0, Name::Disk, Data::Whole(0));
    for _ in 0..MIGRATIONS {
        if !site.migrate()? {
            break;
        }
    }
    Ok(())
}

fn violated<T>(invariant: &'static str, what: String) -> Result<T, Violation> {
    Err(Violation { invariant, what })
}

fn arriving(stage: Arrival) -> Copy {
    Copy::Arriving { has_placeholder: true, stage }
}

/// The agents.
impl Site<'_> {
    /// Moves the domain, or fails to. False if a host is lost.
    fn migrate(&mut self) -> Result<bool, Violation> {
        let (source, target) = (self.home, 1 - self.home);
        self.run_guest();
        // The operator follows `doctor`, and moves away what is in the way.
        self.folders[target] = Folder::default();
        let copy = self.create(target, Name::Disk, Data::Blank);
        let mut record = Record::new(copy.inode, Some(Name::Disk));
        record.seal(copy);
        record.seal(self.create(target, Name::Blank, Data::Blank));
        let is_committed = self.copy(target, &mut record)?;
        if is_committed && self.follow(target, arriving(Arrival::Committed), &record)? == End::Done
        {
            self.delete_placeholder(target, &record)?;
            let left = self.folders[source].get(Name::Disk);
            self.stop_guest();
            self.home = target;
            self.run_guest();
            return left.map_or(Ok(true), |image| self.leave(source, image));
        }
        if is_committed && self.dice.chance(500) {
            return self.take_over(target, &record).map(|()| false);
        }
        self.roll_back(target, &record, is_committed).map(|()| true)
    }

    /// Copies the disk. True if the migration gets as far as its commit.
    fn copy(&mut self, target: usize, record: &mut Record) -> Result<bool, Violation> {
        if self.follow(target, arriving(Arrival::Opened), record)? != End::Done {
            return Ok(false);
        }
        self.write(target, Name::Unfinished, Data::Partial);
        self.run_guest();
        if self.dice.chance(DEATHS) {
            return Ok(false);
        }
        self.write(target, Name::Unfinished, Data::Whole(self.confirmed));
        self.folders[target].get(Name::Unfinished).into_iter().for_each(|it| record.seal(it));
        if self.dice.chance(100) {
            self.copy_an_image(target);
        }
        let is_whole = self.follow(target, arriving(Arrival::Whole), record)? == End::Done;
        if is_whole && self.dice.chance(100) {
            self.copy_an_image(target);
        }
        Ok(is_whole && !self.dice.chance(DEATHS))
    }

    /// The source is lost after the commit, so the domain stays dead on its target.
    fn take_over(&mut self, target: usize, record: &Record) -> Result<(), Violation> {
        self.lose(1 - target);
        self.home = target;
        let end = loop {
            match self.follow(target, arriving(Arrival::Committed), record)? {
                End::Died => {}
                end => break end,
            }
        };
        let named = self.folders[target].get(Name::Disk).map(|image| image.data);
        if named != Some(Data::Whole(self.confirmed)) && named != Some(Data::Theirs) {
            return violated("the only copy is named", format!("the disk's name has {named:?}"));
        }
        let removed = Arrival::Removed { may_have_run: true, may_be_last: end != End::Done };
        self.follow(target, arriving(removed), record).map(drop)
    }

    /// The target's agent is down, and the domain goes on at its source.
    fn roll_back(
        &mut self,
        target: usize,
        record: &Record,
        was_committed: bool,
    ) -> Result<(), Violation> {
        // After a commit the source goes on only once the target's next agent has answered.
        if !was_committed {
            self.run_guest();
            let named = self.folders[target].get(Name::Disk).map(|image| image.data);
            if matches!(named, Some(Data::Partial | Data::Whole(_))) {
                return violated(
                    "no outdated copy is named",
                    format!("the disk's name has {named:?}"),
                );
            }
        }
        let removed = arriving(Arrival::Removed { may_have_run: false, may_be_last: false });
        loop {
            self.operate(target);
            self.delete_placeholder(target, record)?;
            if self.follow(target, removed, record)? != End::Died {
                return Ok(());
            }
        }
    }

    /// Deletes a placeholder that has made way. After a death the next agent does that.
    fn delete_placeholder(&mut self, target: usize, record: &Record) -> Result<(), Violation> {
        while self.follow(target, Copy::Superseded, record)? == End::Died {}
        Ok(())
    }

    /// The source sets its image aside, and deletes it later. False if a host is lost.
    fn leave(&mut self, source: usize, image: Image) -> Result<bool, Violation> {
        let mut record = Record::new(image.inode, None);
        record.seal(image);
        let named = Copy::Left(Left::Named { has_moved: true, is_alive: true });
        while self.follow(source, named, &record)? == End::Died {
            self.operate(source);
        }
        let is_lost = self.home != source && self.dice.chance(100);
        if is_lost {
            self.lose(self.home);
        }
        let expired = Copy::Left(Left::Expired { is_pinned: false, is_settled: !is_lost });
        self.follow(source, expired, &record).map(|_| !is_lost)
    }

    /// Follows the rule until it ends, or its agent dies.
    fn follow(&mut self, host: usize, copy: Copy, record: &Record) -> Result<End, Violation> {
        while !self.dice.chance(DEATHS) {
            let newest = self.newest();
            let (step, destroyed) = self.folders[host].step(copy, record);
            self.trace.say(START, || format!("disks: host {host}, {copy:?}: {step:?}"));
            if let Some(image) = destroyed
                && (image.used.is_some() || image.data == Data::Theirs || self.newest() < newest)
            {
                return violated(
                    "disks kept",
                    format!("{step:?} on host {host} destroys {image:?}"),
                );
            }
            match step {
                Step::Done => return Ok(End::Done),
                Step::Refuse(..) => return Ok(End::Refused),
                _ => {}
            }
        }
        self.trace.say(START, || format!("disks: the agent of host {host} dies"));
        self.folders[host].end_run();
        Ok(End::Died)
    }
}

/// The guest, the operator and the faults.
impl Site<'_> {
    /// Does what an operator may do on a host whose agent is down.
    fn operate(&mut self, host: usize) {
        let act = self.acts[self.dice.index(self.acts.len())];
        let is_home = host == self.home;
        match (act, self.folders[host].get(Name::Disk).map(|image| image.used)) {
            (Act::Migrate, _) if !is_home => {
                self.stop_guest();
                self.home = host;
                self.run_guest();
            }
            (Act::Overwrite, _) => self.copy_an_image(host),
            (Act::Destroy, _) => self.stop_guest(),
            (Act::Replace, Some(None)) => {
                let data = self.changed(host);
                self.create(host, Name::Disk, data);
            }
            // Away from the domain's home, the overlay is that of a clone.
            (Act::Snapshot, Some(used)) if is_home || used.is_none() => {
                self.set_use(host, Some(Use::Reads));
            }
            (Act::Blockcommit, Some(Some(Use::Reads))) => self.change(host, Some(Use::Writes)),
            (Act::Nbd, Some(None)) => self.set_use(host, Some(Use::Writes)),
            (Act::Nbd, Some(Some(Use::Writes))) if !is_home => self.change(host, None),
            _ => return,
        }
        self.trace.say(START, || format!("disks: operator on host {host}: {act:?}"));
    }

    /// The contents of a host's disk after the next write to it.
    fn changed(&mut self, host: usize) -> Data {
        if host != self.home {
            return Data::Theirs;
        }
        self.confirmed += 1;
        Data::Whole(self.confirmed)
    }

    /// Writes to a host's disk, which is `used` so afterwards.
    fn change(&mut self, host: usize, used: Option<Use>) {
        let data = self.changed(host);
        self.write(host, Name::Disk, data);
        self.set_use(host, used);
    }

    fn set_use(&mut self, host: usize, used: Option<Use>) {
        self.folders[host].at(Name::Disk).iter_mut().for_each(|it| it.used = used);
    }

    /// `cp` fills the file at the disk's name, or makes a new one, unless the domain has that disk.
    fn copy_an_image(&mut self, host: usize) {
        if host != self.home {
            self.trace.say(START, || format!("disks: cp to the disk on host {host}"));
            self.write(host, Name::Disk, Data::Theirs);
        }
    }

    /// The guest runs on its home, and confirms a write. A snapshot is merged first.
    fn run_guest(&mut self) {
        self.change(self.home, Some(Use::Writes));
    }

    fn stop_guest(&mut self) {
        self.set_use(self.home, None);
    }

    fn lose(&mut self, host: usize) {
        self.trace.say(START, || format!("disks: host {host} is lost"));
        self.folders[host] = Folder::default();
    }

    fn write(&mut self, host: usize, name: Name, data: Data) {
        if let Some(image) = self.folders[host].at(name) {
            return image.write(data);
        }
        self.create(host, name, data);
    }

    fn create(&mut self, host: usize, name: Name, data: Data) -> Image {
        self.inodes += 1;
        *self.folders[host].at(name).insert(Image::new(self.inodes, data))
    }

    /// The most confirmed writes that any image has.
    fn newest(&self) -> Option<u32> {
        let images = self.folders.iter().flat_map(Folder::images);
        let writes = images.filter_map(|image| match image.data {
            Data::Whole(writes) => Some(writes),
            _ => None,
        });
        writes.max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disks_are_kept_whatever_the_operator_does() {
        let mut unseen = Vec::from(["Migrate", "Replace", "Snapshot", "Blockcommit", "Nbd"]);
        for seed in 0..2000 {
            let mut trace = Trace::new(true);
            let violation = play(seed, &mut trace).err();
            let lines = trace.into_lines();
            assert!(violation.is_none(), "seed {seed}: {violation:?}\n{}", lines.join("\n"));
            unseen.retain(|act| !lines.iter().any(|line| line.ends_with(*act)));
        }
        assert_eq!(unseen, [""; 0]);
    }
}

//! What may be named, set aside, booted and deleted among the copies of a disk (decision 136).
//!
//! 1. A copy gets the name of its disk only if it is whole and nothing newer exists.
//! 2. A file is deleted only under QEMU's lock, and only if the file itself then shows that nobody
//!    else has written it. No file is replaced.
//! 3. Without that proof a file is *spared*: it stays, and an operator is told.
//!
//! A shell looks at the names of one disk, asks [`next`], carries that step out, and looks again.
//! Each step is one atomic change that follows from the facts alone, so the shell may die after any
//! of them.

use std::ops::Index;

/// The names that the files of one disk have in its folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Name {
    /// The name in the VM's definition, which anybody may boot.
    Disk,
    /// The name of a copy that arrives.
    Unfinished,
    /// The name of a placeholder that is being made.
    Blank,
    /// The name of a left or kept copy, or of a placeholder that has made way for its copy.
    Aside,
}

impl Name {
    pub const ALL: [Self; 4] = [Self::Disk, Self::Unfinished, Self::Blank, Self::Aside];
}

/// What a file is to the copy that [`next`] is asked about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whose {
    /// The file is that copy.
    Copy,
    /// The file is where a placeholder or an older copy was put, and may be that one.
    Forerunner,
    Foreign,
}

/// Those whom a lock keeps from an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Against {
    Writers,
    /// Also QEMUs that only read the image, for example as a base.
    Everybody,
}

/// Whether the shell has QEMU's lock on a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Locking {
    #[default]
    Untried,
    Held,
    /// Somebody uses the file, or that is not known.
    Refused,
}

/// What is known of the file that has one of the names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct File {
    pub whose: Whose,
    /// Nobody else has written the file. That may change at any time unless its lock is held.
    pub is_untouched: bool,
    pub locking: Locking,
    /// The shell has carried out [`Step::Spare`] for the file.
    pub is_spared: bool,
}

/// The files of one disk, in the order of [`Name::ALL`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Facts(pub [Option<File>; 4]);

impl Index<Name> for Facts {
    type Output = Option<File>;

    fn index(&self, name: Name) -> &Option<File> {
        &self.0[name as usize]
    }
}

/// A copy of a disk, and what its records say of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copy {
    /// A migration or a backup writes it. A domain's copy has a placeholder.
    Arriving {
        has_placeholder: bool,
        stage: Arrival,
    },
    /// Its host removes the VM during a migration, and the guest may have written the file of
    /// this name.
    Departing(Name),
    Left(Left),
    /// Its pair has ended, or its VM has not booted from it after all.
    Kept,
    /// A kept copy from which its VM is to boot.
    Recovered,
    /// No guest of ours needs the file at [`Name::Aside`]. Examples are the copy of a shut-off
    /// domain's disk whose move is undone, and that of a shared disk whose pair has ended.
    Surplus,
    /// The file at [`Name::Aside`] is an older copy or a placeholder, and its name is to be free.
    Superseded,
}

/// How far a copy has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// Its QEMU has opened it by the name of its disk, and has written nothing.
    Opened,
    /// It equals the disk, but the guest may still go on at the source.
    Whole,
    /// The VM belongs to this host, or the copy is a complete backup.
    Committed,
    /// It may have got its name, but its QEMU has ended before the guest ran.
    Withdrawn,
    /// The VM stays at its source.
    Discarded,
    /// Its QEMU is gone, and its source has not said that it keeps its disk. So the copy may be all
    /// that is left of that disk, whether it is whole or not.
    Undone { may_have_run: bool },
    /// Its QEMU is gone, and its host forgets the VM. `may_be_last` is false if nothing was written
    /// to the copy, or once the source has said that it keeps its disk.
    Removed { may_have_run: bool, may_be_last: bool },
}

/// What is known of a VM that has left an image behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Left {
    /// The image still has the name of its disk.
    Named { has_moved: bool, is_alive: bool },
    /// The domain has left while it was shut off, and its target has just shown its copy.
    Copied,
    /// The image exceeds a limit. `is_settled`: the VM runs from a copy of it, and is not migrating.
    Expired { is_pinned: bool, is_settled: bool },
}

/// Why a file is left as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error("it is in use")]
    InUse,
    #[error("somebody else may have written or replaced it")]
    Written,
    #[error("it was deleted, replaced or truncated")]
    Lost,
    #[error("it exists already, and is not overwritten")]
    InTheWay,
    #[error("it may be the only copy of that disk")]
    MayBeLast,
    #[error("its migration is not known to have moved the VM")]
    NotMoved,
    #[error("the VM is not known to run")]
    NotAlive,
    #[error("the VM is migrating, or not known to run from a copy of it")]
    NotSettled,
}

/// One thing that a shell does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Try to take QEMU's lock, and hold it until the last step.
    Lock(Name, Against),
    /// Rename a file to a name that is free.
    Rename(Name, Name),
    Delete(Name),
    /// Append `+` to the name of a file, and tell an operator.
    Displace(Name, Doubt),
    /// Leave a file as it is, tell an operator, and go on.
    Spare(Name, Doubt),
    /// Fail because of this file.
    Refuse(Name, Doubt),
    Done,
}

#[must_use]
pub fn next(copy: Copy, facts: &Facts) -> Step {
    let step = match copy {
        Copy::Arriving { has_placeholder, stage } => facts.arrive(has_placeholder, stage),
        Copy::Departing(from) => facts.depart(from),
        Copy::Left(left) => facts.leave(left),
        Copy::Kept => facts.keep(),
        Copy::Recovered => facts.recover(),
        Copy::Surplus => facts.delete(Name::Aside),
        Copy::Superseded => facts.make_way(Name::Aside),
    };
    step.unwrap_or(Step::Done)
}

/// Whether a guest may have written a copy that does not have the name of its disk. A domain's QEMU
/// cannot run without that name. Such a copy is pinned when it is set aside.
#[must_use]
pub fn may_have_written(has_placeholder: bool, may_have_run: bool) -> bool {
    may_have_run && !has_placeholder
}

impl Left {
    /// Why the image must stay as it is, whatever its file shows.
    #[must_use]
    pub fn doubt(self) -> Option<Doubt> {
        match self {
            Self::Named { has_moved: false, .. } => Some(Doubt::NotMoved),
            Self::Named { is_alive: false, .. } => Some(Doubt::NotAlive),
            Self::Expired { is_pinned: true, .. } => Some(Doubt::MayBeLast),
            Self::Expired { is_settled: false, .. } if !planted!(DeletesUnsettled) => {
                Some(Doubt::NotSettled)
            }
            _ => None,
        }
    }
}

/// The life cycles. Each function gives its next step, or none if its work is done.
impl Facts {
    fn arrive(&self, has_placeholder: bool, stage: Arrival) -> Option<Step> {
        match stage {
            Arrival::Opened => self.hide(has_placeholder),
            // Only the checks, so that a copy which could not get its name is not committed.
            Arrival::Whole => self.name(has_placeholder).filter(|step| {
                matches!(step, Step::Lock(..) | Step::Refuse(..)) || planted!(NamesBeforeCommit)
            }),
            Arrival::Committed => self.name(has_placeholder),
            Arrival::Withdrawn => self.withdraw(),
            Arrival::Discarded => self.delete(Name::Unfinished),
            Arrival::Undone { may_have_run } => {
                self.withdraw().filter(|_| !may_have_run).or_else(|| self.depart(Name::Unfinished))
            }
            Arrival::Removed { may_have_run, may_be_last } => {
                self.remove(has_placeholder, may_have_run, may_be_last)
            }
        }
    }

    fn hide(&self, has_placeholder: bool) -> Option<Step> {
        if self.is_copy(Name::Disk) {
            return self.rename(Name::Disk, Name::Unfinished);
        }
        let is_due = has_placeholder && self[Name::Blank].is_some();
        self.find(Name::Unfinished)
            .or_else(|| self.rename(Name::Blank, Name::Disk).filter(|_| is_due))
    }

    fn name(&self, has_placeholder: bool) -> Option<Step> {
        if self.is_copy(Name::Disk) {
            return None;
        }
        self.find(Name::Unfinished).or_else(|| {
            // The placeholder may have made way already.
            if !has_placeholder || self[Name::Disk].is_none() {
                return self.rename(Name::Unfinished, Name::Disk);
            }
            let proof = self.prove(Name::Disk, Against::Everybody);
            let proof = proof.filter(|_| !planted!(ReplacesUnproven));
            // The search for writers that take no lock is too slow for a guest that waits. So the
            // placeholder is only set aside now, and goes later as `Copy::Superseded`.
            proof.or(Some(match self[Name::Aside] {
                Some(_) => Step::Displace(Name::Aside, Doubt::InTheWay),
                None => Step::Rename(Name::Disk, Name::Aside),
            }))
        })
    }

    fn withdraw(&self) -> Option<Step> {
        self.move_untouched(Name::Disk, Name::Unfinished).filter(|_| self.is_copy(Name::Disk))
    }

    fn depart(&self, from: Name) -> Option<Step> {
        let step = self.lock(from, Against::Writers).or_else(|| self.rename(from, Name::Aside));
        step.filter(|_| self.is_copy(from))
    }

    fn remove(&self, has_placeholder: bool, may_have_run: bool, may_be_last: bool) -> Option<Step> {
        let is_unnamed = self.is_copy(Name::Unfinished);
        if may_have_run && !is_unnamed || may_have_written(has_placeholder, may_have_run) {
            return self.spare(Name::Unfinished, Doubt::MayBeLast).filter(|_| is_unnamed);
        }
        let give_up = |name| match may_be_last && self.is_copy(name) {
            true => self.spare(name, Doubt::MayBeLast),
            false => self.delete(name),
        };
        // The disk's name comes first: after a crash the unfinished copy shows that work is left.
        let has_put = has_placeholder || self.is_copy(Name::Disk);
        let named = give_up(Name::Disk).filter(|_| has_put);
        named
            .or_else(|| self.delete(Name::Blank))
            .or_else(|| give_up(Name::Unfinished).filter(|_| is_unnamed))
    }

    fn leave(&self, left: Left) -> Option<Step> {
        let is_expired = matches!(left, Left::Expired { .. });
        match left.doubt() {
            Some(doubt) if is_expired => Some(Step::Refuse(Name::Aside, doubt)),
            Some(doubt) => Some(Step::Refuse(Name::Disk, doubt)),
            None if is_expired => self.delete(Name::Aside),
            None if self.is_copy(Name::Aside) && !self.is_copy(Name::Disk) => None,
            None => self.move_untouched(Name::Disk, Name::Aside),
        }
    }

    fn keep(&self) -> Option<Step> {
        let file = self[Name::Disk]?;
        self.lock(Name::Disk, Against::Writers).or_else(|| match file.whose {
            Whose::Copy if file.is_untouched => {
                self.make_way(Name::Aside).or_else(|| self.rename(Name::Disk, Name::Aside))
            }
            Whose::Copy => self.spare(Name::Disk, Doubt::Written),
            _ => self.spare(Name::Disk, Doubt::Lost),
        })
    }

    fn recover(&self) -> Option<Step> {
        match self[Name::Disk].filter(|file| file.whose == Whose::Copy) {
            Some(file) if file.is_untouched => None,
            // An operator has chosen this file. It boots, but the agent writes nothing to it.
            Some(_) => self.spare(Name::Disk, Doubt::Written),
            None => self.move_untouched(Name::Aside, Name::Disk),
        }
    }
}

/// The parts that all life cycles share.
impl Facts {
    fn is_copy(&self, name: Name) -> bool {
        self[name].is_some_and(|file| file.whose == Whose::Copy)
    }

    fn find(&self, name: Name) -> Option<Step> {
        (!self.is_copy(name)).then_some(Step::Refuse(name, Doubt::Lost))
    }

    fn lock(&self, name: Name, against: Against) -> Option<Step> {
        match self[name].map(|file| file.locking) {
            None => Some(Step::Refuse(name, Doubt::Lost)),
            Some(Locking::Untried) => Some(Step::Lock(name, against)),
            Some(Locking::Refused) => Some(Step::Refuse(name, Doubt::InUse)),
            Some(Locking::Held) => None,
        }
    }

    /// Gives no step once the file is locked, and known to be untouched.
    fn prove(&self, name: Name, against: Against) -> Option<Step> {
        let is_untouched =
            self[name].is_some_and(|it| it.is_untouched && it.whose != Whose::Foreign);
        self.lock(name, against).or((!is_untouched).then_some(Step::Refuse(name, Doubt::Written)))
    }

    fn rename(&self, from: Name, to: Name) -> Option<Step> {
        let is_free = self[to].is_none();
        Some(if is_free { Step::Rename(from, to) } else { Step::Refuse(to, Doubt::InTheWay) })
    }

    fn move_untouched(&self, from: Name, to: Name) -> Option<Step> {
        let proof = self.find(from).or_else(|| self.prove(from, Against::Writers));
        proof.or_else(|| self.rename(from, to))
    }

    fn spare(&self, name: Name, doubt: Doubt) -> Option<Step> {
        self[name].filter(|file| !file.is_spared).map(|_| Step::Spare(name, doubt))
    }

    fn delete(&self, name: Name) -> Option<Step> {
        self[name]?;
        match self.prove(name, Against::Everybody).filter(|_| !planted!(DeletesUnproven)) {
            None => Some(Step::Delete(name)),
            Some(Step::Refuse(_, doubt)) => self.spare(name, doubt),
            lock => lock,
        }
    }

    fn make_way(&self, name: Name) -> Option<Step> {
        if self[name]?.whose == Whose::Foreign {
            return Some(Step::Refuse(name, Doubt::InTheWay));
        }
        match self.delete(name) {
            Some(Step::Spare(_, doubt)) => Some(Step::Displace(name, doubt)),
            step => step,
        }
    }
}

//! All that a schedule can have in it.

use crate::lab::hold::Point;

/// A host, by its part in an episode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The domain runs there when the episode begins.
    Home,
    /// The product is told to move the domain there, or to keep its backup there.
    Peer,
    Third,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Product(Command),
    Fault(Fault),
    Operator(Act),
    Mend(Mend),
    /// The daemon will stop at this point.
    Arm(Point),
    /// Waits for the armed point, or for this phase if the programs have no hold points.
    Held(Phase),
    /// Waits until the migration has reached this phase, or has ended.
    Reach(Phase),
    /// Waits until a guest that runs confirms entries, so that the next steps have some to lose.
    Confirm,
    SleepMs(u64),
}

/// The phases of a migration that goes well, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    Queued,
    Preparing,
    Copying,
    Switching,
    Announcing,
    PostCopy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Standby,
    Full,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Migrate,
    PostCopy,
    Protect(Mode),
    /// Does not wait for the backup.
    BeginProtection(Mode),
    Unprotect,
    /// Sends the domain's content ahead to the peer.
    Prepare,
    /// Does not wait for the content.
    BeginPreparation,
    Unprepare,
    Failover,
    Cancel,
    AcceptSpec,
    /// If that exits with 0, the operator cuts the host's power.
    Evacuate(Role),
    /// Restarts the VMs of a host, if its power is cut.
    Recover(Role),
    /// The operator runs the commands that `doctor` advises.
    FollowDoctor,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    KillAgent(Role),
    RestartAgent(Role),
    FreezeAgent(Role),
    /// The daemon starts again at once, as under systemd.
    KillLibvirt(Role),
    KillQemu(Role),
    KillCoordinator,
    CutLink(Role),
    /// Cuts the host off the coordinator too. Clients still reach its guests.
    Isolate(Role),
    Delay(Role),
    SlowStorage(Role),
    FullStorage(Role),
    CutPower(Role),
    /// An orderly one, as systemd does it.
    Shutdown(Role),
    UpgradeCoordinator,
    UpgradeAgent(Role),
}

/// What an administrator does without Rackferry, wherever `virsh` shows the domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    Migrate(Role),
    Destroy,
    Start,
    Suspend,
    Resume,
    /// Changes the description, of the running domain and of its definition.
    Describe,
    /// Attaches a spare disk, or detaches it.
    AttachDisk,
    /// Begins a backup: takes an external snapshot, and copies the image below it.
    Snapshot,
    /// Begins to merge that snapshot, or ends the merge.
    Blockcommit,
    /// Copies the image of the shut-off domain, repairs the copy, and puts it back.
    Restore(Way),
    /// Opens that image with `qemu-nbd`, or writes to it and closes it.
    Nbd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// The image keeps its inode.
    Overwrite,
    Rename,
}

/// Ends faults before the episode does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mend {
    Hold,
    /// Leaves a delay, and the slow link of a migration.
    Cuts,
    Links,
    Storage,
    Coordinator,
    /// Gives the host its power and its agent back.
    Host(Role),
}

impl Step {
    /// The name by which steps are counted; none for those that only wait or mend.
    pub fn kind(self) -> Option<String> {
        let name = match self {
            Self::Product(it) => format!("rackferry {it:?}"),
            Self::Fault(it) => format!("fault {it:?}"),
            Self::Operator(it) => format!("operator {it:?}"),
            _ => return None,
        };
        let is_mode = matches!(self, Self::Product(Command::Protect(_)));
        name.split(|letter| letter == '(' && !is_mode).next().map(str::to_owned)
    }
}

/// What came of a step that the state of the site did not rule out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Refused(String),
}

impl Outcome {
    pub fn of<T>(result: anyhow::Result<T>) -> Self {
        result.map_or_else(|why| Self::Refused(format!("{why:#}")), |_| Self::Done)
    }
}

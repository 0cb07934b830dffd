//! What has become of a VM whose manager was asked to migrate it, for every state of the VM and of
//! the manager's record of the migration.

use rackferry_model::manager::{ManagedMigrationState as Its, ManagedVmState as Vm};
use rackferry_model::{End, HostName, MigrationId};

use super::SECOND_NS;
use crate::limits::WAIT_LIMIT_NS;
use crate::ownership::reconcile::tell_of_end;
use crate::records::{Before, MigrationRecord, Stage};
use crate::state::{Harm, Setback, State};

/// A start call shows in the manager's records within this, or it was lost.
pub(super) const SHOWS_WITHIN_NS: u64 = 120 * SECOND_NS;
/// Nova marks a server as failed only seconds after its migration, and notes as late that it runs.
const MARKED_WITHIN_NS: u64 = 20 * SECOND_NS;
/// Its records and the hosts agree within this after the end.
const SETTLES_WITHIN_NS: u64 = 120 * SECOND_NS;
/// An agent reports within this that a QEMU has ended.
const REPORTED_WITHIN_NS: u64 = 4 * SECOND_NS;

#[derive(Debug)]
pub(super) struct Verdict {
    pub end: End,
    pub why: String,
    pub setback: Setback,
    /// Why the manager could not move the VM at that time, and what it advised.
    pub advice: Option<String>,
}

impl Verdict {
    pub fn moved() -> Self {
        Self { end: End::Moved, ..Self::ended(String::new()) }
    }

    pub const fn ended(why: String) -> Self {
        Self { end: End::Ended, why, setback: Setback::Lasting, advice: None }
    }

    pub const fn stays(setback: Setback, why: String) -> Self {
        Self { end: End::RolledBack, why, setback, advice: None }
    }

    const fn lost(why: String) -> Self {
        Self { end: End::Lost, why, setback: Setback::Lasting, advice: None }
    }
}

/// What the manager shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shown {
    /// None if it has no record of the request.
    pub migration: Option<Its>,
    pub vm: Vm,
    /// The manager has the VM on another host than the source.
    pub is_away: bool,
}

#[derive(Debug)]
pub(super) struct Seen<'a> {
    pub source: &'a HostName,
    pub target: &'a HostName,
    /// Where the manager has the VM.
    pub host: &'a HostName,
    pub before: Before,
    pub shown: Shown,
    /// For how long it has shown that.
    pub lasts_ns: u64,
    /// Whether the source's agent sees a QEMU of the VM, if that is known.
    pub at_source: Option<bool>,
    /// The source's state is not known, and the agent may still tell.
    pub is_source_awaited: bool,
    /// The VM had a QEMU, and has none where the manager has it.
    pub lacks_qemu: bool,
}

impl Seen<'_> {
    /// None while the migration goes on, or its outcome may still change.
    pub fn verdict(&self) -> Option<Verdict> {
        if self.shown.is_away { self.away() } else { self.on_source() }
    }

    /// What is wrong with a VM that has left its source.
    pub fn ailment(&self) -> Option<&'static str> {
        match (self.shown.vm, self.shown.migration) {
            (Vm::Blocked, _) => Some("it is broken"),
            (Vm::Off, _) => Some("it is not running"),
            (Vm::Paused, _) if self.before.ran => Some("it is paused"),
            (_, Some(Its::Failed)) => Some("its migration has failed"),
            _ if self.lacks_qemu => Some("it has no QEMU there"),
            _ => None,
        }
    }

    fn away(&self) -> Option<Verdict> {
        let Self { source, host, shown: Shown { migration, vm, .. }, lasts_ns, .. } = *self;
        let patience_ns = match (vm, migration) {
            (Vm::Blocked, _) => 0,
            (Vm::Busy, Some(Its::Waiting | Its::Running)) => WAIT_LIMIT_NS,
            // Nova records the new host before the steps that can still fail.
            (Vm::Busy, _) | (_, Some(Its::Waiting | Its::Running)) => SETTLES_WITHIN_NS,
            _ if self.at_source == Some(true) => SETTLES_WITHIN_NS,
            _ if self.is_source_awaited => return None,
            _ if self.ailment().is_some() => MARKED_WITHIN_NS,
            (_, Some(Its::Completed)) if self.before.had_qemu => REPORTED_WITHIN_NS,
            (_, Some(Its::Completed)) => 0,
            (_, None | Some(Its::Vetoed | Its::Failed)) => MARKED_WITHIN_NS,
        };
        if lasts_ns < patience_ns {
            return None;
        }
        let lost = |why| Verdict::lost(format!("its manager has it on {host}, but {why}"));
        Some(match self.ailment() {
            _ if self.at_source == Some(true) && vm != Vm::Blocked => {
                let why = format!(
                    "its manager has it on {host}, and {source} has a QEMU of it; correct the manager's record"
                );
                Verdict::stays(Setback::Lasting, why)
            }
            Some(why) => lost(why),
            None if vm == Vm::Busy && migration != Some(Its::Completed) => {
                lost("does not finish its migration")
            }
            None if host == self.target => Verdict::moved(),
            None => Verdict::ended(format!("its manager has it on {host} now")),
        })
    }

    fn on_source(&self) -> Option<Verdict> {
        let Self { source, target, shown: Shown { migration, vm, .. }, lasts_ns, .. } = *self;
        let is_busy = vm == Vm::Busy;
        let is_late = lasts_ns > SETTLES_WITHIN_NS;
        let is_marked = vm == Vm::Blocked || !is_busy && lasts_ns > MARKED_WITHIN_NS;
        let mut why = match migration {
            None if lasts_ns > if is_busy { WAIT_LIMIT_NS } else { SHOWS_WITHIN_NS } => {
                "its manager has no record of the request".to_owned()
            }
            Some(Its::Waiting) if lasts_ns > WAIT_LIMIT_NS => {
                "its manager has not begun for an hour, and still may".to_owned()
            }
            Some(Its::Waiting | Its::Running) if is_late && !is_busy => {
                "its manager has abandoned it".to_owned()
            }
            Some(Its::Vetoed) if vm == Vm::Blocked => {
                "its manager has failed before the migration began".to_owned()
            }
            Some(Its::Vetoed) if !is_busy || is_late => {
                format!("its manager did not accept {target}")
            }
            Some(Its::Failed) if is_marked || is_late => {
                "its manager did not complete it".to_owned()
            }
            Some(Its::Completed) if is_late => format!(
                "its manager reports it as completed, and the VM on {source}; correct the manager's record"
            ),
            _ => return None,
        };
        let setback = match vm {
            // A guest may power itself off, and Nova ends the QEMU for a reboot.
            Vm::Running | Vm::Paused | Vm::Blocked if self.lacks_qemu => {
                return Some(Verdict::lost(format!("{why}; {source} has no QEMU of it any more")));
            }
            Vm::Off | Vm::Pinned | Vm::Blocked => Setback::Lasting,
            // Another attempt would move it as it is, and call that a success.
            Vm::Paused if self.before.ran && migration != Some(Its::Vetoed) => {
                why += "; it is paused since";
                Setback::Lasting
            }
            _ if migration == Some(Its::Vetoed) => Setback::Veto,
            Vm::Running | Vm::Paused | Vm::Busy => Setback::Failure,
        };
        Some(Verdict::stays(setback, why))
    }
}

/// A VM that has left its source after a request of ours, and breaks before its evacuation has
/// ended, is lost. It may have left late, when its next attempt was queued.
pub(super) fn revise(state: &mut State) {
    let running = state.store.running_evacuations();
    let broken = |attempts: &Vec<MigrationId>| {
        let one = state.store.migrations().get(attempts.last()?)?;
        let Stage::Ended { end: End::Moved | End::Ended, at, .. } = one.stage else { return None };
        let mut all = attempts.iter().filter_map(|id| state.store.migrations().get(id));
        let is_harmed = all.any(|it| state.harm(it) == Some(Harm::Blocked));
        let vm = state.manager.vms().get(&one.vm).filter(|_| is_harmed)?;
        let reason = format!("it has moved to {}, and broken since; {}", vm.host, vm.advice);
        Some(MigrationRecord { stage: Stage::Ended { end: End::Lost, reason, at }, ..one.clone() })
    };
    let broken: Vec<_> = running.flat_map(|it| it.vms.values()).filter_map(broken).collect();
    for revised in broken {
        tell_of_end(state, &revised, false);
        state.store.change_migration(revised.id, |record| *record = revised);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIGRATIONS: [Option<Its>; 6] = [
        None,
        Some(Its::Waiting),
        Some(Its::Running),
        Some(Its::Completed),
        Some(Its::Vetoed),
        Some(Its::Failed),
    ];

    /// The end for each of [`MIGRATIONS`] once nothing has changed for so long: Moved, Lost, back
    /// for a Retry, back after a Veto, back to Stay, or none yet.
    fn ends(vm: Vm, host: &str, lacks_qemu: bool, seconds: u64) -> String {
        let [source, target, host] = ["a", "b", host].map(HostName::new);
        let end = |migration| {
            let seen = Seen {
                source: &source,
                target: &target,
                host: &host,
                before: Before { ran: true, had_qemu: true },
                shown: Shown { migration, vm, is_away: host != source },
                lasts_ns: seconds * SECOND_NS,
                at_source: Some(host == source && !lacks_qemu),
                is_source_awaited: false,
                lacks_qemu,
            };
            match seen.verdict().map(|it| (it.end, it.setback)) {
                None => '-',
                Some((End::Moved, _)) => 'M',
                Some((End::Lost, _)) => 'L',
                Some((End::Ended, _)) => 'E',
                Some((_, Setback::Failure)) => 'R',
                Some((_, Setback::Veto)) => 'V',
                Some((_, Setback::Lasting)) => 'S',
            }
        };
        MIGRATIONS.map(end).iter().collect()
    }

    #[test]
    fn each_state_of_a_vm_and_its_migration_has_its_end() {
        // After 5 s, and after 2 hours.
        let table = [
            (Vm::Running, "b", false, "---M--", "MMMMML"),
            (Vm::Running, "b", true, "------", "LLLLLL"),
            (Vm::Pinned, "b", false, "---M--", "MMMMML"),
            (Vm::Paused, "b", false, "------", "LLLLLL"),
            (Vm::Off, "b", true, "------", "LLLLLL"),
            (Vm::Busy, "b", false, "------", "LLLMLL"),
            (Vm::Blocked, "b", false, "LLLLLL", "LLLLLL"),
            (Vm::Running, "c", false, "---E--", "EEEEEL"),
            (Vm::Blocked, "c", false, "LLLLLL", "LLLLLL"),
            (Vm::Running, "a", false, "----V-", "RRRRVR"),
            (Vm::Running, "a", true, "----L-", "LLLLLL"),
            (Vm::Paused, "a", false, "----V-", "SSSSVS"),
            (Vm::Off, "a", true, "----S-", "SSSSSS"),
            (Vm::Pinned, "a", false, "----S-", "SSSSSS"),
            (Vm::Busy, "a", false, "------", "RR-RVR"),
            (Vm::Blocked, "a", false, "----SS", "SSSSSS"),
            (Vm::Blocked, "a", true, "----LL", "LLLLLL"),
        ];
        for (vm, host, lacks_qemu, soon, at_last) in table {
            let found = [5, 7200].map(|seconds| ends(vm, host, lacks_qemu, seconds));
            assert_eq!(found, [soon, at_last], "{vm:?} on {host}, lacks a QEMU: {lacks_qemu}");
        }
    }
}

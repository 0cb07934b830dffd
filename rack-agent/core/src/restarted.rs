//! What a returning host does with the QEMU of a VM that was restarted elsewhere (decision 203). An
//! operator may have started that QEMU, or migrated it here, on purpose.

use std::time::Duration;

/// A daemon of libvirt that has no domains exits after this, and the next one counts ids anew.
const IDS_HOLD: Duration = Duration::from_secs(120);

/// What is known of such a QEMU.
#[derive(Clone, Copy, Debug)]
pub struct Qemu {
    /// How long ago it was started.
    pub age: Duration,
    /// The recovery of this host began at least so long ago.
    pub recovery_age: Duration,
    /// No other host has, or may have, a QEMU of the VM.
    pub runs_nowhere_else: bool,
    /// Its guest runs.
    pub runs: bool,
    /// None unless it is of a domain with autostart.
    pub autostart: Option<Autostart>,
}

/// What tells libvirt's autostart from a later start.
#[derive(Clone, Copy, Debug)]
pub struct Autostart {
    /// libvirt numbers the starts since the boot from 1, and takes no command before its autostart
    /// has ended.
    pub id: usize,
    /// So many domains had autostart at the boot.
    pub domains: usize,
    /// The time from the beginning of the autostart to that of the QEMU.
    pub delay: Duration,
    /// How long ago the domain was last defined.
    pub definition_age: Duration,
}

/// What becomes of the QEMU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Autostart has booted it by the old definition.
    End,
    /// It is the VM's only QEMU, and is newer than the restart.
    Keep,
    /// It stays for an operator, but must not write.
    Pause,
}

impl Qemu {
    /// Decides on it.
    #[must_use]
    pub fn fate(&self) -> Fate {
        let is_old = |start: Autostart| {
            (1..=start.domains).contains(&start.id)
                && start.delay < IDS_HOLD
                && start.definition_age > self.recovery_age
        };
        if self.autostart.is_some_and(is_old) {
            Fate::End
        } else if self.runs && self.runs_nowhere_else && self.age < self.recovery_age {
            Fate::Keep
        } else {
            Fate::Pause
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Fate::{End, Keep, Pause};
    use super::*;

    #[test]
    fn only_a_qemu_that_autostart_has_booted_by_the_old_definition_is_ended() {
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let only = Qemu {
            age: minutes(1),
            recovery_age: minutes(10),
            runs_nowhere_else: true,
            runs: true,
            autostart: None,
        };
        let boot = Autostart { id: 2, domains: 2, delay: minutes(0), definition_age: minutes(99) };
        let with = |autostart| Qemu { autostart: Some(autostart), ..only };
        for (case, qemu, fate) in [
            ("autostart", with(boot), End),
            ("autostart beside another", Qemu { runs_nowhere_else: false, ..with(boot) }, End),
            ("a start just after the boot", with(Autostart { id: 3, ..boot }), Keep),
            ("a start by a later daemon", with(Autostart { delay: minutes(3), ..boot }), Keep),
            ("a new definition", with(Autostart { definition_age: minutes(5), ..boot }), Keep),
            ("a start or a migration", only, Keep),
            ("a start beside another", Qemu { runs_nowhere_else: false, ..only }, Pause),
            ("one that was paused beside another", Qemu { runs: false, ..only }, Pause),
            ("memory from before the restart", Qemu { age: minutes(11), ..only }, Pause),
            ("an older coordinator", Qemu { recovery_age: Duration::ZERO, ..only }, Pause),
        ] {
            assert_eq!(qemu.fate(), fate, "{case}");
        }
    }
}

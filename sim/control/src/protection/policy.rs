//! Worlds in which a policy of the inventory protects the VM, and two hosts share a rack.

use rackferry_fleet::{Key, Pair, PairStage, ProtectPolicy, Record, Topology};

use super::World;
use super::host::VM;
use crate::invariants::Violation;

/// After so many steps without its agent, a host's last report is outdated.
const OUTDATED_STEPS: u32 = 8;

#[derive(Default)]
pub struct Policy {
    has_label: bool,
    /// For how many steps the primary has had no agent.
    silent_steps: u32,
}

impl World<'_> {
    /// The operator also ends a suspension of the policy.
    pub(super) fn set_label(&mut self, has_label: bool) {
        let Some(policy) = &mut self.policy else { return };
        policy.has_label = has_label;
        let policy = ProtectPolicy { name: "vital".into(), mode: self.mode, budget_percent: None };
        let protected = has_label.then(|| (VM.into(), policy)).into_iter().collect();
        let topology = Topology { protected, ..Topology::default() };
        self.turn(|fleet, now, out| {
            fleet.import_inventory(has_label.to_string(), topology, now, out)
        });
        let record = self.log.get(&Key::Protection(VM.into()));
        if has_label && matches!(record, Some(Record::Protection(it)) if !it.is_wanted) {
            self.protect();
        }
    }

    pub(super) fn change_label(&mut self) {
        let Some(&Policy { has_label, .. }) = self.policy.as_ref() else { return };
        if self.dice.chance(if has_label { 40 } else { 200 }) {
            self.trace.say(self.now.0, || format!("protection: has its label: {}", !has_label));
            self.set_label(!has_label);
        }
    }

    pub(super) fn ready_pair(&self) -> Option<Pair> {
        match self.log.get(&Key::Protection(VM.into()))? {
            Record::Protection(it) => it.pair.clone().filter(|it| it.stage == PairStage::Protected),
            _ => None,
        }
    }

    /// No tick ends the protection of a VM whose host is silent.
    pub(super) fn check_policy(&mut self, before: Option<Pair>) -> Result<(), Violation> {
        let Some(policy) = &mut self.policy else { return Ok(()) };
        let primary = before.and_then(|pair| self.hosts.iter().find(|it| it.name == pair.primary));
        let is_silent = primary.is_some_and(|host| !host.has_agent);
        policy.silent_steps = if is_silent { policy.silent_steps + 1 } else { 0 };
        if policy.silent_steps > OUTDATED_STEPS && self.view().is_none() {
            let what = "the backup of a silent primary has gone with its label".into();
            return Err(Violation { invariant: "newest usable copy never deleted", what });
        }
        Ok(())
    }

    /// A policy's backup is in another rack, unless failures put that off beyond the world's end.
    pub(super) fn is_placed(&self) -> bool {
        let Some(Record::Protection(record)) = self.log.get(&Key::Protection(VM.into())) else {
            return false;
        };
        self.policy.is_none()
            || record.failure.as_ref().is_some_and(|it| it.hosts.len() > 2)
            || self
                .ready_pair()
                .is_some_and(|it| it.primary.as_str()[..1] != it.backup.as_str()[..1])
    }
}

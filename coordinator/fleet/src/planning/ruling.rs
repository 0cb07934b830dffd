//! A manager's rules in checks and plans.

use rackferry_model::{HostName, VmName};

use super::survey::Survey;
use crate::{
    hosts::rules,
    placement::{Placer, Rules, Spread, no_target},
    records::MigrationRecord,
    state::State,
};

/// What a check says of a manager's rules for one VM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ruling {
    /// For the targets that the check names.
    pub rules: Rules,
    /// If it names none: the rules that keep the VM from every other host.
    pub nowhere: Option<String>,
    /// What is not known of the rules.
    pub gaps: Vec<String>,
}

pub(crate) fn ruling(state: &State, vm: &VmName, targets: &[HostName]) -> Ruling {
    let Some(reading) = state.manager.rules.read.get(vm) else {
        let is_late = state.limits.manager_has_rules && state.manager.silence().is_none();
        let gaps = Vec::from_iter(is_late.then(|| "they were not read in time".to_owned()));
        return Ruling { gaps, ..Ruling::default() };
    };
    let nowhere = || {
        let home = &state.manager.vms().get(vm)?.host;
        let others = state.manager.hosts.keys().filter(|host| *host != home);
        let open = others.filter(|host| !state.manager.closed.contains(*host));
        let each = open.map(|host| rules::at(state, vm, host).against(host, 0));
        no_target(each.collect::<Option<_>>()?)
    };
    Ruling {
        rules: rules::of(state, vm, targets, MigrationRecord::is_active),
        nowhere: if targets.is_empty() { nowhere() } else { None },
        gaps: reading.gaps.to_vec(),
    }
}

impl Survey {
    /// For planners that know no doubts: each VM avoids the hosts that are more doubted than the
    /// one that [`Spread`] finds for it. That placement stays possible.
    pub fn settle_doubts(&mut self) {
        if self.leaving.iter().all(|one| one.demand.rules.doubted.is_empty()) {
            return;
        }
        let demands: Vec<_> = self.leaving.iter().map(|one| one.demand.clone()).collect();
        let rooms: Vec<_> = self.rooms.iter().map(|(_, room)| room.clone()).collect();
        let Ok(hosts) = Spread.place(&demands, &rooms) else { return };
        for (one, host) in self.leaving.iter_mut().zip(hosts) {
            let least = one.demand.rules.doubt(&host);
            let worse = one.demand.rules.doubted.iter().filter(|(_, it)| it.weight > least);
            one.demand.avoid.extend(worse.map(|(host, _)| host.clone()));
        }
    }
}

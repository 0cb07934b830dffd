//! When the manager's placement rules are read: for a plan, and while migrations are queued. An
//! idle site reads none.

use std::{collections::BTreeSet, sync::Arc};

use rackferry_model::manager::{ManagerAnswer, ManagerCall};
use rackferry_model::rules::RuleBook;
use rackferry_model::{HostName, VmName};

use super::{Answer, SECOND_NS};
use crate::records::{Moment, Stage};
use crate::scheduling::pause::is_paused;
use crate::state::{Reading, Signal, State};

/// For VMs whose migrations are queued.
const READ_EVERY_NS: u64 = 120 * SECOND_NS;
/// Rules and vetoes are forgotten after this.
const KEPT_NS: u64 = 600 * SECOND_NS;
/// Source hosts in one call.
const HOSTS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct RuleReader {
    /// Hosts for whose VMs a plan waits.
    wanted: BTreeSet<HostName>,
    /// The VMs of the call that is under way.
    asked: Option<Vec<VmName>>,
    /// A plan waits for that call.
    is_awaited: bool,
}

impl RuleReader {
    pub(super) fn want(&mut self, state: &State, vms: &[VmName]) {
        let vms = vms.iter().filter_map(|vm| state.manager.vms().get(vm));
        self.wanted.extend(vms.map(|vm| vm.host.clone()));
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.is_awaited || !self.wanted.is_empty()
    }

    pub(super) fn call(&mut self, state: &mut State) -> Option<ManagerCall> {
        if !state.limits.manager_has_rules || state.manager.silence().is_some() {
            self.wanted.clear();
            return None;
        }
        if self.asked.is_some() {
            return None;
        }
        state.manager.rules.forget_before(Moment(state.now.0.saturating_sub(KEPT_NS)));
        self.is_awaited = !self.wanted.is_empty();
        let mut hosts: BTreeSet<_> = due(state).into_iter().take(HOSTS).collect();
        hosts.extend(std::iter::from_fn(|| self.wanted.pop_first()).take(HOSTS));
        hosts.first()?;
        let vms = hosts.iter().flat_map(|host| state.managed_on(host));
        self.asked = Some(vms.map(|vm| vm.name.clone()).collect());
        let known = hosts.iter().filter_map(|host| state.manager.hosts.get(host));
        Some(ManagerCall::Rules { hosts: known.map(|it| it.name.clone()).collect() })
    }

    /// A failure holds up no migration: the manager still checks each target itself.
    pub(super) fn answered(&mut self, state: &mut State, answer: Answer) {
        let failed = |why: &str| RuleBook { gaps: vec![why.to_owned()], ..RuleBook::default() };
        let RuleBook { mut vms, gaps } = match answer {
            Ok(ManagerAnswer::Rules(book)) => book,
            Ok(_) => failed("it has sent none"),
            Err(error) => failed(error.text()),
        };
        let gaps: Arc<[String]> = gaps.into();
        self.is_awaited = false;
        for vm in self.asked.take().into_iter().flatten() {
            let read = &mut state.manager.rules.read;
            // A gap can last, so any new rules replace all old ones.
            let old = read.remove(&vm).filter(|_| !gaps.is_empty()).map(|reading| reading.rules);
            let rules = vms.remove(&vm).or(old).unwrap_or_default();
            read.insert(vm.clone(), Reading { at: state.now, rules, gaps: gaps.clone() });
            if state.move_of(&vm).is_some() {
                state.raise(Signal::VmChanged(vm));
            }
        }
    }
}

/// The hosts of VMs whose migrations are queued, and whose rules are unknown or old.
fn due(state: &State) -> BTreeSet<HostName> {
    let is_fresh = |it: &Reading| state.now.since(it.at) < READ_EVERY_NS;
    let moves = state.live.keys().filter_map(|id| state.store.migration(*id));
    moves
        .filter(|one| one.stage == Stage::Queued)
        .filter(|one| !state.manager.rules.read.get(&one.vm).is_some_and(is_fresh))
        .filter(|one| !one.evacuation.is_some_and(|id| is_paused(state, id)))
        .filter_map(|one| Some(state.manager.vms().get(&one.vm)?.host.clone()))
        .collect()
}

//! Removal of leftovers, at the request of an operator.

use crate::{
    state::State,
    view::problems::{self, Problem},
};

/// Removes leftovers of VMs that run elsewhere for certain; returns what was ordered to be
/// removed. Everything else that reconciliation does waits for the next list of an agent: an
/// old list must not be taken for news.
pub(crate) fn repair(state: &mut State) -> Vec<Problem> {
    let mut repaired = Vec::new();
    let mut orders = Vec::new();
    for (host, agent) in state.reports.agents.iter() {
        for vm in agent.vms.values() {
            if let Some(problem) = problems::copy_problem(state, host, vm)
                && let Some(order) = problems::removal(state, host, vm)
            {
                repaired.push(problem);
                orders.push((host.clone(), order));
            }
        }
    }
    for (host, order) in orders {
        state.tell(&host, order);
    }
    repaired
}

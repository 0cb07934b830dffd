//! Load balancers: each wants moves in batches, numbers its requests itself, and cancels some
//! batches.

use std::collections::BTreeSet;

use rackferry_fleet::{
    BatchAdmission, BatchPriority, BatchRequest, Checked, Fleet, OnFailure, VmName, Wish,
};

use super::{Request, vm_name};
use crate::world::{Happening, World};

impl World {
    /// A balancer looks at the site, and will look again.
    pub fn balance(&mut self, balancer: usize) {
        if self.healing {
            return;
        }
        let pause = self.dice.between(self.plan.act_every_ns / 4, self.plan.act_every_ns);
        self.clock.after(pause, Happening::Balance(balancer));
        if self.dice.chance(150)
            && let Some(batch) = self.dice.pick(&self.operator.batches)
        {
            self.call(Request::CancelBatch(batch));
            return;
        }
        let request = self.batch(balancer);
        self.call(Request::Batch(request));
    }

    fn batch(&mut self, balancer: usize) -> BatchRequest {
        let first = self.dice.index(self.plan.vms);
        let count = 1 + self.dice.index(self.plan.vms.min(4));
        let vms = (0..count).map(|n| VmName::new(vm_name((first + n) % self.plan.vms)));
        let mut wishes: Vec<Wish> = Vec::new();
        for vm in vms {
            let host = self.dice.index(self.hosts.len());
            let target = if self.dice.chance(700) {
                self.hosts[host].name.to_string()
            } else {
                self.hosts[host].rack.to_string()
            };
            let before = wishes.last().map(|wish| wish.vm.clone());
            let after = before.filter(|_| self.dice.chance(400)).into_iter().collect();
            wishes.push(Wish { vm, targets: vec![target], after });
        }
        BatchRequest {
            origin: format!("balancer-{balancer}"),
            request: self.request_id(),
            wishes,
            options: self.options(),
            admission: match self.dice.chance(300) {
                true => BatchAdmission::AllOrNone,
                false => BatchAdmission::Each,
            },
            on_failure: match self.dice.below(3) {
                0 => OnFailure::Continue,
                1 => OnFailure::Stop,
                _ => OnFailure::Restore,
            },
            priority: match self.dice.chance(300) {
                true => BatchPriority::Operator,
                false => BatchPriority::Balance,
            },
            basis: None,
            allow_detour: self.dice.chance(500),
        }
    }
}

/// What agents say of the moves of a batch: nothing is in their way.
pub(super) fn checked(request: &BatchRequest, fleet: &Fleet) -> Checked {
    let hosts: Vec<_> = fleet.hosts().into_iter().map(|host| host.name).collect();
    let moves = request
        .wishes
        .iter()
        .flat_map(|wish| hosts.iter().map(move |host| (wish.vm.clone(), host.clone())));
    Checked { passed: moves.collect::<BTreeSet<_>>(), ..Checked::default() }
}

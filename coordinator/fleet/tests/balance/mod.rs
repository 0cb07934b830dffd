//! Batches of moves: verdicts, their course, and evacuations beside them.

mod beside;
mod course;
mod even;
mod restored;
mod verdicts;

use rackferry_fleet::{
    AskedOptions, BatchAdmission, BatchId, BatchPriority, BatchRequest, Checked, Limits,
    MoveOutcome, OnFailure, Outcome, Refusal, Rejected, RejectionReason, RunState, Said, Verdict,
    Wish, unchecked,
};

use crate::common::{Desk, ended, moving, running, vm};

pub fn wish(vm: &str, targets: &[&str]) -> Wish {
    let targets = targets.iter().map(|&place| place.to_owned()).collect();
    Wish { vm: vm.into(), targets, after: Vec::new() }
}

pub fn behind(first: &str, wish: Wish) -> Wish {
    Wish { after: vec![first.into()], ..wish }
}

pub fn wanted(origin: &str, wishes: Vec<Wish>) -> BatchRequest {
    BatchRequest {
        origin: origin.to_owned(),
        request: String::new(),
        wishes,
        options: AskedOptions::default(),
        admission: BatchAdmission::Each,
        on_failure: OnFailure::Continue,
        priority: BatchPriority::Balance,
        basis: None,
        allow_detour: false,
    }
}

/// Two racks of two hosts with 1000 MiB each. VMs have 100 MiB: one, two and three on a1, four on
/// b1.
pub fn four_hosts(limits: Limits) -> Desk {
    let mut desk = Desk::with(limits);
    desk.connect("a1", "a", "boot-a1", running(&["one", "two", "three"]));
    desk.connect("a2", "a", "boot-a2", vec![]);
    desk.connect("b1", "b", "boot-b1", running(&["four"]));
    desk.connect("b2", "b", "boot-b2", vec![]);
    desk
}

fn site() -> Desk {
    four_hosts(Limits::default())
}

impl Desk {
    /// Agents find nothing in the way of any move.
    pub fn checked(&self, request: &BatchRequest) -> Result<(Vec<Verdict>, Checked), Refusal> {
        let mut checked = Checked::default();
        loop {
            let verdicts = self.fleet.admit_batch(request, &checked)?;
            let open = unchecked(request, &verdicts, &checked);
            if open.is_empty() {
                return Ok((verdicts, checked));
            }
            checked.passed.extend(open.into_iter().map(|step| (step.vm, step.target)));
        }
    }

    pub fn try_submit(&mut self, mut request: BatchRequest) -> Result<BatchId, Refusal> {
        if request.request.is_empty() {
            self.requests += 1;
            request.request = format!("request-{}", self.requests);
        }
        let (_, checked) = self.checked(&request)?;
        self.ask(|fleet, now, out| fleet.submit_moves(&request, &checked, now, out))
    }

    pub fn submit(&mut self, request: BatchRequest) -> BatchId {
        self.try_submit(request).expect("something starts")
    }

    /// What keeps the only move of a request from starting.
    pub fn rejected(&self, request: &BatchRequest) -> Rejected {
        let (verdicts, _) = self.checked(request).expect("it is weighed");
        match verdicts.into_iter().next() {
            Some(Verdict::Rejected(why)) => why,
            other => panic!("{other:?}"),
        }
    }

    pub fn why(&self, request: &BatchRequest) -> RejectionReason {
        self.rejected(request).reason
    }

    /// Plays the latest migration of a VM to its end, and what both hosts list then.
    pub fn complete_move(&mut self, name: &str) {
        let (id, source, target) = self.latest(name);
        let (from, to) = (self.agent(&source), self.agent(&target));
        self.complete(from, to, id);
        for host in [source, target] {
            self.list(&host);
        }
    }

    /// The latest migration of a VM fails at its source.
    pub fn fail_move(&mut self, name: &str) {
        let (id, source, target) = self.latest(name);
        let id = rackferry_fleet::MigrationId(id);
        self.say(self.agent(&target), Said::TargetReady(id));
        let end = ended(Outcome::RolledBack);
        self.say(self.agent(&source), Said::Ended(id, end));
        self.say(self.agent(&target), Said::TargetDiscarded(id));
    }

    /// The number of the latest migration of a VM, and its hosts.
    pub fn latest(&self, name: &str) -> (u64, String, String) {
        let all = self.fleet.migrations().filter(|one| one.record.vm.as_str() == name);
        let last = all.last().expect("it has moved").record;
        (last.id.0, last.source.to_string(), last.target.to_string())
    }

    /// A host lists what it owns.
    pub fn list(&mut self, host: &str) {
        let all = self.fleet.vms().into_iter().filter(|vm| vm.owner.as_str() == host);
        let all: Vec<_> = all.map(|vm| vm.name.to_string()).collect();
        let listed = all.iter().map(|name| {
            let moves = self.fleet.migrations().any(|one| one.record.vm.as_str() == *name);
            if moves {
                moving(name, RunState::Running, self.latest(name).0)
            } else {
                vm(name, RunState::Running)
            }
        });
        let listed = listed.collect();
        self.report(self.agent(host), listed);
    }

    pub fn owner(&self, name: &str) -> String {
        self.vm(name).owner.to_string()
    }

    pub fn outcomes(&self, id: BatchId) -> Vec<Option<MoveOutcome>> {
        let view = self.fleet.batch(id).expect("it is known");
        view.moves.iter().map(|one| one.outcome).collect()
    }

    pub fn cancel_batch(&mut self, id: BatchId, vms: &[&str]) {
        let vms: Vec<_> = vms.iter().map(|&vm| vm.into()).collect();
        self.ask(|fleet, now, out| fleet.cancel_batch(id, &vms, now, out)).expect("it is known");
    }
}

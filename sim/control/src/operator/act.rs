//! Actions of the simulated operator.

use rackferry_fleet::{
    AskedOptions, Disruption, EvacuationOptions, EvacuationRequest, LinkLimit, MigrationId,
    MigrationRequest, PreparationRequest, RestoreRequest,
};

use super::{CallId, LINK_RATE, Request, vm_name};
use crate::clock::MS;
use crate::faults::Kind;
use crate::world::{Happening, World};

impl World {
    /// The operator does something, and will do something again.
    pub fn act(&mut self) {
        if self.healing {
            return;
        }
        self.act_later();
        // Two see the same, and act at the same moment.
        if self.plan.operators > 1 && self.dice.chance(300) {
            let pause = self.dice.below(20 * MS);
            self.clock.after(pause, Happening::ActBeside);
        }
        if self.operator.is_thorough {
            self.prepare_rack();
            self.follow_doctor();
        }
        self.ask_for_something();
    }

    /// Prepares the evacuation of a rack, or ends that. Rounds are so frequent that migrations meet
    /// them.
    fn prepare_rack(&mut self) {
        let rack = if self.dice.chance(500) { "a" } else { "b" }.to_owned();
        let request = if self.dice.chance(200) {
            Request::Unprepare(rack)
        } else {
            Request::Prepare(PreparationRequest {
                request: self.request_id(),
                sources: vec![rack],
                every_ms: Some(2000),
                ..PreparationRequest::default()
            })
        };
        self.call(request);
    }

    /// An operator asks for something.
    pub fn ask_for_something(&mut self) {
        if self.healing {
            return;
        }
        if self.dice.chance(500) {
            self.declare_lost_hosts();
        }
        if self.plan.kinds.contains(&Kind::OtherSpec) && self.dice.chance(300) {
            self.accept_specs();
        }
        match self.dice.below(24) {
            0..=3 => {
                let from_a = self.dice.chance(500);
                self.evacuate(from_a);
            }
            4 | 5 => {
                let vm = self.dice.index(self.plan.vms);
                let host = self.dice.index(self.hosts.len());
                let request = MigrationRequest {
                    request: self.request_id(),
                    vm: vm_name(vm).as_str().into(),
                    target: self.hosts[host].name.clone(),
                    options: self.options(),
                };
                self.call(Request::Migrate(request));
            }
            6 | 7 => {
                if let Some(id) = self.dice.pick(&self.operator.evacuations) {
                    for _ in 0..=self.dice.below(2) {
                        self.call(Request::Cancel(id));
                    }
                }
            }
            8 | 9 => {
                let id = self.some_migration();
                self.call(Request::CancelMigration(id));
            }
            10..=12 => self.limit_link(),
            13 => {
                let id = self.some_migration();
                self.call(Request::Force(id));
            }
            14 => {
                let cordoned = self.dice.chance(600);
                let host = self.dice.index(self.hosts.len());
                let rack = if self.dice.chance(500) { "a" } else { "b" };
                let host = self.hosts[host].name.to_string();
                let place = if self.dice.chance(700) { host } else { rack.to_owned() };
                self.call(Request::Cordon(place, cordoned));
            }
            15 => {
                if let Some(id) = self.dice.pick(&self.operator.evacuations) {
                    let paused = self.dice.chance(600);
                    self.call(Request::Pause(id, paused));
                }
            }
            16 => self.plan_or_apply(),
            17 => {
                if let Some(evacuation) = self.dice.pick(&self.operator.evacuations) {
                    let request = self.request_id();
                    let options = self.options();
                    let plain = RestoreRequest::of(request, evacuation);
                    self.call(Request::Restore(RestoreRequest { options, ..plain }));
                }
            }
            18 => self.hand_out_token(),
            19 => self.tidy_up(),
            // Most of what can go wrong does so in moves.
            _ => {
                let from_a = self.dice.chance(500);
                self.evacuate(from_a);
            }
        }
    }

    /// Picks any number that a migration may have got, also one of an evacuation.
    fn some_migration(&mut self) -> MigrationId {
        let most = self.operator.migrations.last().map_or(3, |last| last.0 + 3);
        MigrationId(self.dice.between(1, most))
    }

    fn act_later(&mut self) {
        // What is being decided is forgotten soonest while much is asked for.
        let sought = self.sought_until.iter().any(|&until| self.clock.now < until);
        let longest = if sought { self.plan.act_every_ns / 3 } else { self.plan.act_every_ns };
        let pause = self.dice.between(longest / 4, longest);
        self.clock.after(pause, Happening::Act);
    }

    /// An id of its own for each request; the same when its call is made again. One of several
    /// operators may take an id that another has used.
    pub(super) fn request_id(&mut self) -> String {
        let calls = self.operator.calls.len();
        let shared = self.plan.operators > 1 && !self.healing && self.dice.chance(100);
        format!("request-{}", if shared { self.dice.index(calls + 1) } else { calls })
    }

    /// Starts what was planned some time ago, if anything was.
    fn plan_or_apply(&mut self) {
        if let Some((request, plan)) = self.operator.plans.pop() {
            self.call(Request::Apply(request, plan));
        } else {
            let from_a = self.dice.chance(500);
            let request = self.evacuation(from_a);
            self.call(Request::Plan(request));
        }
    }

    /// Hands out a token, or lets it be used, perhaps by two.
    fn hand_out_token(&mut self) {
        let host = self.dice.index(self.hosts.len());
        let host = self.hosts[host].name.clone();
        let token = (host, format!("token-{}", self.operator.calls.len()));
        self.operator.tokens.push(token.clone());
        self.call(Request::Token(token.0, token.1));
        for _ in 0..2 {
            if let Some((host, digest)) = self.dice.pick(&self.operator.tokens) {
                self.call(Request::UseToken(host, digest));
            }
        }
    }

    /// Removes what is left over, and forgets what is gone.
    fn tidy_up(&mut self) {
        match self.dice.below(3) {
            0 => {
                let host = self.dice.index(self.hosts.len());
                self.call(Request::ForgetHost(self.hosts[host].name.clone()));
            }
            1 => {
                let vm = self.dice.index(self.plan.vms);
                self.call(Request::ForgetVm(vm_name(vm).as_str().into()));
            }
            _ => {
                self.call(Request::Repair);
            }
        }
    }

    fn limit_link(&mut self) {
        let imported =
            self.operator.calls.iter().any(|call| matches!(call.request, Request::Import(..)));
        if !imported || self.dice.chance(100) {
            // With one host per rack no VM could leave.
            let apart = self.plan.hosts_per_rack > 1 && self.dice.chance(600);
            self.call(Request::Import(apart, self.plan.group_lease.is_some()));
        }
        let limit = match self.dice.below(4) {
            0 => None,
            1 => Some(LinkLimit::Percent(self.dice.between(1, 100) as u8)),
            _ => Some(LinkLimit::Rate(self.dice.between(1, 2 * LINK_RATE))),
        };
        self.call(Request::Limit(limit));
    }

    pub(super) fn options(&mut self) -> AskedOptions {
        // At rest every VM must arrive, restless ones too.
        let disruption = match self.dice.below(3) {
            _ if self.healing => Disruption::Allow,
            0 => Disruption::None,
            1 => Disruption::Brief,
            _ => Disruption::Allow,
        };
        let disruption = Some(disruption);
        let post_copy = self.plan.post_copy.then_some(true);
        AskedOptions { verify: self.plan.verify, disruption, post_copy, ..AskedOptions::default() }
    }

    /// Empties one of the two racks into the other.
    pub fn evacuate(&mut self, from_a: bool) -> CallId {
        let request = self.evacuation(from_a);
        self.call(Request::Evacuate(request))
    }

    fn evacuation(&mut self, from_a: bool) -> EvacuationRequest {
        let (source, target) = if from_a { ("a", "b") } else { ("b", "a") };
        EvacuationRequest {
            request: self.request_id(),
            sources: vec![source.to_owned()],
            targets: vec![target.to_owned()],
            options: self.options(),
            evacuation_options: EvacuationOptions {
                // With both racks cordoned most of the time little would happen.
                no_cordon: self.healing || !self.operator.calls.len().is_multiple_of(4),
                deadline_ms: match self.dice.chance(300) {
                    true => self.dice.between(1, 30) * 1000,
                    false => 0,
                },
                job_window_ms: if self.plan.jobs && !self.healing && self.dice.chance(300) {
                    self.dice.between(1, 60) * 1000
                } else {
                    0
                },
                ..EvacuationOptions::default()
            },
        }
    }
}

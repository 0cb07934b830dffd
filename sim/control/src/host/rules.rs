//! Driver of the agent's production rules: carries out their effects, each in its time.

use rackferry_agent_core::{
    Effect, Event, Moment, Preparation, SourceCommand, TargetCommand, start,
};
use rackferry_fleet::{Order, PrepareTarget, StartSource};
use rackferry_migrator_protocol::session::{source, target};

use super::{Chore, qemu::Copy};
use crate::clock::MS;
use crate::net::ConnId;
use crate::operator::vm_number;
use crate::world::World;

impl World {
    /// An order has arrived.
    pub(super) fn obey(&mut self, host: usize, order: Order) {
        self.trace
            .say(self.clock.now, || format!("{} takes {}", self.hosts[host].name, short(&order)));
        match order {
            // It is about pages, which are not simulated.
            Order::RackView { .. } => return,
            Order::Preparations(lists) => return self.report_preparations(host, lists),
            Order::Guest(order) => return self.order_guest(host, order),
            Order::GroupSuspended(id) => return self.group_suspended(host, id.0),
            _ => {}
        }
        let left = self.left_copy(host, &order);
        self.agent_event(host, Event::Ordered(order));
        let Some(vm) = left else { return };
        self.seek(vm);
        self.step_of_session(host, vm, "ordered");
    }

    /// The copy that an order says the last word about.
    fn left_copy(&self, host: usize, order: &Order) -> Option<usize> {
        let (&Order::ResumeTarget(id, _)
        | &Order::KeepDead(id, _)
        | &Order::ReleaseSource { migration: id, resume: true, .. }) = order
        else {
            return None;
        };
        let marked = |copy: &Copy| copy.standing.mark.is_some_and(|mark| mark.migration == id);
        self.hosts[host].copies.iter().position(|copy| copy.as_ref().is_some_and(marked))
    }

    /// An agent's rules take an event.
    pub fn agent_event(&mut self, host: usize, event: Event) {
        self.agent_event_of(host, event, None);
    }

    /// Gives a host's agent an event, with the connection of a caller.
    pub(super) fn agent_event_of(&mut self, host: usize, event: Event, caller: Option<ConnId>) {
        let now = Moment(self.clock.now);
        let Some(agent) = &mut self.hosts[host].agent else { return };
        let mut effects = Vec::new();
        self.watch.note_attested(host, &event);
        agent.core.handle(event, now, &mut effects);
        for effect in effects {
            self.perform(host, effect, caller);
        }
        self.drain_soon(host);
        self.plan_tick(host);
    }

    fn perform(&mut self, host: usize, effect: Effect, caller: Option<ConnId>) {
        match effect {
            Effect::Prepare(order) => self.task_begins(host, Chore::Prepare(order)),
            Effect::Act(act) => self.task_begins(host, Chore::Find(act)),
            Effect::Send(order) => self.start_source(host, &order),
            Effect::Receive(order) => {
                if let Some((conn, vm)) = caller.zip(vm_number(&order.vm)) {
                    self.receive(host, conn, order.migration.0, vm);
                }
            }
            Effect::Refuse(_) => {
                if let Some(conn) = caller {
                    self.close(conn, 1);
                }
            }
            Effect::TellSource(id, command) => self.tell_source(host, id.0, command),
            Effect::TellTarget(id, command) => {
                let event = match command.clone() {
                    TargetCommand::Resume(_) => target::Event::Go,
                    TargetCommand::Discard(why) => target::Event::Discard(why),
                };
                if !self.target_command(host, id.0, event) {
                    self.agent_event(host, Event::Undelivered(id, command));
                }
            }
            // Nothing is sent here that a rate could hold back.
            Effect::SetRate(..) => {}
            Effect::Forget(name) => {
                let Some(vm) = vm_number(&name) else { return };
                let facts = self.hosts[host].facts(vm);
                if start(facts.as_ref()) == Preparation::Replace {
                    self.hosts[host].copies[vm] = None;
                    // Forgotten before libvirt could restore its autostart.
                    let definition = self.hosts[host].domains[vm].definition.as_mut();
                    if let Some(definition) = definition {
                        definition.by_hand |= !definition.autostart;
                        definition.lift_bar();
                    }
                    self.agent_event(host, Event::Changed);
                }
            }
            Effect::Report => self.list_soon(host),
            Effect::DropReport => self.drop_report(host),
            Effect::RestartStream => {
                self.watch.overflowed.insert(self.hosts[host].name.clone());
                let stream = self.hosts[host].agent.as_ref().and_then(|agent| agent.stream);
                if let Some(id) = stream {
                    self.close(id, 0);
                    self.agent_loses(host, id);
                }
            }
        }
    }

    /// A task begins at once, most of the time; any may be overtaken by a later one.
    fn task_begins(&mut self, host: usize, chore: Chore) {
        let soon = if self.dice.chance(900) { MS } else { 200 * MS };
        let pause = self.dice.below(soon);
        self.later(host, pause, chore);
    }

    fn tell_source(&mut self, host: usize, id: u64, command: SourceCommand) {
        let event = match command {
            SourceCommand::SlotGranted => source::Event::SlotGranted,
            SourceCommand::Decision { granted, reason } => {
                source::Event::Decision { granted, reason }
            }
            SourceCommand::Cancel(why) => source::Event::Cancel(why),
            SourceCommand::ForceSwitchover => {
                if let Some(session) = self.source_mut(host, id) {
                    session.force_switchover();
                }
                return;
            }
        };
        self.source_command(host, id, event);
    }

    pub(super) fn plan_tick(&mut self, host: usize) {
        let Some(agent) = &mut self.hosts[host].agent else { return };
        let Some(Moment(at)) = agent.core.deadline() else { return };
        if agent.tick_at.is_none_or(|planned| at < planned) {
            agent.tick_at = Some(at);
            let pause = at.saturating_sub(self.clock.now);
            self.later(host, pause, Chore::Tick(at));
        }
    }

    pub(super) fn agent_tick(&mut self, host: usize, at: u64) {
        let Some(agent) = &mut self.hosts[host].agent else { return };
        if agent.tick_at == Some(at) {
            agent.tick_at = None;
            self.agent_event(host, Event::Tick);
        }
    }
}

fn short(order: &Order) -> String {
    match order {
        Order::RackView { .. } => "RackView".to_owned(),
        Order::PrepareTarget(PrepareTarget { migration, vm, generation, .. }) => {
            format!("PrepareTarget {migration} {vm} generation {generation}")
        }
        Order::StartSource(StartSource { migration, vm, generation, target, .. }) => {
            format!("StartSource {migration} {vm} to {} generation {generation}", target.host)
        }
        order => format!("{order:?}"),
    }
}

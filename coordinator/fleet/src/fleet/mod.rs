//! The fleet's turn: one event or request in, its effects out. Only this knows every concern: it
//! gives each the parts that it needs, and hands on their signals.

mod acts;
pub(crate) mod leader;
mod moves;
#[cfg(feature = "planted-bugs")]
mod planted;
mod preparations;
mod queries;
mod requests;

use rackferry_model::{HostName, control::Said};

use crate::{
    balance::Balance,
    groups::Groups,
    limits::Limits,
    managed::Managed,
    message::{Effect, Event},
    ownership::{Ownership, agents, dedup_domains::DedupTables, sessions, unmanaged},
    planning::Planning,
    preparation::Preparer,
    protection::Protector,
    records::{Change, Moment, Record, Store, VmRecord},
    recovery::Recoverer,
    scheduling::Scheduling,
    state::{Outbox, State, audit},
    view::Publisher,
};

/// The fleet. See the crate's documentation.
pub struct Fleet {
    state: State,
    ownership: Ownership,
    dedup_tables: DedupTables,
    groups: Groups,
    protector: Protector,
    recoverer: Recoverer,
    scheduling: Scheduling,
    publisher: Publisher,
    planning: Planning,
    preparer: Preparer,
    balance: Balance,
    managed: Managed,
    /// A batch of events is open: it is looked at what they come to at its end.
    in_batch: bool,
    /// What a planted bug writes too late.
    #[cfg(feature = "planted-bugs")]
    held: Vec<Change>,
}

impl Fleet {
    /// A fleet as its records say; every host is silent until its agent connects.
    pub fn new(limits: Limits, records: impl IntoIterator<Item = Record>, now: Moment) -> Self {
        let store = Store::load(records);
        let mut fleet = Self {
            ownership: Ownership::new(&store, now),
            dedup_tables: DedupTables::default(),
            scheduling: Scheduling::new(&store, now),
            planning: Planning::new(&store),
            preparer: Preparer::default(),
            balance: Balance::new(&store),
            managed: Managed::new(&store),
            groups: Groups::new(now),
            protector: Protector::default(),
            recoverer: Recoverer::default(),
            publisher: Publisher::default(),
            state: State::new(limits, store, now),
            in_batch: false,
            #[cfg(feature = "planted-bugs")]
            held: Vec::new(),
        };
        fleet.state.republish();
        fleet
    }

    /// How much may happen at once.
    pub const fn limits(&self) -> &Limits {
        &self.state.limits
    }

    /// Takes what happened at an agent. Events of connections that are not their host's latest are
    /// ignored.
    pub fn handle(&mut self, event: Event, now: Moment, out: &mut Vec<Effect>) {
        self.state.begin(now);
        match event {
            Event::Connected(connection, hello) => {
                self.ownership.connected(&mut self.state, connection, hello)
            }
            Event::Disconnected(connection) => {
                self.ownership.disconnected(&mut self.state, connection)
            }
            Event::Said(connection, said) => {
                if let Some(host) = self.state.reports.agents.host_of(connection).cloned() {
                    self.said(&host, said);
                }
            }
            Event::Tick => self.tick(),
        }
        if !self.in_batch {
            return self.finish(out);
        }
        self.deliver_signals();
        // Together rates stay within budgets at every moment.
        self.scheduling.divide_links_if_due(&mut self.state);
        self.flush_outbox(out);
    }

    /// More may start than was looked at: another turn is worth while, whatever comes.
    pub fn has_more(&self) -> bool {
        self.scheduling.has_more()
    }

    /// From here on events and requests are one turn, until it is closed.
    fn open_batch(&mut self) {
        self.in_batch = true;
    }

    /// Ends the turn of a batch.
    fn close_batch(&mut self, now: Moment, out: &mut Vec<Effect>) {
        self.in_batch = false;
        self.state.begin(now);
        self.finish(out);
    }

    /// Ends a turn, or a client's request, whose answer shows what it has started: starts what may
    /// start, then lets the effects out, records first. Within a batch the records wait for its
    /// end.
    fn finish(&mut self, out: &mut Vec<Effect>) {
        self.run_rules();
        self.scheduling.grant_slots_if_due(&mut self.state);
        self.ownership.show_racks(&mut self.state);
        self.scheduling.divide_links_if_due(&mut self.state);
        self.preparer.send_orders(&mut self.state);
        if self.in_batch {
            return self.flush_outbox(out);
        }
        let changes = self.state.store.take_changes();
        #[cfg(feature = "planted-bugs")]
        let changes = self.hold_commits(changes);
        self.state.outbox.publish |= !changes.is_empty();
        self.state.unpublish(&changes);
        debug_assert_eq!(self.fault(&changes), None);
        if !changes.is_empty() {
            out.push(Effect::Persist(changes));
        }
        self.flush_outbox(out);
    }

    /// Lets every concern go on with what is due, until none has anything new for another.
    fn run_rules(&mut self) {
        self.deliver_signals();
        self.groups.advance_due_groups(&mut self.state);
        self.protector.advance(&mut self.state);
        self.deliver_signals();
        // Before anything starts: a batch may have to stop.
        self.balance.close_batches(&mut self.state, &mut self.scheduling);
        self.deliver_signals();
        let mut more = true;
        while more {
            self.scheduling.dispatch(&mut self.state);
            // Before an evacuation ends: a migration that has failed may be tried again.
            more = self.deliver_signals();
            more |= self.planning.close_evacuations(&mut self.state, &mut self.scheduling);
            more |= self.balance.close_batches(&mut self.state, &mut self.scheduling);
            more |= self.deliver_signals();
        }
        self.preparer.advance(&mut self.state, &mut self.scheduling);
        self.deliver_signals();
    }

    /// Tells every concern of the signals that were raised, in their order. True if there were any.
    fn deliver_signals(&mut self) -> bool {
        let mut any = false;
        while let Some(signal) = self.state.next_signal() {
            any = true;
            self.groups.hear(&self.state, &signal);
            self.protector.hear(&self.state, &signal);
            self.scheduling.hear(&mut self.state, &signal);
            self.recoverer.saver.hear(&self.state, &signal);
            self.publisher.hear(&signal);
            self.dedup_tables.hear(&self.state, &signal);
            self.planning.hear(&mut self.state, &mut self.scheduling, &signal);
            self.balance.hear(&mut self.state, &signal);
            // After planning: another attempt keeps its crossing open.
            self.ownership.hear(&self.state, &signal);
        }
        any
    }

    fn tick(&mut self) {
        audit::tick(&mut self.state);
        agents::watch_migrations(&mut self.state);
        self.deliver_signals();
        self.scheduling.watch_time(&mut self.state);
        self.groups.watch_groups(&mut self.state);
        self.protector.tick(&mut self.state);
        self.recoverer.saver.tick(&self.state);
        self.managed.tick(&mut self.state);
        self.preparer.review(&mut self.state);
        self.balance.tidy_batches(&mut self.state);
    }

    fn flush_outbox(&mut self, out: &mut Vec<Effect>) {
        self.dedup_tables.send(&mut self.state);
        let Outbox { orders, notices, publish } = std::mem::take(&mut self.state.outbox);
        out.extend(notices.into_iter().map(Effect::Log));
        out.extend(orders.into_iter().map(|(connection, order)| Effect::Send(connection, order)));
        if publish {
            out.push(Effect::Publish);
        }
    }

    /// A contradiction between records that changed, if there is one: a bug.
    fn fault(&self, changes: &[Change]) -> Option<String> {
        changes.iter().find_map(|change| match change {
            Change::Put(Record::Vm(vm)) => self.fault_of_vm(vm),
            Change::Put(Record::Migration(migration)) => {
                let dead = migration.is_active() && !self.state.live.contains_key(&migration.id);
                dead.then(|| format!("{} is active but not live", migration.id))
            }
            _ => None,
        })
    }

    fn fault_of_vm(&self, vm: &VmRecord) -> Option<String> {
        let id = vm.standing.migration()?;
        let Some(migration) = self.state.store.migration(id) else {
            return Some(format!("{} stands in {id}, which is not known", vm.name));
        };
        let moves = migration.is_ordered() && migration.vm == vm.name;
        (!moves).then(|| format!("{} stands in {id}, which does not move it", vm.name))
    }

    fn said(&mut self, host: &HostName, said: Said) {
        let state = &mut self.state;
        match said {
            Said::Report { memory_free_bytes, vms } => {
                self.ownership.report(state, host, memory_free_bytes, vms)
            }
            Said::Strangers(strangers) => unmanaged::see_strangers(state, host, strangers),
            Said::Devices(free) => agents::see_devices(state, host, free),
            Said::Prepared(report) => self.preparer.reported(state, host, report),
            Said::Cards(cards) => agents::see_cards(state, host, cards),
            Said::Guest(vm, report) => self.groups.guest_reported(state, host, &vm, report),
            Said::AwaitsGroup(id) => self.groups.awaits_group(state, host, id),
            Said::Replicas(all) => self.protector.reported(state, host, all),
            Said::Carrier(report) => {
                self.managed.carrier_reported(state, &mut self.scheduling, host, report)
            }
            Said::TargetReady(id) => sessions::target_ready(state, host, id),
            Said::Progress(id, progress) => sessions::progressed(state, host, id, progress),
            Said::CommitRequest(id, generation) => {
                sessions::commit_requested(state, host, id, generation)
            }
            Said::SourceStopped(id) => sessions::source_stopped(state, host, id),
            Said::TargetRunning(id) => sessions::target_running(state, host, id),
            Said::Ended(id, end) => sessions::session_ended(state, host, id, end),
            Said::TargetDiscarded(id) => sessions::target_discarded(state, host, id),
            Said::SwitchoverRequest(id) => sessions::switchover_requested(state, host, id),
        }
    }
}

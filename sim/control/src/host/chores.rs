//! Delayed work of an agent.

use rackferry_agent_core::{Act, Event, MigrationId, Step, TargetEnd};
use rackferry_fleet::{PrepareTarget, Strangers, VmReport};
use rackferry_libvirt::phases;
use rackferry_migrator_protocol::session::{source, target};

use crate::net::ConnId;
use crate::world::World;

/// Which report: its stream, and how many were dropped before it.
pub type Listing = (ConnId, u32);

/// Something an agent does after a while, if it lives then.
#[derive(Clone, Debug)]
pub enum Chore {
    /// Looks for what earlier agents left.
    Adopt,
    /// Looks again at a QEMU that did not answer.
    LookAgain(usize),
    /// Dials the coordinator.
    Dial,
    /// Empties the outbox.
    Drain,
    /// Tells its rules that time has passed.
    Tick(u64),
    /// Makes a list for this stream.
    List(Listing),
    /// Sends it.
    Report(Listing, u64, Vec<VmReport>, Option<Box<Strangers>>),
    /// Prepares a VM for a migration.
    Prepare(PrepareTarget),
    /// The QEMU of an arriving VM has started.
    Booted(MigrationId, usize),
    /// Looks for a VM that something is to be done to.
    Find(Act),
    Take(Act, usize, u64),
    /// Does what is left to do to it.
    Steps(Act, usize, u64, Vec<Step>),
    /// Hears that the stream of a domain that leaves is over.
    StreamOver(usize),
    /// Looks what such a domain does.
    LookAtSource(usize),
    /// Looks whether a guest that lends its pages runs again.
    LookAtLender(usize),
    /// Looks whether its host may shut down.
    ShutDown {
        began: u64,
        pause: u64,
    },
    /// Takes the next step of a domain that is to run where it arrives.
    Arrive(u64, usize, phases::Step),
    /// Writes down that an arriving VM may run.
    WriteAboutToRun(u64, usize, u64),
    /// Its call was not answered.
    CallFailed(u64),
    Session(SessionEvent),
    /// A source session reports that it waits for the suspension of its group.
    AwaitGroup(u64),
    /// A source session looks how far QEMU is.
    Sample(u64),
    /// Asks QEMU what became of the VM of a source session that was lost.
    AskAfterLoss(u64),
    /// A source session is over.
    SourceOver(u64, source::Outcome),
    /// A target session is.
    TargetOver(u64, TargetEnd),
}

/// An event of one of an agent's sessions.
#[derive(Clone, Debug)]
pub enum SessionEvent {
    Source(u64, source::Event),
    Target(u64, target::Event),
}

impl World {
    /// An agent carries something out.
    pub fn chore(&mut self, host: usize, life: u64, chore: Chore) {
        if self.agent(host, life).is_none() {
            return;
        }
        match chore {
            Chore::Adopt => self.adopt(host),
            Chore::LookAgain(vm) => self.look_again(host, vm),
            Chore::Dial => self.dial_coordinator(host),
            Chore::Drain => self.drain(host),
            Chore::Tick(at) => self.agent_tick(host, at),
            Chore::List(listing) => self.list(host, listing),
            Chore::Report(listing, free, vms, strangers) => {
                self.report(host, listing, free, vms, strangers);
            }
            Chore::Prepare(order) => self.prepare(host, order),
            Chore::Booted(id, vm) => self.booted(host, id, vm),
            Chore::Find(act) => self.find(host, act),
            Chore::Take(act, vm, serial) => self.take_copy(host, act, vm, serial),
            Chore::Steps(act, vm, serial, steps) => self.steps(host, act, vm, serial, steps),
            Chore::WriteAboutToRun(id, vm, serial) => {
                self.write_about_to_run(host, id, vm, serial);
            }
            Chore::StreamOver(vm) => self.stream_over(host, vm),
            Chore::LookAtSource(vm) => self.look_at_source(host, vm),
            Chore::LookAtLender(vm) => self.look_at_lender(host, vm),
            Chore::ShutDown { began, pause } => self.shut_down(host, began, pause),
            Chore::Arrive(id, vm, step) => self.arrive(host, Some(id), vm, step),
            Chore::CallFailed(id) => self.call_failed(host, id),
            Chore::Session(SessionEvent::Source(id, event)) => self.source_event(host, id, event),
            Chore::Session(SessionEvent::Target(id, event)) => self.target_event(host, id, event),
            Chore::AwaitGroup(id) => self.await_group(host, id),
            Chore::Sample(id) => self.sample(host, id),
            Chore::AskAfterLoss(id) => self.ask_after_loss(host, id),
            Chore::SourceOver(id, outcome) => self.source_over(host, id, outcome),
            Chore::TargetOver(id, end) => {
                self.agent_event(host, Event::TargetOver(MigrationId(id), end));
            }
        }
    }
}

//! Simulation of one migration: its next transfer, and the decision to pause the VM, by the rules
//! of Rackferry's sessions (`rackferry-migrator-protocol`); stock QEMU has its own.

use std::time::Duration;

use rackferry_migrator_protocol::session::{
    convergence::{Advice, Convergence, Look},
    predict::{self, Sample},
};
use rackferry_model::{Disruption, simulation::Accepted};

use crate::{
    content::{Claimed, PAGE, Way},
    fair::Flow,
    network::Path,
    population::Vm,
};

/// Where a move stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The migration has not begun, or has to begin anew.
    Waiting,
    /// Its target starts.
    Preparing,
    /// Its local disks are copied, by steps.
    Disks(u64),
    /// Its first pass, by steps.
    First(u64),
    /// Pages that were written since are sent again.
    Again,
    /// Everything is sent, and it waits for its turn to stop.
    Resting,
    /// The VM is stopped, its last pages are sent.
    Last,
    /// Device state, commit, start.
    Starting,
    /// The VM runs at its target.
    Moved,
    /// The VM stays.
    Left,
}

/// How much a guest is slowed down at most while it does not converge, and by how much at a time:
/// QEMU's auto-converge.
const SLOWER: f64 = 0.1;
const SLOWEST: f64 = 0.1;
/// Something that is sent without a break.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leg {
    /// Bytes of guest memory that hosts go through; zeros count less.
    pub units: u64,
    /// Bytes that leave the source.
    pub wire: u64,
    /// Bytes that reach the target, from the source and from its neighbours.
    pub received: u64,
}

/// A VM on its way.
#[derive(Debug)]
pub struct Session {
    /// Where it stands.
    pub phase: Phase,
    /// From where to where.
    pub way: Way,
    /// Bytes of guest memory per second that its pipelines get through.
    pub most: f64,
    /// The lanes it takes.
    pub path: Path,
    /// No links that are up join its racks.
    pub cut: bool,
    /// What it uses now; units are bytes of guest memory.
    pub flow: Flow,
    /// Units left, and their rate.
    pub left: f64,
    /// Units per second.
    pub rate: f64,
    /// When they are all sent, nanoseconds.
    pub ends: u64,
    /// What it sends now.
    pub leg: Leg,
    /// What it has claimed.
    pub claimed: Claimed,
    /// Since when writes of the guest are not sent.
    pub synced: u64,
    /// What it may send, bytes per second.
    pub allowed: Option<u64>,
    /// What the coordinator knows of its rate.
    pub told: Option<u64>,
    /// The migration asked for its stop.
    pub asked: bool,
    /// The migration may stop.
    pub granted: bool,
    /// When the VM stopped.
    pub stopped: u64,
    /// A timer it waits for.
    pub timer: Option<u64>,
    round: u32,
    first_round: u64,
    convergence: Convergence,
    speed: f64,
    slowing: bool,
}

/// What follows from a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The VM may be stopped with what is left.
    Fits,
    /// Another pass.
    Again,
    /// The migration does not converge.
    GiveUp,
}

impl Session {
    /// One that waits.
    pub fn new(way: Way) -> Self {
        let flow = Flow { uses: Vec::new(), weight: 1.0, cap: f64::INFINITY, priority: 1 };
        Self {
            phase: Phase::Waiting,
            way,
            most: 0.0,
            path: Path::new(),
            cut: false,
            flow,
            left: 0.0,
            rate: 0.0,
            ends: u64::MAX,
            leg: Leg::default(),
            claimed: Claimed::new(),
            synced: 0,
            allowed: None,
            told: None,
            asked: false,
            granted: false,
            stopped: 0,
            timer: None,
            round: 0,
            first_round: 0,
            convergence: Convergence::new(Disruption::None, 1),
            speed: 1.0,
            slowing: false,
        }
    }

    /// An attempt begins.
    pub fn start(&mut self, accepted: Accepted) {
        self.convergence = Convergence::new(accepted.disruption, accepted.max_downtime_ms);
        (self.asked, self.granted, self.slowing, self.speed) = (false, false, false, 1.0);
        self.told = None;
    }

    /// Its pages begin to flow.
    pub fn start_memory(&mut self, now: u64) {
        self.phase = Phase::First(0);
        (self.round, self.first_round, self.synced) = (1, now, now);
    }

    /// What the guest has written since it was looked at last.
    pub fn written(&self, vm: &Vm, now: u64) -> u64 {
        let seconds = (now - self.synced) as f64 / 1e9 * self.speed;
        ((vm.writes.within(seconds) * PAGE as f64) as u64).min(vm.memory.total())
    }

    /// Judges a pass by what is left now. `rackferry`: by the rules of its sessions, not QEMU's.
    pub fn judge(&mut self, now: u64, sample: &Sample, rackferry: bool) -> Verdict {
        self.round += 1;
        let stop_ms = if rackferry { predict::stop_ms(sample) } else { qemu_stop_ms(sample) };
        let limit = self.convergence.limit_ms();
        let fits = if rackferry { self.convergence.fits(stop_ms, true) } else { stop_ms <= limit };
        if fits {
            return Verdict::Fits;
        }
        if self.slowing {
            self.speed = (self.speed - SLOWER).max(SLOWEST);
        }
        let at = Duration::from_nanos(now - self.first_round);
        match self.convergence.look(&Look { at, round: self.round, stop_ms }) {
            Advice::GoOn => Verdict::Again,
            Advice::Raised => {
                self.slowing = true;
                Verdict::Again
            }
            Advice::GiveUp(_) => Verdict::GiveUp,
        }
    }
}

/// QEMU divides what is dirty by the rate at which it got rid of guest memory lately.
fn qemu_stop_ms(sample: &Sample) -> u32 {
    let rate = (sample.link_rate / sample.wire_ratio.max(1e-9)).min(sample.local_rate).max(1.0);
    (sample.remaining_bytes as f64 / rate * 1e3).min(f64::from(u32::MAX)) as u32
}

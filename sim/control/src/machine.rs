//! Machines of coordinators, each with clocks of its own, which are sometimes set to arbitrary
//! times.

use rackferry_fleet::{Change, Clocks, Mark, Moment, Record};

use crate::clock::SECOND;
use crate::faults::Kind;
use crate::world::World;

/// By how much a clock is ahead at most.
const AHEAD: u64 = 12 * 3600 * SECOND;

/// What a machine knows of time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Machine {
    /// Which start of which machine it is.
    boot: u64,
    /// When that was.
    since: u64,
    /// By how much its wall clock is ahead.
    ahead: u64,
    /// The latest mark in the log, as it has heard of it.
    heard: Option<Mark>,
}

impl Machine {
    /// The first start of one of the machines.
    pub fn new(node: usize) -> Self {
        Self { boot: node as u64, ..Self::default() }
    }
}

impl World {
    /// Clocks are set in this world.
    fn sets_clocks(&self) -> bool {
        self.plan.kinds.contains(&Kind::SetClock)
    }

    /// Every wall clock shows something else.
    pub fn set_clocks_apart(&mut self) {
        if self.sets_clocks() {
            (0..self.nodes.len()).for_each(|node| self.set_clock(node));
        }
    }

    /// Someone sets a wall clock.
    pub fn set_clock(&mut self, node: usize) {
        let ahead = self.dice.between(0, AHEAD);
        self.nodes[node].machine.ahead = ahead;
        self.trace.say(self.clock.now, || format!("c{node}'s clock is {} s ahead", ahead / SECOND));
    }

    /// A process starts; its machine may have been started, too.
    pub fn boot_machine(&mut self, node: usize) {
        let now = self.clock.now;
        let again = self.sets_clocks();
        let Self { nodes, .. } = self;
        let of_all = nodes.len() as u64;
        let state = &mut nodes[node];
        state.machine.heard = None;
        if again && state.life.is_multiple_of(2) {
            state.machine.boot += of_all;
            state.machine.since = now;
        }
    }

    /// What the clocks of a node's machine show.
    fn clocks(&self, node: usize) -> Clocks {
        let Machine { boot, since, ahead, .. } = self.nodes[node].machine;
        let now = self.clock.now;
        Clocks { boot, uptime_ns: now - since, unix_ns: now + ahead }
    }

    /// The clocks as the fleet of a leader sees them, and writes them down. Worlds in which no clock
    /// is set stay as they were, and with them the seeds that find the rarest bugs.
    pub fn seen_clocks(&self, node: usize) -> Option<Clocks> {
        self.sets_clocks().then(|| self.clocks(node))
    }

    /// More of the log is known to be committed to a node: marks of the site's time, perhaps.
    pub fn hear_marks(&mut self, node: usize, known: usize) {
        let state = &self.nodes[node];
        let changes = state.log[known..state.commit].iter().flat_map(|entry| entry.changes.iter());
        let marks = changes.rev().filter_map(|change| match change {
            Change::Put(Record::Numbers(numbers)) => numbers.time,
            _ => None,
        });
        let Some(mark) = { marks }.next() else { return };
        if state.machine.heard.is_none_or(|heard| heard.at != mark.at) {
            let heard = mark.heard(&self.clocks(node));
            self.nodes[node].machine.heard = Some(heard);
        }
    }

    /// Where a leader takes up the time.
    pub fn take_up_time(&self, node: usize, records: &[Record]) -> Mark {
        Mark::take_up(self.nodes[node].machine.heard, records, &self.clocks(node))
    }

    /// What time it is at the site, as a leader has it.
    pub fn site_time(&self, node: usize) -> Option<Moment> {
        Some(self.nodes[node].leader()?.begun?.now(&self.clocks(node)))
    }
}

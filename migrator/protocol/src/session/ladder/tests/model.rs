//! Connections that share a link and CPUs, stepped through time. Their emitters work as the real
//! one does, and tell a ladder what they have waited for.

use std::collections::VecDeque;
use std::time::Duration;

use crate::session::ladder::{Ladder, Rung, Spent, Waiting};

const STEP: f64 = 0.0005;
const PAGES: usize = 255;
/// Gigabytes of a batch's pages.
const BATCH: f64 = PAGES as f64 * 4096e-9;
/// The part of its bytes that [`Rung::Zstd1`] leaves of a page.
const SHRUNK: f64 = 0.33;
/// CPU seconds for a gigabyte: before packing, for [`Rung::Zstd1`], and at the target.
const READING: f64 = 4.0;
const PACKING: f64 = 7.2;
const UNPACKING: f64 = 2.2;
const PLACING: f64 = 3.8;

/// Hosts and their link.
#[derive(Debug, Clone, Copy)]
pub struct World {
    pub mbit: f64,
    /// Cores of each host.
    pub cores: f64,
    /// Cores of the target; none if it shares those of the source.
    pub target_cores: Option<f64>,
    pub connections: usize,
    /// Bytes that a socket takes before a write waits.
    pub socket: f64,
    /// Batches that a QEMU supplies in a second at most.
    pub qemu: f64,
}

#[derive(Debug)]
struct Batch {
    rung: Rung,
    /// The CPU seconds that packing still needs, and the seconds that it has taken.
    work: f64,
    took: f64,
    is_inline: bool,
}

impl Batch {
    fn bytes(&self) -> f64 {
        BATCH * 1e9 * SHRUNK * self.rung.bytes()
    }
}

#[derive(Debug, Default)]
struct Connection {
    /// Batches that were read; the next one counts in part.
    read: f64,
    packing: VecDeque<Batch>,
    /// With the seconds for which its write has waited.
    writing: Option<(Batch, f64)>,
    /// Bytes of the connection so far.
    written: f64,
    carried: f64,
    /// Where the frames end that are not placed yet, and the CPU seconds that each still needs.
    frames: VecDeque<(f64, f64)>,
    acked: f64,
    placed: f64,
    target_waited: f64,
    target: Waiting,
    spent: Spent,
}

impl Connection {
    fn arrived(&self) -> usize {
        self.frames.iter().take_while(|(end, _)| *end <= self.carried + 1.0).count()
    }

    /// The batches that have crossed the link, one of them in part.
    fn crossed(&self) -> f64 {
        let arrived = self.arrived();
        let begin = arrived.checked_sub(1).map_or(self.acked, |last| self.frames[last].0);
        let part = self.frames.get(arrived).map(|(end, _)| (self.carried - begin) / (end - begin));
        self.placed + arrived as f64 + part.unwrap_or(0.0)
    }

    fn in_flight(&self) -> f64 {
        self.frames.back().map_or(0.0, |(end, _)| end - self.acked)
    }

    fn wants_link(&self) -> bool {
        self.carried < self.written && self.arrived() < 4
    }

    /// Takes a piece, or begins a write, or waits.
    fn emit(&mut self, has_room: bool, has_core: bool, mut pick: impl FnMut() -> Rung) {
        let step = Duration::from_secs_f64(STEP);
        self.spent.passed += step;
        self.spent.window_full += step * u32::from(!has_room);
        let is_done = self.packing.front().is_some_and(|batch| batch.work <= 0.0);
        let takes = self.packing.len() < if has_core { 4 } else { 2 }
            || !is_done && has_room && self.packing.len() < 8;
        if let Some((_, waited)) = &mut self.writing {
            *waited += STEP;
        } else if self.packing.iter().any(|batch| batch.is_inline && batch.work > 0.0) {
            self.spent.packing += step;
        } else if takes && self.read >= 1.0 {
            self.read -= 1.0;
            let rung = pick();
            let work = BATCH * PACKING * rung.cost();
            self.packing.push_back(Batch { rung, work, took: 0.0, is_inline: !has_core });
        } else if let Some(batch) = self.packing.pop_front_if(|batch| batch.work <= 0.0) {
            let work = BATCH * (PLACING + UNPACKING * batch.rung.cost().min(1.4));
            self.frames.push_back((self.written + batch.bytes(), work));
            self.writing = Some((batch, 0.0));
        } else if self.packing.len() == 8 {
            self.spent.packing += step;
        }
    }

    /// Fills the socket. Returns what was spent, once it has taken the whole batch.
    fn write(&mut self, socket: f64) -> Option<Spent> {
        let (end, _) = *self.frames.back()?;
        self.written = end.min(self.carried + socket);
        let (batch, waited) = self.writing.take_if(|_| self.written >= end)?;
        let mut spent = std::mem::take(&mut self.spent);
        if self.packing.front().is_none_or(|next| next.work <= 0.0) {
            spent.writing = Duration::from_secs_f64(waited);
        }
        let times = [batch.took, BATCH * PACKING * batch.rung.cost()];
        let compression = Some(times.map(Duration::from_secs_f64).into());
        Some(Spent { pages: PAGES, compression, target_waits: self.target.part(), ..spent })
    }
}

/// A world in motion.
#[derive(Debug)]
pub struct Run {
    pub world: World,
    pub ladder: Ladder,
    fixed: Option<Rung>,
    connections: Vec<Connection>,
    now: f64,
}

impl Run {
    /// With a `fixed` rung the ladder is not asked.
    pub fn new(world: World, fixed: Option<Rung>) -> Self {
        // Connections that began together would stay in step.
        let late = |number| Connection { read: -1.3 * number as f64, ..Connection::default() };
        let connections = (0..world.connections).map(late).collect();
        Self { world, ladder: Ladder::default(), fixed, connections, now: 0.0 }
    }

    /// Goes on for so many seconds, and returns the batches that have crossed in a second.
    pub fn rate(&mut self, seconds: f64) -> f64 {
        let crossed = |run: &Self| run.connections.iter().map(Connection::crossed).sum::<f64>();
        let before = crossed(self);
        (0..(seconds / STEP) as usize).for_each(|_| self.step());
        (crossed(self) - before) / seconds
    }

    fn step(&mut self) {
        let Self { world, ladder, fixed, connections, now } = self;
        *now += STEP;
        let clock = Duration::from_secs_f64(*now);
        let rate = world.mbit * 1e6 / 8.0;
        let window = (rate * 0.06 / world.connections as f64).clamp(128e3, 32e6);
        let reads = |it: &Connection| it.read < 5.0 && it.in_flight() < window;
        let count = |of: &dyn Fn(&Connection) -> usize| connections.iter().map(of).sum::<usize>();
        let busy = |it: &Connection| it.packing.iter().filter(|batch| batch.work > 0.0).count();
        let mut packing = count(&busy) as f64;
        let at_source = packing + count(&|it| reads(it).into()) as f64;
        let at_target = count(&|it| it.arrived().min(1)) as f64;
        let share = |cores: f64, threads: f64| STEP * (cores / threads).min(1.0);
        let (source, target) = match world.target_cores {
            Some(cores) => (share(world.cores, at_source), share(cores, at_target)),
            None => [share(world.cores, at_source + at_target); 2].into(),
        };
        let link = STEP * rate / count(&|it| it.wants_link().into()).max(1) as f64;
        for it in connections {
            if reads(it) {
                it.read += (source / (BATCH * READING)).min(STEP * world.qemu);
            }
            for batch in it.packing.iter_mut().filter(|batch| batch.work > 0.0) {
                batch.took += STEP * (batch.work / source).min(1.0);
                batch.work -= source;
            }
            let before = busy(it);
            let pick = || fixed.unwrap_or_else(|| ladder.pick());
            it.emit(it.in_flight() < window, packing < world.cores - 1.0, pick);
            packing += (busy(it) - before) as f64;
            if let Some(spent) = it.write(world.socket) {
                ladder.note(clock, &spent);
            }
            if it.wants_link() {
                it.carried = it.written.min(it.carried + link);
            }
            if it.arrived() == 0 {
                it.target_waited += STEP;
                continue;
            }
            it.frames[0].1 -= target;
            if let Some((end, _)) = it.frames.pop_front_if(|(_, work)| *work <= 0.0) {
                (it.acked, it.placed) = (end, it.placed + 1.0);
                it.target.told(clock, Duration::from_secs_f64(it.target_waited));
            }
        }
    }
}

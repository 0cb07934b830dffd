//! Scans memories of running guests for contents that arriving VMs, or those of neighbours, can
//! use.
//!
//! One thread of the lowest priority reads, hashes and notes; [`rackferry_agent_core::scan`] says
//! what and how fast. It rests while VMs move from or to this host: those need the processor, and
//! what they bring is known anyway.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rackferry_agent_core::Moment;
use rackferry_agent_core::scan::{Pass, Piece, Rota, Share, Turn, ZERO};
use rackferry_dedup_index::{Digest, PAGE_SIZE, Page, is_zero};
use rackferry_migrator::memory::{GuestMemory, MemoryError};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::stats::CpuMoment;
use rackferry_migrator_protocol::frame::MAX_CLAIM_DIGESTS;
use rackferry_text::causes;
use tokio::runtime::Handle;
use tracing::{debug, info, warn};

use super::contents::{Collector, Contents};
use super::memories::Offered;
use super::{Memories, Peers};
use crate::metrics;

/// Work is done in steps of this much CPU time: few wake-ups, and no core is held for long.
const STEP: Duration = Duration::from_millis(2);

/// Time between two looks at which VMs run and whether any moves.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The niceness of the thread: the lowest priority there is.
const NICE: i32 = 19;

/// Begins to scan, if the settings give it a share of a core.
pub fn start(
    cpu_percent: f64,
    peers: Peers,
    guests: Arc<Memories>,
    contents: Arc<Contents>,
) -> std::io::Result<()> {
    let Some(share) = Share::of(cpu_percent) else { return Ok(()) };
    let handle = Handle::current();
    thread::Builder::new().name("scan".into()).spawn(move || {
        if let Err(error) = rustix::process::setpriority_process(None, NICE) {
            warn!(%error, "scans run at the agent's own priority");
        }
        Scanner::new(peers, guests, contents, handle, share).run();
    })?;
    Ok(())
}

/// What is known of a memory that is scanned.
#[derive(Default)]
struct Known {
    /// There was no room for some of its contents: what is stale goes before the next pass.
    refused: bool,
    /// For the coordinator, while a pass goes on.
    collector: Option<Collector>,
}

struct Scanner {
    peers: Peers,
    guests: Arc<Memories>,
    contents: Arc<Contents>,
    handle: Handle,
    share: Share,
    rota: Rota,
    memories: Vec<(Offered, Known)>,
    /// VMs whose memory cannot be read, which was said.
    skipped: HashSet<String>,
    began: Instant,
    buffer: Vec<Page>,
    scratch: Scratch,
}

/// What was found in one piece; its memory is reused.
#[derive(Default)]
struct Scratch {
    /// Pages that are not zero.
    filled: Vec<usize>,
    digests: Vec<Digest>,
    prints: Vec<u8>,
    worth: Vec<bool>,
    entries: Vec<(Digest, u32)>,
}

impl Scanner {
    fn new(
        peers: Peers,
        guests: Arc<Memories>,
        contents: Arc<Contents>,
        handle: Handle,
        share: Share,
    ) -> Self {
        Self {
            peers,
            guests,
            contents,
            handle,
            share,
            rota: Rota::default(),
            memories: Vec::new(),
            skipped: HashSet::new(),
            began: Instant::now(),
            buffer: Vec::new(),
            scratch: Scratch::default(),
        }
    }

    fn run(mut self) {
        // Memories are watched by tasks.
        let handle = self.handle.clone();
        let _inside = handle.enter();
        loop {
            let looked = Instant::now();
            if let Some(rack) = self.peers.rack().cloned()
                && !self.guests.is_moving()
            {
                self.look(&rack);
                self.work(&rack, looked + LOOK_EVERY);
            }
            thread::sleep(LOOK_EVERY.saturating_sub(looked.elapsed()));
        }
    }

    /// Which guests run.
    fn look(&mut self, rack: &Rack) {
        let (offered, hidden) = self.guests.offer_memories(rack);
        for vm in &hidden {
            if self.skipped.insert(vm.clone()) {
                info!(vm, "not scanned for contents: the agent cannot read its memory");
            }
        }
        self.skipped.retain(|vm| hidden.contains(vm));
        metrics::unscanned(self.skipped.len());
        let mut known: HashMap<u32, Known> =
            self.memories.drain(..).map(|(memory, known)| (memory.id, known)).collect();
        let with_known = |memory: Offered| {
            let known = known.remove(&memory.id).unwrap_or_default();
            (memory, known)
        };
        self.memories = offered.into_iter().map(with_known).collect();
        let runs =
            |vm: &str| self.memories.iter().any(|(memory, _)| memory.runs && memory.vm == vm);
        self.contents.retain(runs);
        let size = |memory: &Offered| (memory.id, memory.pages as u32);
        let sizes: Vec<_> = self.memories.iter().map(|(memory, _)| size(memory)).collect();
        self.rota.set(&sizes);
    }

    /// Scans until the next look is due, within the share, or until a VM moves.
    fn work(&mut self, rack: &Rack, until: Instant) {
        let mut start = CpuMoment::now();
        while Instant::now() < until && !self.guests.is_moving() {
            let now = Moment(self.began.elapsed().as_nanos() as u64);
            match self.rota.next(now) {
                Turn::Scan(piece) => self.scan(rack, &piece),
                Turn::Over(pass) => self.over(&pass),
                Turn::Wait(_) | Turn::Nothing => return,
            }
            let worked = start.elapsed();
            if worked >= STEP {
                thread::sleep(self.share.rest_after(worked));
                start = CpuMoment::now();
            }
        }
        thread::sleep(self.share.rest_after(start.elapsed()));
    }

    fn scan(&mut self, rack: &Rack, piece: &Piece) {
        let found = self.memories.iter_mut().find(|(memory, _)| memory.id == piece.memory);
        let Some((memory, known)) = found else { return };
        // Gone since the last look: the next one finds out.
        let Some(guest) = memory.memory.upgrade() else { return };
        if piece.begins {
            if std::mem::take(&mut known.refused) {
                rack.store.forget_scanned(memory.id);
            }
            let collector = || Collector::new(rack, memory.pages).ok();
            known.collector = memory.runs.then(collector).flatten();
        }
        let Scratch { filled, digests, prints, worth, entries } = &mut self.scratch;
        if let Err(error) = read(&guest, piece, &mut self.buffer) {
            debug!(vm = memory.vm, error = %causes(&error), "not scanned");
            return;
        }
        filled.clear();
        filled.extend((0..self.buffer.len()).filter(|at| !is_zero(&self.buffer[*at])));
        let pages: Vec<&Page> = filled.iter().map(|at| &self.buffer[*at]).collect();
        digests.clear();
        rack.hasher.digest_batch(&pages, digests);
        if let Some(collector) = &mut known.collector {
            collector.add(self.buffer.len() - pages.len(), digests, &pages);
        }
        prints.clear();
        prints.resize(self.buffer.len(), ZERO);
        filled.iter().zip(&*digests).for_each(|(at, digest)| prints[*at] = print(digest));
        self.rota.scanned(piece, prints, worth);
        let contents = filled.iter().zip(&*digests).filter(|(at, _)| worth[**at]);
        entries.clear();
        entries.extend(contents.map(|(at, digest)| (*digest, piece.first + *at as u32)));
        known.refused |= !rack.store.insert_scanned(memory.id, entries);
        digests.clear();
        digests.extend(entries.iter().map(|(digest, _)| *digest));
        for some in digests.chunks(MAX_CLAIM_DIGESTS) {
            self.handle.block_on(rack.announce(memory.id, some));
        }
        metrics::scanned(self.buffer.len() * PAGE_SIZE);
    }

    fn over(&mut self, pass: &Pass) {
        let found = self.memories.iter_mut().find(|(memory, _)| memory.id == pass.memory);
        let Some((memory, known)) = found.filter(|(m, _)| m.memory.strong_count() > 0) else {
            return;
        };
        if pass.number == 1 {
            info!(vm = memory.vm, pages = pass.seen, "scanned for contents");
        } else {
            debug!(vm = memory.vm, ?pass, "scanned for contents again");
        }
        if let Some(content) = known.collector.take().and_then(|all| all.finish(pass)) {
            self.contents.put(&memory.vm, content);
        }
    }
}

/// Reads without making the guest's memory larger.
fn read(memory: &GuestMemory, piece: &Piece, buffer: &mut Vec<Page>) -> Result<(), MemoryError> {
    buffer.resize(piece.pages as usize, [0; PAGE_SIZE]);
    memory.read_stored(piece.first.into(), buffer.as_flattened_mut())
}

/// A byte of a digest that is not [`ZERO`].
fn print(digest: &Digest) -> u8 {
    digest.0[0].max(1)
}

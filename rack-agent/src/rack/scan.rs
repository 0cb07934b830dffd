//! Scans memories of running guests for contents that arriving VMs, or those of neighbours, can
//! use, and samples them for forecasts.
//!
//! One thread of the lowest priority reads, hashes and notes; [`rackferry_agent_core::scan`] says
//! what and how fast. It rests while VMs move from or to this host: those need the processor, and
//! what they bring is known anyway.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rackferry_agent_core::Moment;
use rackferry_agent_core::scan::{Budget, Pass, Piece, Rota, Share, Turn, ZERO};
use rackferry_dedup_index::{Digest, DomainId, PAGE_SIZE};
use rackferry_migrator::memory::GuestMemory;
use rackferry_migrator::rack::Rack;
use rackferry_migrator::stats::CpuMoment;
use rackferry_migrator_protocol::frame::MAX_CLAIM_DIGESTS;
use rackferry_text::causes;
use tokio::runtime::Handle;
use tracing::{debug, info, warn};

use super::contents::{Collector, Contents, Hashed};
use super::memories::Offered;
use super::sample::Sampling;
use super::tenancy::solitary;
use super::{Memories, Peers};
use crate::metrics::{self, Fallback};

/// Work is done in steps of this much CPU time: few wake-ups, and no core is held for long.
const STEP: Duration = Duration::from_millis(2);

/// Time between two looks at which VMs run and whether any moves.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A VM is sampled again after this time at the earliest,
const SAMPLE_AGAIN: Duration = Duration::from_secs(20);
/// and one VM for so much CPU time of the share: samples then take about a quarter of it.
const SAMPLE_PER: Duration = Duration::from_millis(400);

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
    contents.set_quick(true);
    let scanner = Scanner {
        peers,
        guests,
        contents,
        handle,
        budget: Budget::new(share),
        sample_pause: share.rest_after(SAMPLE_PER),
        sampled: Instant::now(),
        rota: Rota::default(),
        public_version: 0,
        memories: Vec::new(),
        skipped: HashSet::new(),
        began: Instant::now(),
        scratch: Scratch::default(),
    };
    thread::Builder::new().name("scan".into()).spawn(move || {
        lower_priority();
        scanner.run();
    })?;
    Ok(())
}

/// Lowers the priority of the calling thread.
pub fn lower_priority() {
    if let Err(error) = rustix::process::setpriority_process(None, NICE) {
        warn!(%error, "scans run at the agent's own priority");
    }
}

/// What is known of a memory that is scanned.
#[derive(Default)]
struct Known {
    /// There was no room for some of its contents: what is stale goes before the next pass.
    refused: bool,
    /// For the coordinator, while a pass goes on.
    collector: Option<Collector>,
    sampling: Option<Sampling>,
    /// Samples that were begun, also in vain.
    samples: u32,
    /// When the last of them was; none if the next one is due at once.
    sampled: Option<Instant>,
    /// Why the last sample failed.
    failure: Option<anyhow::Error>,
}

impl Known {
    /// Takes one step of a sample, and keeps what is known then for the coordinator.
    fn sample(
        &mut self,
        contents: &Contents,
        memory: &Offered,
        step: impl FnOnce(&GuestMemory) -> anyhow::Result<Sampling>,
    ) {
        self.sampling = None;
        let Some(guest) = memory.memory.upgrade() else { return };
        // Reads also fail when QEMU ends, so a failure counts only once its VM has outlived it.
        if let Some(error) = self.failure.take() {
            Fallback::NotSampled.report(&memory.vm, format!("{error:#}"));
        }
        match step(&guest) {
            Ok(sampling) => {
                contents.put_sample(&memory.vm, sampling.sample());
                self.sampling = Some(sampling);
            }
            Err(error) => self.failure = Some(error),
        }
    }
}

struct Scanner {
    peers: Peers,
    guests: Arc<Memories>,
    contents: Arc<Contents>,
    handle: Handle,
    budget: Budget,
    /// Between two repeated samples of any VMs.
    sample_pause: Duration,
    sampled: Instant,
    rota: Rota,
    public_version: u64,
    memories: Vec<(Offered, Known)>,
    /// VMs whose memory cannot be read, which was said.
    skipped: HashSet<String>,
    began: Instant,
    scratch: Scratch,
}

/// What was found in one piece; its memory is reused.
#[derive(Default)]
struct Scratch {
    hashed: Hashed,
    prints: Vec<u8>,
    worth: Vec<bool>,
    entries: Vec<(Digest, u32)>,
}

impl Scanner {
    fn run(mut self) {
        // Memories are watched by tasks.
        let handle = self.handle.clone();
        let _inside = handle.enter();
        loop {
            let looked = Instant::now();
            let has_failed = self.memories.iter().any(|(_, known)| known.failure.is_some());
            let may_hurry = !self.guests.traffic.is_moving() && self.budget.has_credit(self.now());
            self.contents.set_quick(may_hurry && !has_failed);
            if let Some(rack) = self.peers.rack().cloned()
                && self.guests.traffic.is_quiet()
            {
                self.look(&rack);
                self.work(&rack, looked + LOOK_EVERY);
            } else {
                self.abandon_samples();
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
        // A memory whose contents have other digests now is scanned like a new one.
        let public = rack.public_version();
        let is_public_same = std::mem::replace(&mut self.public_version, public) == public;
        self.memories.retain(|(old, _)| {
            offered.iter().any(|new| (new.id, new.domain) == (old.id, old.domain))
                && (is_public_same || old.domain.is_none_or(|it| it == DomainId::SITE))
        });
        self.set_rota();
        let mut known: HashMap<u32, Known> =
            self.memories.drain(..).map(|(memory, known)| (memory.id, known)).collect();
        let with_known = |memory: Offered| {
            let known = known.remove(&memory.id).unwrap_or_default();
            (memory, known)
        };
        self.memories = offered.into_iter().map(with_known).collect();
        // What is known under the name of a new memory is of an earlier QEMU.
        let runs = |vm: &str| {
            self.memories.iter().any(|(memory, known)| known.samples > 0 && memory.vm == vm)
        };
        self.contents.retain(runs);
        self.set_rota();
    }

    fn set_rota(&mut self) {
        let size = |memory: &Offered| (memory.id, memory.pages as u32);
        let sizes: Vec<_> = self.memories.iter().map(|(memory, _)| size(memory)).collect();
        self.rota.set(&sizes);
    }

    fn now(&self) -> Moment {
        Moment(self.began.elapsed().as_nanos() as u64)
    }

    /// Samples and scans until the next look is due, within the budget, or until a VM moves.
    fn work(&mut self, rack: &Rack, until: Instant) {
        while Instant::now() < until && !self.guests.traffic.is_moving() {
            self.continue_samples();
            let is_urgent = self.rota.has_new();
            let rest = self.budget.rest(self.now(), is_urgent);
            if !rest.is_zero() {
                thread::sleep(rest.min(until.saturating_duration_since(Instant::now())));
                continue;
            }
            let start = CpuMoment::now();
            let has_more = self.begin_sample() || self.step(rack);
            self.budget.spend(self.now(), start.elapsed(), is_urgent);
            if !has_more {
                return;
            }
        }
    }

    /// Scans for one [`STEP`]; false if nothing more is due.
    fn step(&mut self, rack: &Rack) -> bool {
        let start = CpuMoment::now();
        while start.elapsed() < STEP {
            match self.rota.next(self.now()) {
                Turn::Scan(piece) => self.scan(rack, &piece),
                Turn::Over(pass) => self.over(&pass),
                Turn::Wait(_) | Turn::Nothing => return false,
            }
        }
        true
    }

    /// Samples a new VM, or else the one with the oldest sample; false if none is due.
    fn begin_sample(&mut self) -> bool {
        let may_repeat = self.sampled.elapsed() >= self.sample_pause.max(LOOK_EVERY);
        let is_due = |known: &Known| {
            known.sampled.is_none_or(|last| may_repeat && last.elapsed() >= SAMPLE_AGAIN)
        };
        let due = self.memories.iter_mut().filter(|(memory, known)| memory.runs && is_due(known));
        let Some((memory, known)) = due.min_by_key(|(_, known)| known.sampled) else {
            return false;
        };
        self.sampled = Instant::now();
        known.sampled = Some(self.sampled);
        known.samples += 1;
        known.sample(&self.contents, memory, Sampling::begin);
        true
    }

    /// After a rest, their windows would all be equally long.
    fn abandon_samples(&mut self) {
        for (_, known) in &mut self.memories {
            if known.sampling.take_if(|sampling| sampling.due().is_some()).is_some() {
                known.sampled = None;
            }
        }
    }

    /// Their windows do not wait for the budget; scans rest longer instead.
    fn continue_samples(&mut self) {
        let now = self.now();
        for (memory, known) in &mut self.memories {
            let Some(mut sampling) = known.sampling.take_if(|it| it.is_due()) else { continue };
            let start = CpuMoment::now();
            let read = |guest: &GuestMemory| sampling.read_again(guest).map(|()| sampling);
            known.sample(&self.contents, memory, read);
            self.budget.spend(now, start.elapsed(), known.samples == 1);
        }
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
            let collector = || Collector::new(rack.sketch(memory.pages), memory.pages).ok();
            known.collector = memory.runs.then(collector).flatten();
        }
        let Scratch { hashed, prints, worth, entries } = &mut self.scratch;
        let pages = piece.first.into()..u64::from(piece.first + piece.pages);
        let name = |digests: &mut [Digest]| match memory.domain {
            Some(domain) => drop(rack.name(domain, digests)),
            None => rack.hasher.rename(solitary(&memory.vm), digests, |_, _| false),
        };
        if let Err(error) =
            hashed.read_named(&guest, pages, &rack.hasher, name, known.collector.as_mut())
        {
            debug!(vm = memory.vm, error = %causes(&error), "not scanned");
            return;
        }
        let Hashed { filled, digests, .. } = hashed;
        prints.clear();
        prints.resize(piece.pages as usize, ZERO);
        filled.iter().zip(&*digests).for_each(|(at, digest)| prints[*at] = print(digest));
        self.rota.scanned(piece, prints, worth);
        metrics::scanned(piece.pages as usize * PAGE_SIZE);
        let Some(domain) = memory.domain else { return };
        let contents = filled.iter().zip(&*digests).filter(|(at, _)| worth[**at]);
        entries.clear();
        entries.extend(contents.map(|(at, digest)| (*digest, piece.first + *at as u32)));
        known.refused |= !rack.store.insert_scanned(memory.id, domain, entries);
        // It may have changed since the last look.
        if rack.store.domain(memory.id) != Some(domain) {
            return;
        }
        digests.clear();
        digests.extend(entries.iter().map(|(digest, _)| *digest));
        for some in digests.chunks(MAX_CLAIM_DIGESTS) {
            self.handle.block_on(rack.announce(memory.id, some));
        }
    }

    fn over(&mut self, pass: &Pass) {
        let found = self.memories.iter_mut().find(|(memory, _)| memory.id == pass.memory);
        let Some((memory, known)) = found.filter(|(m, _)| m.memory.strong_count() > 0) else {
            return;
        };
        if pass.number == 1 && memory.domain.is_none() && !self.peers.tenancy().is_off(&memory.vm) {
            info!(vm = memory.vm, "only sketched: it has no dedup domain");
        } else if pass.number == 1 {
            info!(vm = memory.vm, pages = pass.seen, "scanned for contents");
        } else {
            debug!(vm = memory.vm, ?pass, "scanned for contents again");
        }
        if let Some(content) = known.collector.take().and_then(|all| all.finish(pass)) {
            self.contents.put(&memory.vm, content);
        }
    }
}

/// A byte of a digest that is not [`ZERO`].
fn print(digest: &Digest) -> u8 {
    digest.0[0].max(1)
}

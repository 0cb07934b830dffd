//! What full protection costs a build and Redis. The same guest is measured unprotected before and
//! afterwards, and the faster of those counts.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fmt, panic, thread};

use anyhow::{Context, Result, ensure};
use rustix::net::{AddressFamily, SocketType, ipproto, socket};
use serde::Serialize;

use crate::lab::site::{Settings, Site};
use crate::lab::{mounts, netns};
use crate::libvirt::{DISKS, Libvirt};
use crate::procs::shell;
use crate::real::Level;
use crate::real::lean::{ADDRESS, Lean, NAME};
use crate::trials::faults::strike::qemus;
use crate::trials::protect::wait_until;
use crate::{Lab, Topology};

const SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../rack-agent/guest/c/exchange.c");
const PING_EVERY: Duration = Duration::from_millis(100);
const ECHO_REQUEST: [u8; 8] = [8, 0, 0xf7, 0xff, 0, 0, 0, 0];
/// The largest, so that the pings decide when a build has its checkpoints.
const BUILD_BUDGET_PERCENT: u32 = 50;
const REDIS_PORT: u16 = 6379;
const CLIENTS: usize = 50;
const KEYS: usize = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Part {
    Build,
    Redis,
}

pub struct Options {
    /// Else a VM of the agent.
    pub has_libvirt: bool,
    /// For Redis; none: the default.
    pub budget_percent: Option<u32>,
    /// The length of one measurement of Redis. Builds get three times as much.
    pub time: Duration,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Load {
    Build,
    OneClient { apart_ms: u64 },
    ManyClients,
}

/// The time for a build or a request: the median with one client, else the mean.
#[derive(Debug, Serialize)]
pub struct Figures {
    load: Load,
    before_ms: f64,
    protected_ms: f64,
    after_ms: f64,
    checkpoints_per_second: f64,
    pause_ms: f64,
    checkpoint_kib: f64,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let times = [self.before_ms, self.protected_ms, self.after_ms];
        let alone = self.before_ms.min(self.after_ms);
        let (ratio, added) = (self.protected_ms / alone, self.protected_ms - alone);
        let (result, [before, protected, after], unit) = match self.load {
            Load::Build => {
                (format!("build: {ratio:.2} times as long"), times.map(|ms| ms / 1e3), "s")
            }
            Load::OneClient { apart_ms } => (
                format!("Redis, one client, {apart_ms} ms apart: {added:.1} ms added"),
                times,
                "ms",
            ),
            Load::ManyClients => (
                format!("Redis, {CLIENTS} clients: {ratio:.1} times slower"),
                times.map(f64::recip),
                "requests/ms",
            ),
        };
        write!(
            f,
            "{result} ({protected:.2} {unit}; unprotected {before:.2} and {after:.2}); \
             {:.1} checkpoints/s of {:.0} KiB, mean pause {:.1} ms",
            self.checkpoints_per_second, self.checkpoint_kib, self.pause_ms
        )
    }
}

pub fn run(part: Part, options: &Options) -> Result<Vec<Figures>> {
    let (lab, has_libvirt) = (Lab::up(&Topology::of(1))?, options.has_libvirt);
    let mut daemons = Vec::new();
    for host in lab.hosts().iter().filter(|_| has_libvirt) {
        // As on real hosts. libvirt saves a domain's status there at each pause.
        mounts::tmpfs(&lab.folder().join(host.name()).join("libvirt/run"))?;
        let daemon = Libvirt::start(&lab, host)?;
        daemon.disks()?;
        daemons.push(daemon);
    }
    let settings =
        Settings { libvirt: has_libvirt, local_disks: !has_libvirt, ..Settings::default() };
    let site = Site::up(&lab, settings)?;
    let disks = if has_libvirt { DISKS.into() } else { site.local_disks()? };
    let guest = Lean { lab: &lab, memory_mib: 512, system: Level::Release.folder(), disks };
    guest.build_network(has_libvirt)?;
    let source = shell(r#"gcc -E "$0""#, &[Path::new(SOURCE)])?;
    let folder = daemons.first().map_or_else(|| site.disks_of("a-1"), Libvirt::disks)?;
    guest.make_disk(&folder, &[("source.i", &source)])?;
    match daemons.first() {
        Some(daemon) => daemon.start_xml(NAME, &guest.xml())?,
        None => site.start_spec(lab.host("a", 1), NAME, &guest.spec())?,
    }
    site.wait_listed(&[NAME])?;
    let bench = Bench { site, guest, options };
    let figures = bench.run(part).inspect_err(|_| bench.site.show_logs())?;
    lab.fallbacks().iter().for_each(|line| eprintln!("{line}"));
    drop((bench, daemons));
    lab.down().map(|()| figures)
}

struct Bench<'a> {
    site: Site<'a>,
    guest: Lean<'a>,
    options: &'a Options,
}

impl Bench<'_> {
    fn run(&self, part: Part) -> Result<Vec<Figures>> {
        if part == Part::Build {
            return self.compare(&[Load::Build], Some(BUILD_BUDGET_PERCENT));
        }
        self.guest.run("redis-server --protected-mode no --save '' --daemonize yes")?;
        let [close, apart] = [0, 50].map(|apart_ms| Load::OneClient { apart_ms });
        self.compare(&[Load::ManyClients, close, apart], self.options.budget_percent)
    }

    fn compare(&self, loads: &[Load], budget_percent: Option<u32>) -> Result<Vec<Figures>> {
        let time = self.options.time;
        // The emulator translates the code first.
        let warm_up = || self.measure(loads[0], time / 3);
        self.guest.run("true")?;
        warm_up()?;
        let before: Result<Vec<_>> = loads.iter().map(|load| self.measure(*load, time)).collect();
        let budget = budget_percent.map(|percent| format!("--budget={percent}"));
        let mut protect = vec!["protect", NAME, "--mode=full"];
        protect.extend(budget.as_deref());
        self.site.cli_json(&protect)?;
        warm_up()?;
        let protected = |(load, before_ms): (&Load, f64)| self.protected(*load, before_ms);
        let mut all = loads.iter().zip(before?).map(protected).collect::<Result<Vec<_>>>()?;
        self.site.cli_json(&["unprotect", NAME])?;
        wait_until("the backup is gone", || Ok(qemus(self.site.lab())?.len() == 1))?;
        for one in &mut all {
            one.after_ms = self.measure(one.load, time)?;
        }
        Ok(all)
    }

    fn protected(&self, load: Load, before_ms: f64) -> Result<Figures> {
        let (first, began) = (self.counters()?, Instant::now());
        let protected_ms = self.measure(load, self.options.time)?;
        let (seconds, last) = (began.elapsed().as_secs_f64(), self.counters()?);
        let [checkpoints, paused_us, bytes] = [0, 1, 2].map(|at| last[at] - first[at]);
        ensure!(checkpoints > 0.0, "the protection was interrupted");
        Ok(Figures {
            load,
            before_ms,
            protected_ms,
            after_ms: f64::NAN,
            checkpoints_per_second: checkpoints / seconds,
            pause_ms: paused_us / checkpoints / 1e3,
            checkpoint_kib: bytes / checkpoints / 1024.0,
        })
    }

    /// Waits for the agent's next report. The counters include about one idle checkpoint more.
    fn counters(&self) -> Result<[f64; 3]> {
        thread::sleep(Duration::from_millis(1100));
        let vm = &self.site.cli_json(&["protection", "list"])?["protections"][0];
        ensure!(vm["state"] == "protected" && vm["host"] == "a-1", "{vm:#}");
        let counter = |key: &'static str| vm[key].as_f64().context(key);
        Ok([counter("checkpoints")?, counter("paused_us")?, counter("logical_bytes")?])
    }

    fn measure(&self, load: Load, time: Duration) -> Result<f64> {
        let each = match load {
            Load::Build => self.builds(time * 3)?,
            Load::OneClient { apart_ms } => {
                let apart = Duration::from_millis(apart_ms);
                let mut waits = set_keys(&self.guest.connect(REDIS_PORT)?, 0, apart, time)?;
                waits.sort();
                waits[waits.len() / 2]
            }
            Load::ManyClients => self.many_clients(time)?,
        };
        Ok(each.as_secs_f64() * 1e3)
    }

    /// Each answer to a ping asks for a checkpoint.
    fn builds(&self, time: Duration) -> Result<Duration> {
        let open = || socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::ICMP));
        let icmp = UdpSocket::from(netns::inside(&self.guest.outside(), open)??);
        let (stop, stopped) = mpsc::channel::<()>();
        let pings = thread::spawn(move || {
            while stopped.recv_timeout(PING_EVERY) == Err(RecvTimeoutError::Timeout) {
                icmp.send_to(&ECHO_REQUEST, (ADDRESS, 0))?;
            }
            anyhow::Ok(())
        });
        let (began, mut builds) = (Instant::now(), 0);
        while began.elapsed() < time {
            self.guest.run("gcc -O2 -c source.i")?;
            builds += 1;
        }
        drop(stop);
        pings.join().unwrap_or_else(|panic| panic::resume_unwind(panic))?;
        Ok(began.elapsed() / builds)
    }

    fn many_clients(&self, time: Duration) -> Result<Duration> {
        let streams = side_by_side(|_| self.guest.connect(REDIS_PORT))?;
        let began = Instant::now();
        let waits = side_by_side(|at| set_keys(&streams[at], at, Duration::ZERO, time))?;
        Ok(began.elapsed() / waits.concat().len() as u32)
    }
}

fn side_by_side<T: Send>(client: impl Fn(usize) -> Result<T> + Sync) -> Result<Vec<T>> {
    let client = &client;
    thread::scope(|scope| {
        let all: Vec<_> = (0..CLIENTS).map(|at| scope.spawn(move || client(at))).collect();
        all.into_iter()
            .map(|one| one.join().unwrap_or_else(|it| panic::resume_unwind(it)))
            .collect()
    })
}

/// Writes values of 100 bytes, one after the other; the wait for each answer.
fn set_keys(
    mut stream: &TcpStream,
    client: usize,
    apart: Duration,
    time: Duration,
) -> Result<Vec<Duration>> {
    let (began, mut waits) = (Instant::now(), Vec::new());
    while began.elapsed() < time {
        let key = (waits.len() * CLIENTS + client) % KEYS;
        let value = blake3::hash(&began.elapsed().as_nanos().to_le_bytes());
        let request = format!("SET {key} {value}{key:036}\r\n");
        let (sent, mut answer) = (Instant::now(), [0; 5]);
        stream.write_all(request.as_bytes())?;
        stream.read_exact(&mut answer)?;
        waits.push(sent.elapsed());
        ensure!(&answer == b"+OK\r\n", "Redis answers {}", answer.escape_ascii());
        thread::sleep(apart);
    }
    Ok(waits)
}

//! Evacuations of [real guests](crate::real): beside `virsh migrate`, and beside their forecasts.

mod bound;
pub mod busy;
mod figures;
mod prepared;
mod runs;
mod summary;
mod table;
mod touched;

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use memmap2::MmapMut;
use rackferry_test_support::Wait;
use serde_json::Value;

pub use figures::{Figures, Method};
pub use prepared::Preparation;
pub use runs::{Extras, Run, run_all};
pub use summary::Summary;
pub use table::{comparison, forecasts, tenants};

use super::baseline::at_a_time;
use super::evacuate::{MOVES, Sampler, Spread};
use super::limit;
use crate::image::text;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::throttle::Quota;
use crate::libvirt::san::Ceph;
use crate::real::data::Random;
use crate::real::{Clients, Disks, Downtimes, GUESTS, Guest, Hosts, Load, Pace, Virsh};
use crate::{Host, Lab, Topology};

/// In each rack.
const HOSTS: u8 = 2;
/// Restored guests are slow until QEMU has translated their code again.
const SETTLE: Duration = Duration::from_secs(5);
const FORGOTTEN_WAIT: Duration = Duration::from_secs(60);
const PUBLIC_WAIT: Duration = Duration::from_secs(600);
/// Stands for a core link without a limit. Only the inventory gets this rate.
pub const UNLIMITED: Rate = Rate::gbit(100);

/// What leaves rack `a`, and how.
#[derive(Clone, Debug)]
pub struct Case {
    pub guests: Vec<Guest>,
    pub load: Load,
    pub core: Rate,
}

impl Case {
    /// One to four guests, with any load and link.
    pub fn random(seed: u64) -> Self {
        let mut random = Random(seed);
        let mut guests = GUESTS.to_vec();
        guests.sort_by_cached_key(|_| random.below(u64::MAX));
        guests.truncate(1 + random.below(4) as usize);
        let load = [Load::Idle, Load::Loaded][random.below(2) as usize];
        let core = Rate::mbit([200, 400, 1000, 10_000][random.below(4) as usize]);
        Self { guests, load, core }
    }

    /// The rate of the core link, as `--core` takes it.
    pub fn link(&self) -> String {
        if self.core == UNLIMITED { "none".into() } else { self.core.to_string() }
    }

    fn names(&self) -> Vec<&'static str> {
        self.guests.iter().map(|guest| guest.name).collect()
    }

    fn places<'a>(&self, lab: &'a Lab) -> Vec<(Guest, &'a Host)> {
        let hosts = (1..=HOSTS).cycle().map(|number| lab.host("a", number));
        self.guests.iter().copied().zip(hosts).collect()
    }
}

/// Moves the guests of so many tenants, whose base images are public.
pub fn of_tenants(case: &Case, disks: Disks, tenants: usize) -> Result<Figures> {
    let lab = Lab::up(&Topology::of(HOSTS))?.without_heartbeats()?;
    let hosts = Hosts::start(&lab, disks)?;
    let site = hosts.public_site(&case.guests)?;
    let vms: Vec<_> = case.names().into_iter().zip((0..tenants).cycle()).collect();
    limit::import_dedup_domains(&site, case.core, &vms)?;
    for host in lab.hosts() {
        let (agent, line) = (format!("agent-{}", host.name()), "public images are read");
        Wait::within(PUBLIC_WAIT).try_until(line, || Ok(lab.printed(&agent).contains(line)))?;
    }
    Running::start(&hosts, case)?.plan_and_apply(&site, Method::Bytes)
}

/// By the memory and the disks that the guests have once they have moved.
fn bound(hosts: &Hosts<'_>, guests: &[Guest]) -> Result<u64> {
    let scratch = hosts.lab().folder().join("dump");
    let mut bound = bound::Bound::default();
    for image in hosts.indexed(guests) {
        if image.ends_with("system.raw") {
            bound.add(&image)?
        } else {
            bound.add_qcow2(&image, &scratch)?
        };
    }
    let mut bytes = 0;
    for libvirt in hosts.libvirts().all() {
        for guest in guests.iter().filter(|guest| libvirt.state_of(guest.name).is_some()) {
            for image in hosts.copied(&libvirt.host, guest)? {
                bytes += bound.add_qcow2(&image, &scratch)?;
            }
            hosts.dump(&libvirt.host, guest, &scratch)?;
            bytes += bound.add(&scratch)?;
        }
    }
    Ok(bytes)
}

/// Plans and evacuates one case after the other at a new site, which learns meanwhile. At
/// `half_speed`, each agent gets only half of its host's part of this machine's cores.
pub fn series(
    cases: &[Case],
    half_speed: bool,
    progress: impl Fn(&Figures),
) -> Result<Vec<Figures>> {
    let lab = Lab::up(&Topology::of(HOSTS))?.without_heartbeats()?;
    let hosts = Hosts::start(&lab, Disks::Shared)?;
    // They are dropped after the site.
    let mut quotas = Vec::new();
    let mut site = hosts.site(&[])?;
    if half_speed {
        let cores = thread::available_parallelism()?.get() as f64 / lab.hosts().len() as f64;
        for host in lab.hosts() {
            quotas.push(Quota::around(cores / 2.0, || site.restart_agent(&host.name()))?);
        }
        site.wait_connected(lab.hosts().len())?;
    }
    let one = |case: &Case| {
        let figures = Running::start(&hosts, case)?.evacuate(&site, Method::Rackferry)?;
        progress(&figures);
        case.guests.iter().try_for_each(|guest| hosts.remove(guest))?;
        wait_forgotten(&site, 0)?;
        Ok(figures)
    };
    cases.iter().map(one).collect()
}

/// Waits until the site lists only so many domains.
fn wait_forgotten(site: &Site<'_>, left: usize) -> Result<()> {
    let are_gone = || Ok(!site.cli_json(&["vm", "list"])?["vms"][left].is_object());
    Wait::within(FORGOTTEN_WAIT).every_ms(200).try_until("removed domains are forgotten", are_gone)
}

/// Guests that serve their clients in rack `a`.
struct Running<'a> {
    hosts: &'a Hosts<'a>,
    case: &'a Case,
    clients: Clients<'a>,
    downtimes: Downtimes<'a>,
    /// See [`Self::touch_memory`].
    touched: Option<MmapMut>,
}

impl<'a> Running<'a> {
    fn start(hosts: &'a Hosts<'a>, case: &'a Case) -> Result<Self> {
        Self::paced(hosts, case, None)
    }

    fn paced(hosts: &'a Hosts<'a>, case: &'a Case, pace: Option<&Pace>) -> Result<Self> {
        let lab = hosts.lab();
        match case.core {
            UNLIMITED => lab.core().unshape()?,
            rate => lab.core().shape(rate)?,
        }
        let downtimes = Downtimes::listen(hosts)?;
        let restore = |(guest, host)| hosts.restore(host, &guest);
        at_a_time(case.places(lab), HOSTS.into(), restore).into_iter().collect::<Result<()>>()?;
        let clients = Clients::paced(lab, &case.guests, case.load, pace)?;
        thread::sleep(SETTLE);
        Ok(Self { hosts, case, clients, downtimes, touched: None })
    }

    /// Runs `rackferry assess` on each host, and combines the files.
    fn assess(&self) -> Result<Value> {
        let lab = self.hosts.lab();
        let rackferry = || Settings::default().program("rackferry");
        let sample = |host: &Host| {
            let file = lab.folder().join(format!("{}.json", host.name()));
            let output = self.hosts.run(host, rackferry().args(["assess", "--out"]).arg(&file))?;
            ensure!(output.status.success(), "rackferry assess: {output:?}");
            Ok(file)
        };
        let files = at_a_time(lab.rack("a").collect(), HOSTS.into(), sample);
        let mut combine = rackferry();
        combine.args(["assess", "--output=json", &format!("--link={}", self.case.core)]);
        let output = combine.args(files.into_iter().collect::<Result<Vec<_>>>()?).output()?;
        ensure!(output.status.success(), "rackferry assess: {output:?}");
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    fn import(&self, site: &Site<'_>) -> Result<()> {
        let inventory = limit::inventory(site.lab(), self.case.core);
        let storage = if self.hosts.disks() == Disks::Ceph { Ceph::STORAGE } else { "" };
        site.import_inventory(
            &inventory.replace("hosts:", &format!("storage: [{storage}], hosts:")),
        )
    }

    fn evacuate(self, site: &Site<'_>, method: Method) -> Result<Figures> {
        self.import(site)?;
        self.plan_and_apply(site, method)
    }

    /// The guests run for `age` between the preparation and the window, which alone is timed.
    fn evacuate_prepared(mut self, site: &Site<'_>, age: Duration) -> Result<Figures> {
        self.import(site)?;
        let preparation = Some(self.prepare(site, age)?);
        Ok(Figures { preparation, ..self.plan_and_apply(site, Method::Prepared)? })
    }

    /// The guests run in rack `b` for `away` before their return, which alone is timed.
    fn evacuate_and_restore(self, site: &Site<'_>, away: Duration) -> Result<Figures> {
        self.import(site)?;
        site.wait_listed(&self.case.names())?;
        let count = self.case.guests.len();
        let left = site.cli_outcome(&["evacuate", "a", "--to", "b", "--yes"])?;
        ensure!(left["totals"]["done"] == count, "{left:#}");
        thread::sleep(away);
        let restore = || {
            let outcome = site.cli_outcome(&["restore", "a", "--yes"])?;
            fs::write(site.lab().log_path("restore"), format!("{outcome:#}"))?;
            ensure!(outcome["totals"]["done"] == count, "{outcome:#}");
            Ok(())
        };
        self.measure_at(site, Method::Back, restore)
    }

    fn plan_and_apply(self, site: &Site<'_>, method: Method) -> Result<Figures> {
        site.wait_listed(&self.case.names())?;
        let file = text(&site.lab().folder().join("plan.json"));
        let prefer = if method == Method::Bytes { "--prefer=bytes" } else { "--prefer=time" };
        // Other QEMUs on this machine make the exit codes 4.
        let mut plan =
            site.cli_outcome(&["plan", "a", "--to", "b", "--no-cordon", prefer, "--out", &file])?;
        fs::write(site.lab().log_path("plan"), format!("{plan:#}"))?;
        ensure!(fs::exists(&file)?, "no plan: {plan}");
        let count = self.case.guests.len();
        let mut totals = Value::Null;
        let apply = || {
            let outcome = site.cli_outcome(&["apply", &file])?;
            fs::write(site.lab().log_path("apply"), format!("{outcome:#}"))?;
            ensure!(outcome["totals"]["done"] == count, "{outcome:#}");
            totals = outcome["totals"].clone();
            Ok(())
        };
        let figures = self.measure_at(site, method, apply)?;
        fs::remove_file(&file)?;
        let total = |pointer: &str| totals.pointer(pointer).and_then(Value::as_u64).unwrap_or(0);
        let read = total("/logical_bytes") + total("/saving/disk_stock_bytes");
        Ok(Figures {
            forecast: plan["forecast"].take(),
            storage_bytes: totals["saving"]["storage_bytes"].as_u64(),
            filled_bytes: Some(read.saturating_sub(total("/zero_bytes"))),
            ..figures
        })
    }

    fn virsh(self, method: Method, how: Virsh) -> Result<Figures> {
        let hosts = self.hosts;
        let places = self.case.places(hosts.lab());
        if let Some(level) = method.zstd_level() {
            places.iter().try_for_each(|(guest, host)| hosts.set_zstd_level(host, guest, level))?;
        }
        let migrate = |(guest, from): (Guest, &Host)| {
            hosts.migrate(&guest, from, hosts.lab().host("b", from.number), how)
        };
        self.measure(method, || at_a_time(places, MOVES as usize, migrate).into_iter().collect())
    }

    /// Measures a run of Rackferry, which must take no fallback.
    fn measure_at(
        self,
        site: &Site<'_>,
        method: Method,
        evacuate: impl FnOnce() -> Result<()>,
    ) -> Result<Figures> {
        let figures = self.measure(method, evacuate).inspect_err(|_| site.show_logs())?;
        let fallbacks = site.lab().fallbacks();
        ensure!(fallbacks.is_empty(), "{figures}, but with fallbacks: {fallbacks:#?}");
        Ok(figures)
    }

    fn measure(mut self, method: Method, evacuate: impl FnOnce() -> Result<()>) -> Result<Figures> {
        self.touch_memory()?;
        self.touched = None;
        let lab = self.hosts.lab();
        let sampler = Sampler::start(lab.prefix())?;
        let before = lab.core().bytes()?;
        let from_ceph = self.hosts.received_from_ceph()?;
        self.clients.begin();
        let start = Instant::now();
        evacuate()?;
        let seconds = start.elapsed().as_secs_f64();
        let core_bytes = (lab.core().bytes()? - before).total();
        let cpu = sampler.finish()?;
        let ceph_bytes =
            self.hosts.received_from_ceph()?.zip(from_ceph).map(|(now, then)| now - then);
        let answers = self.clients.finish()?;
        let has_failed = |it: &&Guest| answers.errors.iter().any(|why| why.contains(it.name));
        self.case.guests.iter().filter(has_failed).for_each(|guest| self.hosts.show(guest));
        let guests = self.case.names();
        self.hosts.libvirts().assert_once(&guests)?;
        let downtime =
            |vm: &&str| self.downtimes.last_ms(vm).with_context(|| format!("{vm} has not moved"));
        let switchover = guests.iter().filter_map(|vm| self.downtimes.last_stop(vm)).min();
        let during = answers.waits_ms.iter().filter(|(_, end)| Some(*end) < switchover);
        let copy_waits_ms: Vec<f64> = during.map(|(wait, _)| *wait).collect();
        Ok(Figures {
            copy_wait_p99_ms: Spread::of(copy_waits_ms.iter().copied()).p99,
            copy_waits_ms,
            setup_seconds: 0.0,
            storage_bytes: None,
            ceph_bytes,
            filled_bytes: None,
            preparation: None,
            method,
            load: self.case.load,
            disks: self.hosts.disks(),
            core: self.case.link(),
            downtimes_ms: guests.iter().map(downtime).collect::<Result<_>>()?,
            guests,
            core_bytes,
            seconds,
            answers,
            cpu,
            bound_bytes: None,
            assessment: Value::Null,
            forecast: Value::Null,
        })
    }
}

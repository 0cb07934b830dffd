//! One real guest under a load that its link can hardly carry, beside stock QEMU's remedies.
//! docs/internals/measurements.md describes the method.

mod figures;
mod limit;
mod passes;
mod waits;

use std::fs;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use serde_json::json;

pub use figures::{Figures, Method, comparison};

use super::{Case, Running, wait_forgotten};
use crate::bench::evacuate::bytes;
use crate::bench::scans;
use crate::lab::netns;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::real::{Disks, Guest, Hosts, Load, Pace};
use crate::{Host, Lab, Topology, libvirt};
use limit::Limit;
use passes::{Look, Progress};

/// Rates are measured over this time, and lowered after so long without progress.
const STEP: Duration = Duration::from_secs(3);
/// What each step keeps of the highest rate achieved in the last one.
const LOWER: f64 = 0.7;
/// Transactions per second at which the search ends.
const LOWEST: f64 = 2.0;
/// Migrations in one round at most.
const ATTEMPTS: usize = 3;
/// Stock QEMU's send buffers grow on the fast link, and would add seconds to its downtime on the
/// slow one. Agents limit theirs themselves.
const UNSENT: (&str, &str) = ("/proc/sys/net/ipv4/tcp_notsent_lowat", "65536");

#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The guest, which decides the load: pg-1 (pgbench), redis-1, web-1, build-1.
    #[arg(long, default_value = "pg-1")]
    pub guest: Guest,
    /// Other guests, which run on another host of the target rack.
    #[arg(long, value_delimiter = ',')]
    pub beside: Vec<Guest>,
    /// Rate of the core link after the first pass.
    #[arg(long, default_value = "20mbit")]
    core: Rate,
    /// Transactions per second that are offered at first.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Methods to run; stock QEMU's come first.
    #[arg(long, value_delimiter = ',', default_value = "multifd,xbzrle,rackferry")]
    only: Vec<Method>,
    /// Migrations by each method.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Cancel a precopy so long after its first pass.
    #[arg(long, value_name = "SECONDS", default_value_t = 90)]
    give_up: u64,
    /// What stock QEMU's last pages may take at first, compressed. Its device state and its queues
    /// need the rest of the 300 ms.
    #[arg(long, value_name = "MS", default_value_t = 60)]
    stock_limit: u32,
    /// Print passes, and the daemons' logs.
    #[arg(long)]
    verbose: bool,
}

/// Restores the guest anew for each migration.
pub fn run(options: &Options) -> Result<Vec<Figures>> {
    ensure!(!options.beside.contains(&options.guest), "--beside must name other guests");
    let lab = Lab::up(&Topology::of(if options.beside.is_empty() { 1 } else { 2 }))?;
    if options.only.iter().any(|method| method.is_postcopy() && method.stock().is_some()) {
        libvirt::allow_postcopy(&lab, lab.host("b", 1))?;
    }
    netns::inside(&lab.host("a", 1).namespace, || fs::write(UNSENT.0, UNSENT.1))??;
    let hosts = Hosts::start(&lab, Disks::Shared)?.with_monitors();
    options.beside.iter().try_for_each(|guest| hosts.restore(lab.host("b", 2), guest))?;
    let mut methods = options.only.repeat(options.rounds);
    methods.sort_by_key(|method| method.stock().is_none());
    let (mut site, mut all) = (None, Vec::<Figures>::new());
    for method in methods {
        if site.is_none() && method.stock().is_none() {
            site = Some(start_site(&lab, options)?);
        }
        // A later round searches near the result of the last one.
        let last = all.iter().rfind(|it| it.method == method);
        let full = f64::from(options.rate);
        let near = last.filter(|it| it.lowered).map(|it| it.rate.max(LOWEST) / (LOWER * LOWER));
        let first_rate = near.unwrap_or(full).min(full);
        let pages_ms = method.stock().and(Some(options.stock_limit));
        let pages_ms = last.map_or(pages_ms, Figures::next_pages_ms);
        let (hosts, pace) = (&hosts, Pace::per_second(first_rate));
        let figures =
            Trial { options, hosts, site: site.as_ref(), method, pace, first_rate, pages_ms }
                .search();
        site.iter().filter(|_| options.verbose || figures.is_err()).for_each(Site::show_logs);
        all.push(figures?);
    }
    lab.fallbacks().iter().for_each(|line| eprintln!("bench: {line}"));
    Ok(all)
}

fn start_site<'a>(lab: &'a Lab, Options { beside, verbose, .. }: &Options) -> Result<Site<'a>> {
    let scan = ["", if beside.is_empty() { "" } else { "cpu_percent = 100" }];
    let log = if *verbose {
        "info,rackferry_migrator::source::valve=trace,rackferry_migrator::postcopy=debug"
    } else {
        "info"
    }
    .into();
    let site = Site::up(lab, Settings { scan, log, ..Settings::with_libvirt() })?;
    let names: Vec<_> = beside.iter().map(|guest| guest.name).collect();
    site.wait_listed(&names)?;
    scans::wait(&site, &names)?;
    Ok(site)
}

struct Trial<'a> {
    options: &'a Options,
    hosts: &'a Hosts<'a>,
    /// For Rackferry's methods.
    site: Option<&'a Site<'a>>,
    method: Method,
    pace: Pace,
    first_rate: f64,
    /// For stock methods; see [`Limit`].
    pages_ms: Option<u32>,
}

impl Trial<'_> {
    /// Repeats a migration that does not count: stock QEMU's with a lower limit, and Rackferry's
    /// with a lower load.
    fn search(mut self) -> Result<Figures> {
        for _ in 1..ATTEMPTS {
            let figures = self.attempt()?;
            let is_late = figures.seconds >= self.options.give_up as f64;
            if figures.counts() || is_late || !self.method.spares_guest() {
                return Ok(figures);
            }
            self.pages_ms = figures.next_pages_ms();
            if self.pages_ms.is_none() {
                self.pace.offer(LOWEST.max(figures.rate * LOWER));
            }
        }
        self.attempt()
    }

    fn attempt(&self) -> Result<Figures> {
        let figures = self.measure()?;
        eprintln!("bench: {figures}");
        self.hosts.remove(&self.options.guest)?;
        self.site.iter().try_for_each(|site| wait_forgotten(site, self.options.beside.len()))?;
        Ok(figures)
    }

    fn measure(&self) -> Result<Figures> {
        let (lab, guest) = (self.hosts.lab(), self.options.guest);
        let case = Case { guests: vec![guest], load: Load::Loaded, core: Rate::gbit(4) };
        let running = Running::paced(self.hosts, &case, Some(&self.pace))?;
        let (_, mut qmp) = lab.monitor(self.host("a"), guest.name)?;
        if let Some(site) = self.site {
            site.wait_listed(&[guest.name])?;
        } else {
            let limit = json!({ "downtime-limit": self.pages_ms });
            qmp.execute("migrate-set-parameters", limit)?;
        }
        if self.method == Method::PacedPostcopy {
            let limit = json!({ "max-postcopy-bandwidth": self.options.core.bytes_in_ms(500) });
            qmp.execute("migrate-set-parameters", limit)?;
        }
        running.clients.begin();
        let (left_bytes, start, before, waited, has_moved) = thread::scope(|scope| -> Result<_> {
            let migration = scope.spawn(|| self.migrate());
            let is_over = || migration.is_finished();
            let mut looks = passes::looks(qmp, self.pages_ms.map(Limit::new), is_over)
                .enumerate()
                .inspect(|it| self.show(it))
                .map(|it| it.1);
            let left_bytes = passes::first(&mut looks, &lab.core(), self.options.core)?;
            let (start, before) = (Instant::now(), lab.core().bytes()?);
            let waited = if self.method.is_postcopy() && !is_over() {
                drop(looks);
                Some(self.postcopy(is_over)?)
            } else {
                self.precopy(looks).map(|()| None)?
            };
            let has_moved = migration.join().unwrap_or_else(|it| std::panic::resume_unwind(it))?;
            Ok((left_bytes, start, before, waited, has_moved))
        })?;
        let (seconds, end) = (start.elapsed().as_secs_f64(), SystemTime::now());
        let core_bytes = (lab.core().bytes()? - before).total();
        let answers = running.clients.finish()?;
        ensure!(answers.errors.is_empty(), "clients have seen errors: {:#?}", answers.errors);
        let stop = running.downtimes.last_stop(guest.name).filter(|_| has_moved);
        Ok(Figures {
            method: self.method,
            rate: self.pace.achieved(STEP, stop.unwrap_or(end)),
            lowered: self.pace.offered() < self.first_rate,
            pages_ms: self.pages_ms,
            left_bytes,
            seconds,
            core_bytes,
            downtime_ms: stop.and(running.downtimes.last_ms(guest.name)),
            page_wait_ms: waited.map(|waited| waited.as_secs_f64() * 1e3),
            longest_client_wait_ms: answers.longest_waits_ms[0],
        })
    }

    fn show(&self, (number, look): &(usize, Look)) {
        if self.options.verbose && number.is_multiple_of(25) {
            let rate = self.pace.achieved(Duration::from_secs(1), SystemTime::now());
            eprintln!(
                "bench: pass {}, {} left, {} pages sent, {rate:.0}/s",
                look.pass,
                bytes(look.remaining_bytes),
                look.sent_pages
            );
        }
    }

    fn host(&self, rack: &str) -> &Host {
        self.hosts.lab().host(rack, 1)
    }

    /// False if it did not converge.
    fn migrate(&self) -> Result<bool> {
        let guest = &self.options.guest;
        if let Some(how) = self.method.stock() {
            return match self.hosts.migrate(guest, self.host("a"), self.host("b"), how) {
                Err(error) if error.to_string().contains("canceled by client") => Ok(false),
                result => result.map(|()| true),
            };
        }
        let how = if self.method.is_postcopy() { "--post-copy" } else { "--disruption=none" };
        let site = self.site.context("there is no site")?;
        let end = site.cli_outcome(&["migrate", guest.name, "--to=b-1", how])?;
        let has_given_up = end["reason"].to_string().contains("does not converge");
        ensure!(end["phase"] == "done" || end["end"] == "cancelled" || has_given_up, "{end:#}");
        ensure!(
            end["post_copy_pages"].is_u64() == self.method.is_postcopy(),
            "precopy has sufficed: choose a slower --core"
        );
        if self.options.verbose {
            eprintln!("bench: {end}");
        }
        Ok(end["phase"] == "done")
    }

    /// Lowers the load until the guest moves, unless the method slows the guest itself.
    fn precopy(&self, looks: impl Iterator<Item = Look>) -> Result<()> {
        let start = Instant::now();
        let mut peak = 0.0;
        let mut progress = Progress::since(start);
        for look in looks {
            peak = self.pace.achieved(STEP, SystemTime::now()).max(peak);
            let has_stalled =
                self.method.spares_guest() && progress.has_stalled(look, Instant::now(), STEP);
            let is_hopeless = has_stalled && self.pace.offered() <= LOWEST;
            if is_hopeless || start.elapsed().as_secs() >= self.options.give_up {
                return self.order("cancel", "domjobabort");
            }
            if has_stalled {
                self.pace.offer(LOWEST.max(std::mem::take(&mut peak) * LOWER));
            }
        }
        Ok(())
    }

    /// Switches to post-copy. Returns how long the guest has waited for pages.
    fn postcopy(&self, is_over: impl Fn() -> bool + Send) -> Result<Duration> {
        let pid = self.hosts.libvirts().of(self.host("b"))?.pid_of(self.options.guest.name)?;
        thread::scope(|scope| {
            let waits = scope.spawn(move || waits::sample(pid.as_raw_nonzero().get(), is_over));
            self.order("force-switchover", "migrate-postcopy")?;
            waits.join().unwrap_or_else(|it| std::panic::resume_unwind(it))
        })
    }

    /// Applies the command of one of these programs to the running migration.
    fn order(&self, rackferry: &str, virsh: &str) -> Result<()> {
        let Some(site) = self.site else {
            let source = self.hosts.libvirts().of(self.host("a"))?;
            return source.virsh(&[virsh, self.options.guest.name]).map(drop);
        };
        let list = site.cli_json(&["migration", "list"])?;
        let id = list["migrations"][0]["id"].as_str().with_context(|| list.to_string())?;
        site.cli_json(&[rackferry, id]).map(drop)
    }
}

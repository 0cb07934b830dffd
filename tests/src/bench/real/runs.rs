//! Evacuations one after the other, each from the same state.
//!
//! The lab and its libvirts stay, because they take longest to start. The guests are restored for
//! each run. Each of Rackferry's runs gets a new site, which has learned nothing, and stock QEMU's
//! runs have none beside them.

use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use serde_json::Value;

use super::{Case, Figures, HOSTS, Method, Running, bound, wait_forgotten};
use crate::lab::site::Site;
use crate::real::{Disks, Hosts, SMALL};
use crate::{Lab, Topology};

#[derive(Clone, Debug)]
pub struct Run {
    pub case: Case,
    pub disks: Disks,
    pub method: Method,
}

/// What a run does only on request.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Extras {
    /// Run `rackferry assess` before each run, and compare its bytes with those that were sent.
    #[arg(long)]
    pub assess: bool,
    /// Compute the least bytes that Rackferry could have sent, unless the disks are just shared,
    /// or at Ceph.
    #[arg(long)]
    pub bound: bool,
    /// How long the guests run after `rackferry prepare`, or before their way back.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub age: u64,
    /// Keep the daemons' logs, the plan and the outcome of each run in a folder below this one.
    #[arg(long, value_name = "FOLDER")]
    pub logs: Option<PathBuf>,
    /// What the daemons log in addition, such as rackferry_migrator=debug.
    #[arg(long, value_name = "FILTER", requires = "logs")]
    pub log: Option<String>,
}

/// Returns the figures of the runs that have succeeded, and hands each to `ended` at once. A run
/// that fails is reported, and the next one gets a new lab.
pub fn run_all(
    runs: &[Run],
    extras: &Extras,
    ended: impl Fn(&Figures) -> Result<()>,
) -> Result<Vec<Figures>> {
    let mut all = Vec::new();
    let mut left = runs.iter().peekable();
    while let Some(disks) = left.peek().map(|run| run.disks) {
        let mut began = Instant::now();
        let lab = Lab::up(&Topology::of(HOSTS))?.without_heartbeats()?;
        let hosts = Hosts::start(&lab, disks)?.with_log(extras.log.as_deref());
        while let Some(run) = left.next_if(|run| run.disks == disks) {
            let (name, measured) = (run.name(), run.measure(&hosts, extras));
            let has_failed = measured.is_err();
            match measured {
                Ok(figures) => {
                    let setup_seconds = began.elapsed().as_secs_f64() - figures.seconds;
                    let figures = Figures { setup_seconds, ..figures };
                    ended(&figures)?;
                    all.push(figures);
                }
                Err(error) => eprintln!("bench: {name} has failed: {error:#}"),
            }
            began = Instant::now();
            if let Some(folder) = &extras.logs {
                let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
                lab.copy_logs(&folder.join(format!("{now}-{name}")))?;
            }
            if has_failed {
                break;
            }
        }
    }
    Ok(all)
}

impl Run {
    fn name(&self) -> String {
        let Self { case, disks, method } = self;
        format!("{disks:?}-{:?}-{}-{method:?}", case.load, case.link()).to_lowercase()
    }

    fn measure(&self, hosts: &Hosts<'_>, extras: &Extras) -> Result<Figures> {
        let Self { case, disks, method } = self;
        hosts.clear()?;
        Site::erase(hosts.lab())?;
        let start = || -> Result<_> {
            let running = Running::start(hosts, case)?;
            let assessment = if extras.assess { running.assess()? } else { Value::Null };
            Ok((running, assessment))
        };
        if let Some(how) = method.virsh() {
            let (running, assessment) = start()?;
            return Ok(Figures { assessment, ..running.virsh(*method, how)? });
        }
        let site = match method {
            Method::Back => hosts.site_that_keeps_images(&case.guests)?,
            _ => hosts.site(&case.guests)?,
        };
        // The tests, which move fewer guests, measure no time.
        let hashes_first =
            matches!(disks, Disks::Shared | Disks::Nearby) && case.guests.len() > SMALL;
        if hashes_first {
            hosts.hash_backing_files(&case.guests)?;
        }
        let (running, assessment) = start()?;
        if hashes_first {
            for (guest, host) in case.places(hosts.lab()) {
                hosts.wait_saved(host, guest.name)?;
            }
            site.wait_listed(&case.names())?;
            wait_forgotten(&site, case.guests.len())?;
        }
        let age = Duration::from_secs(extras.age);
        let figures = match method {
            Method::Prepared => running.evacuate_prepared(&site, age)?,
            Method::Back => running.evacuate_and_restore(&site, age)?,
            _ => running.evacuate(&site, *method)?,
        };
        drop(site);
        let has_bound = extras.bound && !matches!(disks, Disks::Shared | Disks::Ceph);
        let bound_bytes = has_bound.then(|| bound(hosts, &case.guests)).transpose()?;
        Ok(Figures { assessment, bound_bytes, ..figures })
    }
}

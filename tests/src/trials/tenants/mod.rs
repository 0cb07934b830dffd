//! What a VM sends must not depend on the content of another dedup domain.
//!
//! Each case sends three VMs from a-1 to b-1, and each of them has a partner: one with other
//! content, one with the same in another dedup domain, and one with the same in its own. The last
//! shows that the case would notice a saving.

mod vm;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::bench::baseline::at_a_time;
use crate::bench::limit;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::trials::carrier::wait_diverting;
use crate::{Lab, Topology};
use vm::{CONTENT_BYTES, Vm};

/// Slow enough for a saving to show in the time.
const LINK: Rate = Rate::mbit(50);
/// The link's counters include acknowledgements and packets that were sent again: they vary by 5 %,
/// also without deduplication. A saving is larger than this.
const NOISE_PERCENT: u64 = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// With `--dedup rack`.
    Rack,
    /// With `--dedup host`.
    Host,
    /// With `--dedup off`.
    Off,
    /// Each page differs from the partner's in one byte.
    Similar,
    /// The content is on a local disk.
    Disk,
    /// To a backup.
    Protected,
    /// By a manager, through carriers.
    Carried,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Place {
    /// On another host of the target rack.
    Rack,
    /// On the target.
    Host,
    /// Sent at the same time; the figures are those of both.
    Along,
    /// Sent just before.
    Ahead,
    /// It has left the target, which keeps its memory and images.
    Departed,
}

/// Whether equal content of one dedup domain must save bytes.
fn saves(mode: Mode, place: Place) -> bool {
    match mode {
        Mode::Rack | Mode::Disk | Mode::Protected => true,
        Mode::Host | Mode::Similar => place == Place::Along,
        Mode::Carried => place != Place::Departed,
        Mode::Off => false,
    }
}

/// Prints a table of all cases, and fails if one of them does.
pub fn run(modes: &[Mode], places: &[Place]) -> Result<()> {
    println!(
        "| mode | partner | other content | same, other dedup domain | same, own dedup domain |"
    );
    println!("|---|---|---|---|---|");
    let mut faults = Vec::new();
    for &mode in modes {
        let lab = Lab::up(&Topology::of(2))?;
        let site = site(&lab, mode)?;
        for (number, &place) in places.iter().enumerate() {
            let case = format!("{mode:?} | {place:?}").to_lowercase();
            let sent = measure(&site, mode, place, 6 * number).inspect_err(|_| site.show_logs());
            let sent = sent.with_context(|| case.clone())?;
            let cells =
                sent.map(|(bytes, took)| format!("{:.2} MB, {took:.2} s", bytes as f64 / 1e6));
            println!("| {case} | {} |", cells.join(" | "));
            let [other, foreign, own] = sent.map(|(bytes, _)| bytes);
            let noise = other * NOISE_PERCENT / 100;
            if other.abs_diff(foreign) > noise {
                faults.push(format!("{case}: another dedup domain's content shows"));
            }
            if saves(mode, place) && own + noise >= other {
                faults.push(format!("{case}: its own dedup domain saves nothing"));
            }
        }
        drop(site);
        lab.down()?;
    }
    ensure!(faults.is_empty(), "{faults:#?}");
    Ok(())
}

fn site(lab: &Lab, mode: Mode) -> Result<Site<'_>> {
    lab.core().shape(LINK)?;
    let usual = match mode {
        Mode::Carried => Settings::with_carriers(),
        Mode::Disk => {
            let lines =
                format!("local_disks = [{:?}]\nleft_mib = 1024\n", lab.folder().join("local"));
            Settings { local_disks: true, agent: [&*lines.leak(); 2], ..Settings::default() }
        }
        // Only pages that were sent before serve as bases.
        Mode::Similar => Settings { outgoing_per_host: 1, ..Settings::default() },
        _ => Settings::default(),
    };
    let scan = ["cpu_percent = 100", "cpu_percent = 100\nleft_mib = 1024"];
    let site = Site::up(lab, Settings { scan, may_have: &["loader"], ..usual })?;
    if mode == Mode::Carried {
        wait_diverting(lab);
    }
    Ok(site)
}

/// Bytes on the link and seconds, for each kind of partner. Numbers from `first` on are unused.
fn measure(site: &Site<'_>, mode: Mode, place: Place, first: usize) -> Result<[(u64, f64); 3]> {
    let lab = site.lab();
    // Each VM is followed by its partner.
    let contents = [0, 1, 2, 2, 4, 4].map(|number| first + number);
    let tenants = [0, 1, 2, 3, 4, 4].map(|number| first + number);
    let names = [0, 1, 2, 3, 4, 5].map(|number| vm::name(mode, first + number));
    let labels: Vec<_> = names.iter().map(String::as_str).zip(tenants).collect();
    limit::import_dedup_domains(site, LINK, &labels)?;
    let (source, target) = (lab.host("a", 1), lab.host("b", 1));
    let partners = match place {
        Place::Rack => lab.host("b", 2),
        Place::Host | Place::Departed => target,
        Place::Along | Place::Ahead => source,
    };
    let start = |at: usize| {
        let content = vm::content(mode, contents[at], at as u8);
        Vm::start(site, mode, &names[at], [source, partners][at % 2], &content)
    };
    let mut vms = (0..names.len()).map(start).collect::<Result<Vec<_>>>()?;
    vms.iter().try_for_each(Vm::wait_offered)?;
    if place == Place::Departed {
        vms.iter_mut().skip(1).step_by(2).try_for_each(|vm| vm.depart(lab.host("a", 2)))?;
    }
    if (mode, place) == (Mode::Rack, Place::Rack) {
        vms.iter().try_for_each(Vm::wait_sketched)?;
        let [foreign, own] = [planned(site, tenants[2])?, planned(site, tenants[4])?];
        let half = CONTENT_BYTES as f64 / 2.0;
        ensure!(own < half && half < foreign, "plans expect {foreign} and {own} bytes");
    }
    let mut sent = [(0, 0.0); 3];
    for (sent, [vm, partner]) in sent.iter_mut().zip(vms.as_chunks_mut::<2>().0) {
        if place == Place::Ahead {
            partner.send(target)?;
        }
        let (before, began) = (lab.core().bytes()?, Instant::now());
        match (place, mode) {
            (Place::Along, Mode::Protected | Mode::Carried) => {
                let both = at_a_time(vec![&mut *vm, &mut *partner], 2, |vm| vm.send(target));
                both.into_iter().collect::<Result<()>>()?;
            }
            (Place::Along, _) => vm.evacuate_with(partner, target)?,
            _ => vm.send(target)?,
        }
        *sent = ((lab.core().bytes()? - before).total(), began.elapsed().as_secs_f64());
        vm.unprotect()?;
        partner.unprotect()?;
    }
    vms.into_iter().try_for_each(Vm::remove)?;
    Ok(sent)
}

/// The bytes that a plan expects of a tenant's VM.
fn planned(site: &Site<'_>, tenant: usize) -> Result<f64> {
    let selector = format!("--selector=dedup_domain=tenant-{tenant}");
    let out = format!("--out={}/plan-{tenant}.json", site.lab().folder().display());
    let plan = site.cli_outcome(&["plan", "a", "--to", "b-1", &selector, &out])?;
    plan["forecast"]["core_bytes"]["expected"].as_f64().with_context(|| plan.to_string())
}

//! Eight servers of one image leave a rack: by Nova alone, and by Nova with Rackferry. Then the same
//! guests leave it as Rackferry's own VMs.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, ensure};

use super::carrier::{LIMIT, downtime_ms, median, wait_diverting};
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::vm::VmDef;
use crate::nova::{self, Cloud};
use crate::{Host, Lab, Topology};

const VMS: usize = 8;

struct Figures {
    seconds: f64,
    megabytes: f64,
    downtime_ms: f64,
}

fn guests(lab: &Lab) -> Vec<(Host, VmDef)> {
    (0..VMS)
        .map(|number| {
            (lab.host("a", 1 + number as u8 % 2).clone(), VmDef::named(&format!("web-{number}")))
        })
        .collect()
}

fn measure(
    lab: &Lab,
    vms: &[&str],
    what: &str,
    evacuate: impl FnOnce() -> Result<()>,
) -> Result<Figures> {
    println!("\n== {what}");
    let (began, before) = (Instant::now(), lab.core().bytes()?);
    evacuate()?;
    let (seconds, megabytes) =
        (began.elapsed().as_secs_f64(), (lab.core().bytes()? - before).total() as f64 / 1e6);
    lab.heartbeats().check(vms, LIMIT)?;
    let all =
        vms.iter().map(|vm| downtime_ms(lab, vm, &VmDef::named(vm))).collect::<Result<Vec<_>>>()?;
    println!(
        "{seconds:.1} s, {megabytes:.0} MB on the core link, downtimes {all:?} ms. All guests have checked their memory."
    );
    Ok(Figures { seconds, megabytes, downtime_ms: median(all) as f64 })
}

fn evacuate(site: &Site, from: &str, to: &str) -> Result<()> {
    ensure!(
        site.cli_shown(&["evacuate", from, "--to", to, "--yes"])?.success(),
        "the evacuation has failed"
    );
    let fallbacks = site.lab().fallbacks();
    ensure!(fallbacks.is_empty(), "{fallbacks:#?}");
    Ok(())
}

pub fn compare(programs: PathBuf, rates: &[Rate]) -> Result<()> {
    let both = by_nova(programs.clone(), rates)?;
    let own = as_own_vms(programs, rates)?;
    println!("\n{:9} {:22} {:>8} {:>9} {:>16}", "link", "", "time", "core link", "median downtime");
    for ((rate, [alone, with]), own) in rates.iter().zip(both).zip(own) {
        for (what, it) in
            [("Nova alone", &alone), ("Nova with Rackferry", &with), ("Rackferry's own VMs", &own)]
        {
            println!(
                "{:9} {what:22} {:6.1} s {:6.0} MB {:13} ms",
                rate.to_string(),
                it.seconds,
                it.megabytes,
                it.downtime_ms
            );
        }
        let (time, downtime, bytes) = (
            with.seconds / alone.seconds,
            with.downtime_ms / alone.downtime_ms,
            with.megabytes / own.megabytes,
        );
        println!(
            "Of Nova alone: {time:.2} x the time, {downtime:.2} x the downtime. Of own VMs: {bytes:.2} x the bytes."
        );
    }
    Ok(())
}

fn by_nova(programs: PathBuf, rates: &[Rate]) -> Result<Vec<[Figures; 2]>> {
    let lab = Lab::up(&Topology::of(2))?;
    println!("\n== Keystone, Placement and Nova start, with two hosts per rack and {VMS} servers");
    let cloud = Cloud::up(&lab, None)?;
    let ids = guests(&lab)
        .iter()
        .map(|(host, def)| cloud.create(host, def))
        .collect::<Result<Vec<_>>>()?;
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    lab.heartbeats().wait_ready(&ids, LIMIT)?;
    let mut site = Site::up(&lab, Settings { programs, ..cloud.settings() })?;
    let are_in = |rack| {
        ids.iter().try_for_each(|id| {
            ensure!(cloud.host_of(id)?.rack == rack, "{id} is not in rack {rack}");
            Ok(())
        })
    };
    let mut figures = Vec::new();
    for rate in rates {
        lab.core().shape(*rate)?;
        site.cli_json(&["uncordon", "b"])?;
        nova::wait("all hosts are enabled", || {
            Ok(!cloud.nova("GET /os-services", &().into())?.to_string().contains("cordoned"))
        })?;
        lab.hosts().iter().try_for_each(|host| site.kill_agent(&host.name()))?;
        // It would count these migrations as fallbacks.
        for host in lab.hosts() {
            super::carrier::nft(host, "delete table inet rackferry")?;
        }
        let alone = measure(
            &lab,
            &ids,
            &format!("Nova alone empties rack a over {rate}, asked for all at once"),
            || {
                ids.iter()
                    .zip([1, 2].repeat(VMS))
                    .try_for_each(|(id, number)| cloud.migrate(id, lab.host("b", number)))?;
                ids.iter().try_for_each(|id| cloud.settle(id))
            },
        )?;
        are_in("b")?;
        lab.hosts().iter().try_for_each(|host| site.start_agent(&host.name()))?;
        wait_diverting(&lab);
        figures.push([
            alone,
            measure(&lab, &ids, "rackferry evacuate b --to a", || evacuate(&site, "b", "a"))?,
        ]);
        are_in("a")?;
    }
    drop((site, cloud));
    lab.down().map(|()| figures)
}

fn as_own_vms(programs: PathBuf, rates: &[Rate]) -> Result<Vec<Figures>> {
    let lab = Lab::up(&Topology::of(2))?;
    let (site, guests) =
        (Site::up(&lab, Settings { programs, ..Settings::default() })?, guests(&lab));
    site.boot(&guests, 2, LIMIT)?;
    let names: Vec<&str> = guests.iter().map(|(_, def)| def.name.as_str()).collect();
    let one = |(rate, (from, to)): (&Rate, (&str, &str))| {
        lab.core().shape(*rate)?;
        measure(
            &lab,
            &names,
            &format!("The same guests as Rackferry's own VMs, over {rate}"),
            || evacuate(&site, from, to),
        )
    };
    let figures = rates.iter().zip([("a", "b"), ("b", "a")].into_iter().cycle()).map(one).collect();
    drop(site);
    lab.down().and(figures)
}

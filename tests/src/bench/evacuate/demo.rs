//! The demo: the smallest benchmark, with output for first-time readers.

use std::fmt::Write;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use comfy_table::{Cell, CellAlignment, Table, presets};

use super::figures::{Figures, Report, Spread};
use super::fleet::{Call, Fleet};
use super::plan::{BUSY_KIB, MOVES, Method, Plan, SWITCHOVERS};
use super::table::bytes;
use crate::image::Qemu;
use crate::lab::Lab;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::Topology;
use crate::lab::vm::Profile;
use crate::libvirt::Libvirts;

fn plan(beside: Method) -> Plan {
    Plan {
        hosts: 2,
        vms_per_host: 2,
        memory_mib: 256,
        core: Rate(250_000_000),
        round_trip: None,
        profile: Profile::Idle,
        busy_kib: BUSY_KIB,
        moves: MOVES,
        switchovers: SWITCHOVERS,
        qemu: Qemu::V10_0,
        methods: vec![Method::Rack, beside],
    }
}

/// Runs it with the daemons of this folder; the text to end with. `domains`: the VMs are domains of
/// libvirt. `say` gets each step.
pub fn run(programs: PathBuf, domains: bool, say: impl Fn(&str)) -> Result<String> {
    let beside = if domains { Method::Virsh } else { Method::Oc };
    let plan = plan(beside);
    say(
        "two racks, a and b, of two hosts each; their core link is oversubscribed: 250 Mbit/s for all hosts",
    );
    let lab = Lab::up(&Topology::of(plan.hosts))?;
    lab.core().shape(plan.core)?;
    if domains {
        say("libvirt on every host");
    }
    let libvirt = domains.then(|| Libvirts::start(&lab)).transpose()?;
    say("a coordinator, and an agent on every host");
    let mut site = Site::up(&lab, Settings { programs, ..plan.settings() })?;
    say(
        "four VMs in rack a: synthetic guests of 256 MiB that cache the same files, which is the best case",
    );
    let fleet = Fleet::new(&lab, &plan).of_domains(libvirt);
    let list =
        || fleet.libvirt().map_or(Ok(()), |libvirt| libvirt.list().map(|all| say(all.trim_end())));
    fleet.boot(&site)?;
    let mut report = Report::new(&plan);
    list()?;
    say("rackferry evacuate a --to b --yes");
    report.methods.push(fleet.rackferry(&site, Method::Rack, Call::Shown)?);
    list()?;
    say("rackferry prepare b --to a: the guests go on while their memory is sent ahead");
    let before = lab.core().bytes()?;
    ensure!(site.cli_shown(&["prepare", "b", "--to", "a"])?.success(), "rack b is not prepared");
    let ahead = (lab.core().bytes()? - before).total();
    say("rackferry evacuate b --to a --yes");
    let prepared = fleet.rackferry(&site, Method::Rack, Call::Shown)?;
    say(&format!("and once more, the same VMs over the same link, with {}", name(beside)));
    fleet.stop_daemons(&mut site)?;
    // They end with these handles.
    let mut vms = Vec::new();
    report.methods.push(if domains {
        fleet.virsh()?
    } else {
        let (moved, stock) = fleet.stock(fleet.take_over()?, beside)?;
        vms.extend(moved);
        stock
    });
    say("the guests check every page of their memory");
    fleet.check()?;
    drop(vms);
    outcome(&report, (&prepared, ahead), beside)
}

fn name(beside: Method) -> &'static str {
    if beside == Method::Virsh { "libvirt's own migration" } else { "stock QEMU" }
}

/// `ahead` is what the preparation has sent.
fn outcome(report: &Report, (prepared, ahead): (&Figures, u64), beside: Method) -> Result<String> {
    let of = |method| report.of(method).context("a method did not run");
    let (ours, stock) = (of(Method::Rack)?, of(beside)?);
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED);
    table.set_header(["", "Rackferry", "Rackferry, prepared", name(beside)]);
    let mut row = |name: &str, figure: &dyn Fn(&Figures) -> String| {
        let cells = [ours, prepared, stock]
            .map(|one| Cell::new(figure(one)).set_alignment(CellAlignment::Right));
        table.add_row(std::iter::once(Cell::new(name)).chain(cells));
    };
    row("crossed the core link", &|one| bytes(one.core_bytes()));
    row("time until all had moved", &|one| format!("{:.1} s", one.seconds));
    row("longest downtime", &|one| longest(one.pauses.blackout));
    row("VMs moved, memory intact", &|one| format!("{}", one.vms.len() - one.failures()));
    let mut text = format!(
        "\nWhat crossed the core link when {} VMs with {} of memory left their rack:\n{table}\n",
        report.vms,
        bytes(report.memory_bytes)
    );
    writeln!(text, "The preparation had sent {} before its evacuation began.", bytes(ahead))?;
    if let Some(saved) = report.saved(ours, beside) {
        write!(
            text,
            "Unprepared, Rackferry sent {:.0} % less: deduplication saved {}, and compression {}.\n\
             It has compressed only as far as that saved time; --prefer bytes sends less.\n\
             These guests cache the same files. Guests with data of their own share less: docs/performance.md.",
            saved * 100.0,
            bytes(ours.transfer.map_or(0, |sent| sent.deduplication)),
            bytes(ours.transfer.map_or(0, |sent| sent.compression))
        )?;
    }
    Ok(text)
}

fn longest(pauses: Spread) -> String {
    format!("{:.0} ms", pauses.max)
}

//! Benchmark of evacuations: the same VMs moved by several methods over the same links.
//!
//! All VMs boot once, through agents, and move to and fro before anything is measured: the first
//! move of an emulated VM after its boot costs its QEMU several times the CPU of any later one (it
//! goes through a translation buffer that grew at boot for every piece of dirty memory), the second
//! is still slower, and whatever came first would pay for that. Rackferry moves them with different
//! dedup modes; then the coordinator and the agents end, their QEMUs live on, and stock QEMU moves
//! the very same VMs, or libvirt does, if they are its domains. Before each method all VMs are
//! paused for a moment and an oracle of the bench's own reads their memory: it says what had to
//! cross the core link at least.

mod chart;
pub mod demo;
mod figures;
mod fleet;
mod measure;
mod oracle;
mod plan;
mod stops;
mod table;

pub use figures::{Figures, Pauses, Report, Spread, Transfer, VmFigures};
pub use fleet::{Call, Fleet};
pub use measure::Cpu;
pub(super) use measure::{Sampler, vcpus};
pub use oracle::Bound;
pub use plan::{BUSY_KIB, MOVES, Method, Plan, SWITCHOVERS};
pub use stops::StopPart;
pub use table::bytes;

use anyhow::Result;

use crate::image::Qemu;
use crate::lab::Lab;
use crate::lab::link::Link;
use crate::lab::site::Site;
use crate::lab::topology::Topology;
use crate::libvirt::Libvirts;

/// Carries a plan out. `progress` is told what happens, `report` gets the figures of the methods so
/// far after each one: a run that fails in the middle has not been in vain.
pub fn run(
    plan: &Plan,
    progress: impl Fn(&str),
    mut report: impl FnMut(&Report) -> Result<()>,
) -> Result<Report> {
    let lab = Lab::up(&Topology::of(plan.hosts))?;
    // Precopy may never warm such guests up over the plan's link.
    let has_postcopy =
        plan.methods.iter().any(|it| matches!(it, Method::Postcopy | Method::PostcopyTls));
    if !has_postcopy {
        lab.core().shape(plan.core)?;
    }
    let libvirt = plan.has_domains().then(|| Libvirts::start(&lab)).transpose()?;
    let mut site = Site::up(&lab, plan.settings())?;
    let fleet = Fleet::new(&lab, plan).of_domains(libvirt);
    progress(&format!("booting {} VMs", plan.vms()));
    fleet.boot(&site)?;
    progress("moving them to and fro, unmeasured");
    fleet.warm_up(&site)?;
    if has_postcopy {
        lab.core().shape(plan.core)?;
    }
    let link = Link::of(&lab, lab.host("a", 1));
    let _delay = plan.round_trip.map(|round_trip| link.delay(round_trip)).transpose()?;
    if has_postcopy && plan.qemu == Qemu::V10_0 {
        let times = fleet.dirty_rate()? * 8.0 / plan.core.0 as f64;
        progress(&format!("a guest rewrites its memory at {times:.1} times the link's rate"));
    }
    let mut figures = Report::new(plan);
    for method in plan.methods.iter().filter(|method| method.dedup().is_some()) {
        progress(&format!("{method}: looking into the VMs' memory, then moving them"));
        let one = fleet.rackferry(&site, *method, Call::Json)?;
        progress(&one.to_string());
        figures.methods.push(one);
        report(&figures)?;
    }
    let mut stock = plan.methods.iter().filter(|method| method.dedup().is_none()).peekable();
    if stock.peek().is_some() {
        fleet.stop_daemons(&mut site)?;
        let mut vms = if plan.has_domains() { Vec::new() } else { fleet.take_over()? };
        for method in stock {
            progress(&format!("{method}: looking into the VMs' memory, then moving them"));
            let one = if *method == Method::Virsh {
                fleet.virsh()?
            } else {
                let (moved, one) = fleet.stock(vms, *method)?;
                vms = moved;
                one
            };
            progress(&one.to_string());
            figures.methods.push(one);
            report(&figures)?;
        }
        fleet.check()?;
    } else {
        fleet.check()?;
    }
    Ok(figures)
}

//! Four guests exchange numbered messages over reliable queue pairs while they move. Soft-RoCE on
//! an emulated card plays a virtual function: its RDMA device goes with the card.

pub mod faults;
mod guests;
mod switch;

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::image::text;
use crate::lab::Lab;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::topology::Topology;
use crate::trials::faults::view::Evacuation;
use guests::{Guests, PATIENCE, RANKS, field, wait};
use switch::Switch;

/// PID 1 of the guests.
pub const INIT: &str = include_str!("init.sh");
pub const HOOKS: [(&str, &str); 2] =
    [("rail", include_str!("rail.sh")), ("trap", include_str!("trap.sh"))];

/// The guests set their hardware addresses themselves; these only tell the cards apart.
const CARDS: &str = "devices = { rail = [
    'virtio-net-pci,netdev=rail,romfile=,mac=52:54:00:78:00:01',
    'virtio-net-pci,netdev=rail,romfile=,mac=52:54:00:78:00:02',
    'virtio-net-pci,netdev=rail,romfile=,mac=52:54:00:78:00:03',
    'virtio-net-pci,netdev=rail,romfile=,mac=52:54:00:78:00:04',
] }";
const RACKS: &str = "version: 1
racks:
  - {name: a, hosts: [{name: a-1}, {name: a-2}]}
  - {name: b, hosts: [{name: b-1}, {name: b-2}]}
";
const GROUP: &str = "vms: [{name: \"rank-[0-3]\", labels: {suspend_group: ranks}}]\n";

/// What makes a move take time.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The rate of the core link.
    pub core: Rate,
    /// Random bytes in each guest.
    pub noise_mib: u32,
}

/// Moves the group with seeding and without, and then with applications that do not take part.
///
/// # Errors
/// It does not move, a message is lost or doubled, or applications survive what they cannot.
pub fn run(options: Options, say: &mut dyn FnMut(String)) -> Result<()> {
    with_group(options, |site, guests| {
        say(format!("with seeding: {}", take_part(site, guests)?));
        site.set_coordinator("[groups]\nseed = false\n");
        site.restart_coordinator(1)?;
        site.wait_connected(site.lab().hosts().len())?;
        say(format!("without seeding: {}", take_part(site, guests)?));
        say(format!("without taking part: {}", stay_out(site, guests)?));
        Ok(())
    })
}

/// Does something with a site in which the applications talk.
fn with_group(
    options: Options,
    work: impl FnOnce(&mut Site<'_>, Guests<'_>) -> Result<()>,
) -> Result<()> {
    let lab = Lab::up(&Topology::of(2))?;
    lab.core().shape(options.core)?;
    let _switch = Switch::start(&lab)?;
    // All move in one suspension.
    let settings = Settings {
        agent: [CARDS; 2],
        may_use: &["-netdev socket"],
        outgoing_per_host: 4,
        incoming_per_host: 4,
        switchovers_per_host: 4,
        ..Settings::default()
    };
    let mut site = Site::up(&lab, settings)?;
    let guests = Guests(&lab);
    let done = (|| {
        guests.boot(&site, options.noise_mib)?;
        import(&site, GROUP)?;
        guests.start(&site, "")?;
        work(&mut site, guests)
    })();
    done.inspect_err(|_| {
        site.show_logs();
        guests.show();
    })
}

fn import(site: &Site<'_>, vms: &str) -> Result<()> {
    let file = site.lab().folder().join("site.yaml");
    fs::write(&file, format!("{RACKS}{vms}"))?;
    site.cli_json(&["inventory", "import", &text(&file)]).map(drop)
}

/// Begins to evacuate the rack of rank 0; the ID.
fn evacuate(site: &Site<'_>, guests: Guests<'_>) -> Result<String> {
    let from = guests.host(site, 0)?.rack;
    let to = if from == "a" { "b" } else { "a" };
    // Agents report free devices every two seconds.
    let file = text(&site.lab().folder().join("plan.json"));
    let plan = ["plan", from, "--to", to, "--out", &file];
    // Code 4: other QEMUs on this machine seem to stay on every host.
    wait("there is a plan", || site.cli_code(&plan).ok()?.filter(|code| [0, 4].contains(code)))?;
    let begun = site.cli_outcome(&["evacuate", from, "--to", to, "--yes", "--detach"])?;
    Ok(begun["id"].as_str().context("an evacuation without an ID")?.to_owned())
}

/// Waits for its end, seldom looking: that takes CPU time from the guests.
fn ended(site: &Site<'_>, id: &str) -> Result<Evacuation> {
    Evacuation::watch(site, id, PATIENCE, |now| {
        if !now.is_over() {
            std::thread::sleep(std::time::Duration::from_secs(1));
        }
        now.is_over()
    })
}

fn move_all(site: &Site<'_>, guests: Guests<'_>) -> Result<()> {
    let end = ended(site, &evacuate(site, guests)?)?;
    let moved = end.moves.iter().filter(|one| one.is_done()).count();
    ensure!(moved == RANKS.len(), "{}", end.describe());
    Ok(())
}

fn take_part(site: &Site<'_>, guests: Guests<'_>) -> Result<String> {
    let all = |text| RANKS.map(|rank| guests.lines(rank, text));
    let key = |lines: &[String]| {
        lines.last().and_then(|line| field(line, "qpn").zip(field(line, "rkey")))
    };
    let (opened, worked, cards) =
        (all("exchange: opened"), all("exchange: works"), all("rail: new"));
    let (bytes, began) = (site.lab().core().bytes()?, std::time::Instant::now());
    move_all(site, guests)?;
    let seconds = began.elapsed().as_secs();
    let counts = guests.talk(&RANKS)?;
    let crossed = (site.lab().core().bytes()? - bytes).total();
    ensure!(counts.repeated == 0, "{} messages had not arrived at `close`", counts.repeated);
    let (mut keys, mut times) = (Vec::new(), Vec::new());
    for rank in RANKS {
        ensure!(
            guests.lines(rank, "rail: new").len() > cards[rank].len(),
            "rank {rank} has its old device"
        );
        let both = key(&opened[rank]).zip(key(&guests.lines(rank, "exchange: opened")));
        let (old, new) = both.context("an application has not said what it opened")?;
        // A key has eight random bits, so one of them may come again.
        ensure!(old.0 != new.0, "rank {rank} has the same queue pair number as before");
        keys.push(format!("{}/{:#x} to {}/{:#x}", old.0, old.1, new.0, new.1));
        let works = guests.lines(rank, "exchange: works").split_off(worked[rank].len());
        ensure!(works.len() == 1, "rank {rank} was not suspended once: {works:?}");
        times.extend(field(&works[0], "suspended_ms"));
    }
    let log = site.lab().printed("coordinator-1");
    let logged = log.rsplit_once("works again after ").and_then(|(_, rest)| rest.split(' ').next());
    Ok(format!(
        "suspended for {} ms (by the applications' clocks: {times:?}); evacuation {seconds} s, {} MB on the core link\n  \
         {} messages so far, {} lost, {} doubled; QPN/rkey {}",
        logged.context("the coordinator has not logged the end of a suspension")?,
        crossed / 1_000_000,
        counts.received,
        counts.lost,
        counts.doubled,
        keys.join(", "),
    ))
}

/// The same VMs as no group: their cards are pulled as those of any VM.
fn stay_out(site: &Site<'_>, guests: Guests<'_>) -> Result<String> {
    import(site, "")?;
    guests.start(site, "--alone")?;
    move_all(site, guests)?;
    let died = |rank| wait("the applications die", || guests.lines(rank, "exchange: died").pop());
    Ok(RANKS.into_iter().map(died).collect::<Result<Vec<_>>>()?.join("; "))
}

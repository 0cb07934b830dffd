//! Migrations that the lab makes as a manager would, through carriers or past them.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rackferry_test_support::wait_until;
use serde_json::json;

use crate::lab::netns;
use crate::lab::rate::Rate;
use crate::lab::site::{Settings, Site};
use crate::lab::vm::{Profile, Vm, VmDef};
use crate::{Host, Lab, Topology};

/// The first of libvirt's ports, and one that carriers leave alone.
pub const DIVERTED: u16 = 49152;
pub const STOCK: u16 = 48000;
pub const LIMIT: Duration = Duration::from_secs(600);

/// Runs `nft` on a host.
pub fn nft(host: &Host, command: &str) -> Result<String> {
    let output = netns::inside(&host.namespace, || Command::new("nft").arg(command).output())??;
    Ok(String::from_utf8(output.stdout)?)
}

pub fn diverts(from: &Host, to: &Host) -> bool {
    nft(from, "list table inet rackferry_carrier")
        .is_ok_and(|all| all.contains(&to.address.to_string()) && all.contains("expires"))
}

/// Waits until every host diverts migrations to the other rack.
pub fn wait_diverting(lab: &Lab) {
    for (one, other) in lab.rack("a").flat_map(|one| lab.rack("b").map(move |other| (one, other))) {
        wait_until("migrations are diverted", || diverts(one, other) && diverts(other, one));
    }
}

/// Both QEMUs of a migration.
#[derive(Debug)]
pub struct Move {
    pub source: Vm,
    pub target: Vm,
}

impl Move {
    pub fn prepare(lab: &Lab, source: Vm, to: &Host, capabilities: &[&str]) -> Result<Self> {
        let target = lab.start_with(to, &source.def, &["-S", "-incoming", "defer"])?;
        let mut both = Self { source, target };
        for Vm { qmp, .. } in [&mut both.source, &mut both.target] {
            qmp.reset_capabilities()?;
            qmp.capabilities(&[capabilities, &["events"]].concat())?;
            qmp.execute(
                "migrate-set-parameters",
                json!({ "max-bandwidth": 1_u64 << 40, "tls-creds": "" }),
            )?;
            qmp.forget_events();
        }
        Ok(both)
    }

    /// With QEMU's own TLS, and the cipher of the agents.
    pub fn encrypt(&mut self, lab: &Lab) -> Result<()> {
        std::fs::write(lab.folder().join("keys.psk"), format!("qemu:{}\n", "5a".repeat(32)))?;
        for (vm, end) in [(&mut self.source, "client"), (&mut self.target, "server")] {
            let priority = "NORMAL:-CIPHER-ALL:+AES-128-GCM";
            let keys = json!({ "qom-type": "tls-creds-psk", "id": end, "dir": lab.folder(), "endpoint": end, "priority": priority });
            vm.qmp.execute("object-add", keys)?;
            vm.qmp.execute("migrate-set-parameters", json!({ "tls-creds": end }))?;
        }
        Ok(())
    }

    pub fn start(&mut self, port: u16) -> Result<()> {
        self.target
            .qmp
            .execute("migrate-incoming", json!({ "uri": format!("tcp:0.0.0.0:{port}") }))?;
        self.source
            .qmp
            .execute(
                "migrate",
                json!({ "uri": format!("tcp:{}:{port}", self.target.host.address) }),
            )
            .map(drop)
    }

    /// Fails unless the source's migration reaches this state before its end.
    pub fn reaches(&mut self, state: &str) -> Result<()> {
        let qmp = &mut self.source.qmp;
        let event = qmp.event(LIMIT, |it| {
            [state, "failed", "completed"].iter().any(|end| it["data"]["status"] == *end)
        })?;
        ensure!(
            event["data"]["status"] == state,
            "not {state}: {}",
            qmp.execute("query-migrate", json!({}))?
        );
        Ok(())
    }

    /// Waits for the end, and runs the VM at its target.
    pub fn finish(mut self, lab: &Lab) -> Result<Vm> {
        self.reaches("completed")?;
        self.target.qmp.event(LIMIT, |it| it["data"]["status"] == "completed")?;
        self.target.qmp.execute("cont", json!({}))?;
        lab.heartbeats().wait_on_host(&self.target.def.name, &self.target.host.name(), LIMIT)?;
        Ok(self.target)
    }
}

/// The downtime of a guest's last migration by its heartbeat, milliseconds.
pub fn downtime_ms(lab: &Lab, vm: &str, def: &VmDef) -> Result<u64> {
    let last = lab
        .heartbeats()
        .log(vm)
        .handovers()
        .pop()
        .with_context(|| format!("{vm} has not moved"))?;
    Ok(last.blackout(def.guest.heartbeat).as_millis() as u64)
}

pub fn median(mut all: Vec<u64>) -> u64 {
    all.sort_unstable();
    all.get(all.len() / 2).copied().unwrap_or_default()
}

#[derive(Clone, Copy, PartialEq)]
enum Way {
    Stock,
    StockWithTls,
    Carried,
}

const WAYS: [(Way, &str); 3] =
    [(Way::Stock, "stock"), (Way::StockWithTls, "stock with TLS"), (Way::Carried, "carried")];

/// Also returns time and downtime in milliseconds, and the kilobytes on the core link.
fn measure(lab: &Lab, vm: Vm, to: &Host, way: Way, limit_ms: u32) -> Result<(Vm, [u64; 3])> {
    let mut both = Move::prepare(lab, vm, to, &["return-path"])?;
    if way == Way::StockWithTls {
        both.encrypt(lab)?;
    }
    both.source.qmp.execute("migrate-set-parameters", json!({ "downtime-limit": limit_ms }))?;
    let before = lab.core().bytes()?;
    let began = Instant::now();
    both.start(if way == Way::Carried { DIVERTED } else { STOCK })?;
    both.reaches("completed")?;
    let time = began.elapsed().as_millis() as u64;
    let vm = both.finish(lab)?;
    let downtime = downtime_ms(lab, &vm.def.name, &vm.def)?;
    Ok((vm, [time, downtime, (lab.core().bytes()? - before).total() / 1000]))
}

/// The hardest case for the downtime: the target has most pages of a guest, which writes new ones at
/// a tenth of the link's rate, 8 MiB/s at most.
pub fn compare(rate: Rate, memory_mib: u32, limits_ms: &[u32], rounds: usize) -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    let log = std::env::var("RACKFERRY_LOG").unwrap_or_else(|_| "info".to_owned());
    let mut site = Site::up(&lab, Settings { log, ..Settings::with_carriers() })?;
    let (a, b) = (lab.host("a", 1), lab.host("b", 1));
    let mut def = VmDef::named("busy").memory_mib(memory_mib).profile(Profile::Busy);
    def.guest.rate_kib = (rate.0 / 8 / 1024 / 10).min(8192) as u32;
    let twin = VmDef { name: "twin".into(), ..def.clone() };
    let mut vms = lab.boot(&[(a.clone(), def.clone()), (a.clone(), twin)], 2, LIMIT)?;
    wait_diverting(&lab);
    let mut twin = measure(&lab, vms.remove(1), b, Way::Carried, 50)?.0;
    twin.qmp.execute("stop", json!({}))?;
    // The twin was hashed on its way. All that is measured has default settings.
    wait_until("the twin has moved", || {
        site.cli_json(&["migration", "list", "--all"])
            .is_ok_and(|it| it["migrations"][0]["phase"] == "done")
    });
    site.set_agents(Settings::with_default_carriers().agent);
    site.kill_agent("a-1")?;
    wait_until("its rules are gone", || !diverts(a, b));
    site.start_agent("a-1")?;
    wait_diverting(&lab);
    let mut vm = vms.remove(0);
    for &limit_ms in limits_ms {
        let mut measured = WAYS.map(|_| Vec::new());
        for (way, _) in WAYS.repeat(rounds) {
            lab.core().shape(rate)?;
            let (moved, figures) = measure(&lab, vm, b, way, limit_ms)?;
            measured[way as usize].push(figures);
            lab.core().unshape()?;
            vm = measure(&lab, moved, a, Way::Stock, 300)?.0;
        }
        let stock = median(measured[0].iter().map(|one| one[0]).collect());
        for ((_, way), all) in WAYS.into_iter().zip(measured) {
            let columns = [0, 1, 2].map(|at| all.iter().map(|one| one[at]).collect::<Vec<_>>());
            let [time, pause, bytes] = columns.clone().map(median);
            let [times, pauses, _] = columns;
            let ratio = time as f64 / stock as f64;
            println!(
                "{rate}, limit {limit_ms:3} ms, {way:14}  time {time:5} ms ({ratio:.2}) of {times:?}, \
                 downtime {pause:3} ms of {pauses:?}, core {bytes} kB"
            );
        }
    }
    lab.heartbeats().check(&[&def.name], LIMIT)?;
    drop((vm, twin, site));
    lab.down()
}

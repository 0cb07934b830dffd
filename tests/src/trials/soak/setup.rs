//! Builds the site of a seed, and boots its domain.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::bystander::BYSTANDER;
use super::console::Console;
use super::storage::Storage;
use super::{LINK, Options, Soak, Tally, VM};
use crate::image::{self, text};
use crate::lab::site::{Settings, Site};
use crate::lab::throttle::Throttle;
use crate::lab::topology;
use crate::lab::vm::{Profile, VmDef};
use crate::libvirt::Libvirt;
use crate::libvirt::san::Ceph;
use crate::procs::shell;
use crate::trials::protect::{client::Client, network};
use crate::{Lab, Topology};

/// The guest's kernel needs 80 MiB.
const MEMORY_MIB: u32 = 88;
/// Freed pages become zeros, which leaves 51 MiB to move. The other words shorten the boot.
const KERNEL: &str =
    "init_on_free=1 nokaslr cryptomgr.notests tsc=reliable noreplace-smp rf.counter=1";
/// An emulated HPET doubles what an idle guest costs.
const CLOCK: &str = "<clock offset='utc'><timer name='hpet' present='no'/></clock>";
const CLIENT_PATIENCE: Duration = Duration::from_secs(2);
const CLIENT_PAUSE: Duration = Duration::from_millis(150);

/// Runs one seed. The error of a violation has the episode that led to it.
pub fn run(options: &Options, tally: &mut Tally) -> Result<()> {
    let throttle = Throttle::enter()?;
    let coordinators = options.coordinators();
    let lab = Lab::up(&Topology { hosts_per_rack: 1, coordinators, third_rack: true })?;
    let storage = Storage::make(&lab, options.layout(), throttle.as_ref())?;
    let mut soak = Soak::up(&lab, storage, options, tally)?;
    let done =
        soak.boot(options).context("the domain does not boot").and_then(|()| soak.run(options));
    match &options.logs {
        _ if done.is_ok() => {}
        None => soak.site.show_logs(),
        Some(logs) => {
            let keep = r#"cd "$0"; mkdir -p "$1"; cp logs/* "$1"
                for host in ?-1; do cat $host/libvirt/log/qemu/* >"$1/qemu-$host.log" 2>&1 || true; done"#;
            shell(keep, &[lab.folder(), logs])?;
        }
    }
    soak.storage.speed_up()?;
    drop(soak);
    done.and(lab.down())
}

impl<'a> Soak<'a> {
    fn up(
        lab: &'a Lab,
        storage: Storage<'a>,
        options: &Options,
        tally: &'a mut Tally,
    ) -> Result<Self> {
        let hosts: Vec<_> =
            lab.hosts().iter().map(|host| Libvirt::start(lab, host)).collect::<Result<_>>()?;
        network::build(lab, 0, true)?;
        let mut settings =
            Settings { agent: ["libvirt.left_mib = 24"; 2], ..Settings::with_libvirt() };
        let programs = options.programs.clone().unwrap_or(settings.programs);
        settings.programs = options.upgrade_from.clone().unwrap_or_else(|| programs.clone());
        let outside = topology::management(lab.prefix());
        Ok(Self {
            broken: Default::default(),
            bystander: None,
            hold: None,
            site: Site::up(lab, settings)?,
            client: Client::start(&outside, network::address(0), CLIENT_PATIENCE, CLIENT_PAUSE),
            consoles: hosts.iter().map(|host| Console::of(lab, host)).collect(),
            hosts,
            storage,
            has_holds: has_holds(&programs)?,
            armed_seat: 1,
            programs,
            tally,
            roles: [0, 1, 2],
            began: Instant::now(),
            history: Default::default(),
            notes: Default::default(),
            pending: None,
            serial: 0,
            has_changed_disks: false,
        })
    }

    fn boot(&mut self, options: &Options) -> Result<()> {
        (0..self.hosts.len()).try_for_each(|at| self.link(at).shape(LINK))?;
        if let Some(ceph) = &self.storage.ceph {
            self.hosts.iter().try_for_each(|host| ceph.give_secret(host))?;
            let rack = |host: &Libvirt<'_>| {
                let (rack, host, storage) = (host.host.rack, host.host.name(), Ceph::STORAGE);
                format!("  - {{name: {rack}, hosts: [{{name: {host}}}], storage: [{storage}]}}\n")
            };
            let racks: String = self.hosts.iter().map(rack).collect();
            self.site.import_inventory(&format!("version: 1\nracks:\n{racks}"))?;
        }
        let paths = &self.storage.paths;
        self.consoles[0].shell(&paths.install())?;
        let mut def = VmDef::named(VM).profile(Profile::Template).memory_mib(MEMORY_MIB);
        (def.guest.fill_mib, def.guest.heartbeat) = (1, Duration::from_millis(200));
        let card = format!("<mac address='{}'/><driver name='qemu'/></interface>", network::mac(0));
        let xml = (self.hosts[0].xml(&def))
            .replace(&text(&image::disk(def.disk)), &paths.system())
            .replace("rf.hb=", &format!("{KERNEL} rf.hb="))
            .replace("<devices>", &format!("{CLOCK}<devices>"))
            .replace("</interface>", &(card + &paths.devices()));
        self.hosts[0].start_xml(VM, &xml)?;
        // libvirt would start a QEMU on each host to ask what it can do.
        let [first, others @ ..] = &self.hosts[..] else { return Ok(()) };
        for other in others {
            let copy = r#"cp -ru "$0/cache/qemu/capabilities" "$1/cache/qemu/" 2>&1 || true"#;
            shell(copy, &[first.folder(), other.folder()])?;
        }
        if options.has_bystander() {
            self.start_bystander()?;
            self.site.wait_listed(&[BYSTANDER])?;
        }
        self.answers()?;
        self.site.wait_listed(&[VM])
    }
}

/// Only programs that have hold points know the variable that names their folder.
fn has_holds(programs: &Path) -> Result<bool> {
    let mut search = Command::new("grep");
    search.args(["-qF", "RACKFERRY_HOLDS"]).arg(programs.join("rackferry-agent"));
    Ok(search.status()?.success())
}

//! PostgreSQL under pgbench in full mode, while hosts are killed, cut off and lose their power.
//!
//! Invariant: after each fault the database has every transaction that a client saw confirmed,
//! `pg_amcheck` finds nothing, and one copy runs. Clients keep their connections unless both
//! QEMUs have ended.

mod database;
mod fault;
mod hardware;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;
use serde_json::Value;

use super::network::Talkers;
use super::{LIMIT, wait_until};
use crate::lab::mounts;
use crate::lab::site::{Settings, Site};
use crate::libvirt::DISKS;
use crate::procs::shell;
use crate::real::Level;
use crate::real::lean::{Lean, NAME};
use crate::trials::faults::strike::qemus;
use crate::{Lab, Topology};
use database::Clients;
use hardware::{Server, Storage};

pub use fault::Fault;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Disks {
    Local,
    Shared,
}

/// Prints a line for each fault. An error if the invariant is broken.
pub fn run(disks: Disks, faults: &[Fault]) -> Result<()> {
    let lab = Lab::up(&Topology::of(1))?;
    // Hosts that have booted again would take a plain folder for two, and compare its contents.
    let system = lab.folder().join("system");
    let system_server = mounts::share(&lab, &Level::Release.folder(), &system)?;
    let storage = (disks == Disks::Shared).then(|| Storage::start(&lab)).transpose()?;
    let shared = storage.as_ref().map(|storage| storage.shared.clone());
    let servers = [Server::start(&lab, lab.host("a", 1))?, Server::start(&lab, lab.host("b", 1))?];
    let disks = shared.clone().unwrap_or_else(|| DISKS.into());
    let guest = Lean { lab: &lab, memory_mib: 192, system, disks };
    guest.build_network(true)?;
    let site = Site::up(&lab, Settings::with_libvirt())?;
    let first = &servers[0].libvirt;
    guest.make_disk(&shared.map_or_else(|| first.disks(), Ok)?, &[])?;
    first.start_xml(NAME, &guest.xml())?;
    first.virsh(&["autostart", NAME])?;
    database::create(&guest)?;
    servers.iter().try_for_each(Server::flush)?;
    storage.iter().try_for_each(Storage::flush)?;
    let mut trial = Trial { clients: Clients::start(&guest, 0)?, guest, site, servers, storage };
    trial.run(faults).inspect_err(|_| trial.show())?;
    drop((trial, system_server));
    lab.down()
}

struct Trial<'a> {
    clients: Clients,
    guest: Lean<'a>,
    site: Site<'a>,
    servers: [Server<'a>; 2],
    storage: Option<Storage<'a>>,
}

impl Trial<'_> {
    fn run(&mut self, faults: &[Fault]) -> Result<()> {
        let definition = self.definition(0)?;
        self.protect()?;
        let mut primary = self.protected()?;
        for (number, &fault) in (1..).zip(faults) {
            let title = format!("round {number}, {fault}");
            primary = self.round(&title, fault, primary).context(title)?;
        }
        self.order(&["unprotect", NAME])?;
        wait_until("the domain is as it was defined", || {
            Ok(self.definition(primary)? == definition && qemus(self.site.lab())?.len() == 1)
        })?;
        // Until now, the guest's memory may have hidden what its disk lacks.
        self.servers[primary].libvirt.virsh(&["destroy", NAME])?;
        self.servers[primary].libvirt.virsh(&["start", NAME])?;
        self.reopen()?;
        let [confirmed, _] = database::check(&self.guest, &self.clients, "--heapallindexed")?;
        println!("unprotected and booted: all {confirmed} confirmed transactions are there");
        self.site.lab().fallbacks().iter().for_each(|line| println!("{line}"));
        Ok(())
    }

    /// Gives the next primary.
    fn round(&mut self, title: &str, fault: Fault, primary: usize) -> Result<usize> {
        let (began, talkers) = (Instant::now(), Talkers::watch(self.site.lab()));
        // Else the pause before a new backup would double with each round.
        self.protect()?;
        // A transaction of pgbench takes seven answers.
        (0..5).try_for_each(|_| self.answered())?;
        self.clients.longest_wait();
        self.strike(fault, primary)?;
        self.answered()?;
        let (back, silence) = (began.elapsed(), self.clients.longest_wait());
        let (primary, protected) = (self.protected()?, began.elapsed());
        let [confirmed, others] = database::check(&self.guest, &self.clients, "")?;
        let (host, talkers) = (self.servers[primary].name(), talkers.end()?);
        let is_alone = talkers.len() <= 2 && talkers.last() == Some(&host);
        ensure!(is_alone, "it runs on {host}, and these hosts sent in turns: {talkers:?}");
        let other = self.servers[1 - primary].libvirt.virsh(&["domstate", "--reason", NAME])?;
        let all = qemus(self.site.lab())?;
        ensure!(other == "paused (migrating)" && all.len() == 2, "the backup is {other}: {all:?}");
        println!(
            "{title}: 0 of {confirmed} lost ({others} more by pgbench), one copy on {host}, \
             pg_amcheck clean; longest answer {silence:.1?}, repaired at {back:.0?}, \
             protected at {protected:.0?}, checked at {:.0?}",
            began.elapsed()
        );
        Ok(primary)
    }

    /// The domain's XML, and whether it starts with its host.
    fn definition(&self, server: usize) -> Result<String> {
        let commands = format!("dumpxml --inactive {NAME}; list --all --autostart --name");
        self.servers[server].libvirt.virsh(&[&commands])
    }

    /// Repeats a command that is refused: the coordinator takes a while to miss or meet a host.
    fn order(&self, command: &[&str]) -> Result<()> {
        Wait::within(LIMIT / 3).every_ms(2000).retry(|| self.site.cli_json(command)).map(drop)
    }

    fn protect(&self) -> Result<()> {
        self.order(&["protect", NAME, "--mode=full"])
    }

    /// Waits until a pair takes checkpoints; its primary.
    fn protected(&self) -> Result<usize> {
        let mut last = Value::Null;
        Wait::within(LIMIT).every_ms(500).try_until("it is protected", || {
            let now = self.site.cli_json(&["protection", "list"])?["protections"][0].take();
            let is_so = [&last, &now].iter().all(|vm| vm["state"] == "protected")
                && now["checkpoints"].as_u64() > last["checkpoints"].as_u64();
            last = now;
            Ok(is_so)
        })?;
        self.servers.iter().position(|server| last["host"] == server.name()).context("no host")
    }

    fn answered(&mut self) -> Result<()> {
        let before = self.clients.confirmed();
        wait_until("transactions are confirmed", || {
            self.clients.check(&self.guest)?;
            Ok(self.clients.confirmed() > before + 3)
        })
    }

    /// Starts the database of a guest that boots, and new clients.
    fn reopen(&mut self) -> Result<()> {
        let runs =
            |server: &Server| server.libvirt.state_of(NAME).is_some_and(|is| is == "running");
        let boots = || Ok(self.servers.iter().any(runs));
        Wait::within(LIMIT / 2).every_ms(1000).try_until("the domain boots", boots)?;
        database::start(&self.guest)?;
        self.clients = Clients::start(&self.guest, self.clients.confirmed())?;
        Ok(())
    }

    fn show(&self) {
        self.site.show_logs();
        for command in [&["protection", "list"][..], &["doctor"]] {
            let printed = self.site.cli(command).map(|output| output.stdout).unwrap_or_default();
            eprintln!("{}", String::from_utf8_lossy(&printed));
        }
        let script = r#"exec 2>&1; cd "$0"; ls -ls shared */libvirt/lib/images */libvirt/etc/qemu/* || :
                        tail -n 12 */libvirt/log/*.console logs/libvirtd-* || :"#;
        let folder = self.site.lab().folder();
        eprintln!("{}", shell(script, &[folder]).unwrap_or_else(|why| why.to_string()));
    }
}

//! A VM that has only firmware and some content, and the ways to send it.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;
use serde_json::{Value, json};

use super::Mode;
use crate::Host;
use crate::image::{Qemu, text};
use crate::lab::qmp::Qmp;
use crate::lab::site::Site;
use crate::procs::Process;
use crate::trials::carrier::DIVERTED;

pub const CONTENT_BYTES: u64 = 4 << 20;
const LIMIT: Duration = Duration::from_secs(120);

/// The QEMUs of others are labelled by their UUIDs.
pub fn name(mode: Mode, number: usize) -> String {
    match mode {
        Mode::Carried => format!("c0ffee00-0000-4000-8002-{number:012}"),
        _ => format!("vm-{number:03}"),
    }
}

pub fn content(mode: Mode, seed: usize, variant: u8) -> Vec<u8> {
    let mut content = vec![0; CONTENT_BYTES as usize];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut content);
    if mode == Mode::Similar {
        // Only pages that compress are compared.
        content.iter_mut().for_each(|byte| *byte &= 0xf);
        content.chunks_mut(4096).for_each(|page| page[0] = variant);
    }
    content
}

pub struct Vm<'a> {
    site: &'a Site<'a>,
    mode: Mode,
    name: &'a str,
    host: &'a Host,
    /// Unless an agent runs it.
    qemu: Option<(Process, Qmp)>,
    is_protected: bool,
}

impl<'a> Vm<'a> {
    pub fn start(
        site: &'a Site<'a>,
        mode: Mode,
        name: &'a str,
        host: &'a Host,
        content: &[u8],
    ) -> Result<Self> {
        let mut vm = Self { site, mode, name, host, qemu: None, is_protected: false };
        let file = match mode {
            Mode::Disk => site.disks_of(&host.name())?.join(name),
            _ => site.lab().folder().join(name),
        };
        fs::write(&file, content)?;
        let loader =
            ["-device", &format!("loader,addr=0x800000,force-raw=on,file={}", text(&file))];
        let start = |more| {
            site.start_spec(
                host,
                name,
                &format!("name = '{name}'\naccel = 'tcg'\nmemory = '32MiB'\n{more}"),
            )
        };
        match mode {
            Mode::Carried => vm.qemu = Some(vm.start_qemu(host, loader)?),
            Mode::Disk => {
                start(format!("disk = [{{ path = {:?} }}]", site.local_disks()?.join(name)))?
            }
            _ => start(format!("extra_args = {loader:?}"))?,
        }
        Ok(vm)
    }

    fn start_qemu(&self, host: &Host, [option, value]: [&str; 2]) -> Result<(Process, Qmp)> {
        let arguments = ["-m", "32", "-name", self.name, "-uuid", self.name, option, value];
        let name = format!("{}-{}", host.name(), self.name);
        let (process, mut qmp) =
            self.site.lab().start_qemu(host, &name, Qemu::V10_0, &arguments)?;
        qmp.capabilities(&["events", "return-path"])?;
        Ok((process, qmp))
    }

    /// Waits until its host knows its content.
    pub fn wait_offered(&self) -> Result<()> {
        if self.qemu.is_none() {
            self.site.wait_listed(&[self.name])?;
        }
        self.wait_read(self.host, 0)
    }

    /// Waits until the coordinator knows its content.
    pub fn wait_sketched(&self) -> Result<()> {
        let is_known = || Ok(self.site.cli_json(&["vm", "show", self.name])?["memory"].is_object());
        Wait::within(LIMIT).try_until(&format!("{} has a sketch", self.name), is_known)
    }

    /// How often a host has begun to offer its content.
    fn reads(&self, host: &Host) -> usize {
        let mark = if self.mode == Mode::Disk { " indexed " } else { "scanned for contents vm=" };
        let log = self.site.lab().printed(&format!("agent-{}", host.name()));
        log.lines().filter(|line| line.contains(mark) && line.contains(self.name)).count()
    }

    fn wait_read(&self, host: &Host, before: usize) -> Result<()> {
        let what = format!("{} has read {}", host.name(), self.name);
        Wait::within(LIMIT).try_until(&what, || Ok(self.reads(host) > before))
    }

    /// Moves away, and waits until what it has left is on offer.
    pub fn depart(&mut self, to: &'a Host) -> Result<()> {
        if self.mode == Mode::Carried {
            return self.carry(to);
        }
        let (from, before) = (self.host, self.reads(self.host));
        self.migrate(to, "--dedup=rack")?;
        self.wait_read(from, before)
    }

    pub fn send(&mut self, to: &'a Host) -> Result<()> {
        match self.mode {
            Mode::Carried => self.carry(to),
            Mode::Protected => {
                self.is_protected = true;
                self.site.cli_json(&["protect", self.name, "--to", &to.name()]).map(drop)
            }
            _ => self.migrate(to, self.option()),
        }
    }

    fn option(&self) -> &'static str {
        match self.mode {
            Mode::Host => "--dedup=host",
            Mode::Off => "--dedup=off",
            Mode::Similar => "--compress=always",
            _ => "--dedup=rack",
        }
    }

    fn migrate(&mut self, to: &'a Host, option: &str) -> Result<()> {
        self.host = to;
        self.site
            .cli_json(&["migrate", self.name, "--to", &to.name(), "--verify", option])
            .map(drop)
    }

    /// One evacuation moves both, and no other VM.
    pub fn evacuate_with(&mut self, partner: &mut Self, to: &'a Host) -> Result<()> {
        let (from, target) = (self.host.name(), to.name());
        let listed = self.site.cli_json(&["vm", "list", "--host", &from])?;
        let names =
            listed["vms"].as_array().into_iter().flatten().filter_map(|vm| vm["name"].as_str());
        let others = names.filter(|name| ![self.name, partner.name].contains(name));
        let mut command =
            vec!["evacuate", &from, "--to", &target, "--no-cordon", "--verify", self.option()];
        command.extend(others.flat_map(|name| ["--exclude", name]));
        let outcome = self.site.cli_outcome(&command)?;
        ensure!(outcome["totals"]["done"] == 2, "{outcome:#}");
        (self.host, partner.host) = (to, to);
        Ok(())
    }

    fn carry(&mut self, to: &'a Host) -> Result<()> {
        let number: u16 = self.name[self.name.len() - 3..].parse()?;
        let uri = json!({ "uri": format!("tcp:{}:{}", to.address, DIVERTED + number) });
        let (process, mut target) = self.start_qemu(to, ["-incoming", "defer"])?;
        target.execute("migrate-incoming", uri.clone())?;
        let (_process, mut source) = self.qemu.replace((process, target)).context("no QEMU")?;
        source.execute("migrate", uri)?;
        let is_end =
            |it: &Value| ["failed", "completed"].iter().any(|end| it["data"]["status"] == *end);
        let end = source.event(LIMIT, is_end)?;
        ensure!(end["data"]["status"] == "completed", "{}: {end}", self.name);
        self.host = to;
        Ok(())
    }

    /// Its checkpoints would count for the next VM.
    pub fn unprotect(&self) -> Result<()> {
        if self.is_protected {
            self.site.cli_json(&["unprotect", self.name])?;
        }
        Ok(())
    }

    pub fn remove(self) -> Result<()> {
        if self.qemu.is_some() { Ok(()) } else { self.site.destroy_vm(self.host, self.name) }
    }
}

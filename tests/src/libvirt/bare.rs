//! Domains that only hold disks.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use super::QEMU;
use crate::procs::MARK;
use crate::{Host, Lab};

/// A domain without an operating system.
pub fn domain(lab: &Lab, name: &str, disks: &str) -> String {
    format!(
        "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
           <name>{name}</name><memory unit='MiB'>32</memory><vcpu>1</vcpu>
           <os><type arch='x86_64' machine='pc-q35-7.2'>hvm</type></os><features><acpi/></features>
           <devices><emulator>{}</emulator>{disks}</devices>
           <qemu:commandline><qemu:env name='{MARK}' value='{}'/></qemu:commandline>
         </domain>",
        QEMU.binary().display(),
        lab.prefix()
    )
}

pub fn disk(name: &str, driver: &str, source: &str, more: &str) -> String {
    let kind = if source.starts_with("pool") { "volume" } else { "file" };
    format!(
        "<disk type='{kind}'><driver name='qemu' {driver}/><source {source}/><target dev='{name}' bus='virtio'/>{more}</disk>"
    )
}

/// A host's folder of disks as a file system that can be filled.
pub struct SmallStorage(PathBuf);

impl SmallStorage {
    /// To be done before the host's daemons start.
    pub fn mount(lab: &Lab, host: &Host, mib: u64) -> Result<Self> {
        let folder = super::folder(lab, host).join("lib/images");
        fs::create_dir_all(&folder)?;
        let options = ["-t", "tmpfs", "-o", &format!("size={mib}M,mode=755"), "tmpfs"];
        let output = Command::new("mount").args(options).arg(&folder).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(Self(folder))
    }
}

impl Drop for SmallStorage {
    fn drop(&mut self) {
        let status = Command::new("umount").arg("--lazy").arg(&self.0).status();
        if !status.is_ok_and(|status| status.success()) {
            eprintln!("{} stays mounted", self.0.display());
        }
    }
}

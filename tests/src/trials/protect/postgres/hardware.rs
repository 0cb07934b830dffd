//! Hosts and shared storage whose power can be cut.

use std::path::{Path, PathBuf};

use anyhow::Result;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use crate::lab::volume::Volume;
use crate::lab::{mounts, netns, topology};
use crate::libvirt::Libvirt;
use crate::procs::{Process, shell};
use crate::trials::protect::wait_until;
use crate::{Host, Lab};

/// Apart from each other, so that a flush of one does not save another. Sizes are in MiB.
const VOLUMES: [(&str, u64); 3] = [("libvirt/etc", 16), ("libvirt/lib", 1024), ("state", 512)];

pub struct Server<'a> {
    lab: &'a Lab,
    pub libvirt: Libvirt<'a>,
    volumes: Vec<Volume>,
}

impl<'a> Server<'a> {
    pub fn start(lab: &'a Lab, host: &Host) -> Result<Self> {
        let folder = lab.folder().join(host.name());
        mounts::tmpfs(&folder)?;
        let volumes = VOLUMES.iter().map(|(name, mib)| Volume::mount(&folder.join(name), *mib));
        let volumes = volumes.collect::<Result<_>>()?;
        let libvirt = Libvirt::start(lab, host)?;
        libvirt.disks()?;
        libvirt.virsh(&["list"])?;
        Ok(Self { lab, libvirt, volumes })
    }

    pub fn name(&self) -> String {
        self.libvirt.host.name()
    }

    pub fn flush(&self) -> Result<()> {
        self.volumes.iter().try_for_each(Volume::flush)
    }

    /// Connects it to the other host and the coordinator, or not. Guests keep their network.
    pub fn set_connected(&self, is_connected: bool) -> Result<()> {
        let (prefix, host) = (self.lab.prefix(), &self.libvirt.host);
        let master = if is_connected { "master br0" } else { "nomaster" };
        let set = |switch: String, port: String| {
            netns::ip(Some(&switch), &format!("link set {port} {master}\n"))
        };
        set(topology::switch(prefix, host.rack), format!("h{}", host.number))?;
        set(topology::management(prefix), host.port())
    }

    /// Signals all its processes; whether it has any.
    pub fn signal(&self, signal: Signal) -> Result<bool> {
        let all = shell(r#"ip netns pids "$0""#, &[Path::new(&self.libvirt.host.namespace)])?;
        for pid in all.lines().filter_map(|line| Pid::from_raw(line.parse().ok()?)) {
            match kill_process(pid, signal) {
                Err(Errno::SRCH) => {}
                other => other?,
            }
        }
        Ok(!all.is_empty())
    }

    /// Its processes must be stopped. No peer hears that their connections close.
    pub fn cut_power(&mut self) -> Result<()> {
        self.volumes.iter().try_for_each(Volume::cut_power)?;
        self.set_connected(false)?;
        wait_until("its processes have ended", || Ok(!self.signal(Signal::KILL)?))?;
        self.libvirt.kill_daemon();
        Ok(())
    }

    /// Up to the autostart of its domains.
    pub fn boot(&mut self) -> Result<()> {
        self.volumes.iter().try_for_each(Volume::restore_power)?;
        // libvirt counts the users of a file until the kernel's boot time changes.
        shell(r#"rm -f "$0"/log/*.console"#, &[self.libvirt.folder()])?;
        self.set_connected(true)?;
        self.libvirt.boot_again()
    }
}

pub struct Storage<'a> {
    lab: &'a Lab,
    /// Where hosts find it.
    pub shared: PathBuf,
    stored: PathBuf,
    server: Option<Process>,
    volume: Volume,
}

impl<'a> Storage<'a> {
    pub fn start(lab: &'a Lab) -> Result<Self> {
        let [folder, stored, shared] =
            ["storage", "storage/files", "shared"].map(|name| lab.folder().join(name));
        mounts::tmpfs(&folder)?;
        let volume = Volume::mount(&stored, 1024)?;
        // bindfs passes no flush of a folder on. As on NFS, names need none.
        shell(r#"chattr +D "$0""#, &[&stored])?;
        let server = Some(mounts::share(lab, &stored, &shared)?);
        Ok(Self { lab, shared, stored, server, volume })
    }

    pub fn flush(&self) -> Result<()> {
        self.volume.flush()
    }

    /// Loses what was not flushed. All hosts must be off.
    pub fn cycle_power(&mut self) -> Result<()> {
        self.volume.cut_power()?;
        drop(self.server.take());
        self.volume.restore_power()?;
        self.server = Some(mounts::share(self.lab, &self.stored, &self.shared)?);
        Ok(())
    }
}

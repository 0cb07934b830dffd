//! A lean guest: the real guests' Debian, read-only and without systemd, and one disk of its own.
//! It boots in seconds, as a domain or as a VM of an agent.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use rackferry_test_support::Wait;

use super::{GUESTS, clients};
use crate::lab::vm::MACHINE;
use crate::lab::{Lab, netns, topology};
use crate::libvirt;
use crate::procs::{MARK, shell};
use crate::trials::protect::network;

pub const NAME: &str = "lean";
pub const DISK: &str = "lean.qcow2";
/// That of the first real guest.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 1);
const SHELL_PORT: u16 = 7000;
const LIMIT: Duration = Duration::from_secs(300);
const KERNEL_ARGUMENTS: &str = "root=/dev/vda ro console=ttyS0 quiet no_timer_check mitigations=off \
    cryptomgr.notests net.ifnames=0 fastboot init=/bin/sh -- -ec \"mount /srv; exec sh -e /srv/init\"";

pub struct Lean<'a> {
    pub lab: &'a Lab,
    pub memory_mib: u32,
    /// Where hosts find the folder of a [`Level`](super::Level).
    pub system: PathBuf,
    /// Where they find its [`DISK`].
    pub disks: PathBuf,
}

impl Lean<'_> {
    /// Connects the hosts' bridges to the clients.
    pub fn build_network(&self, has_libvirt: bool) -> Result<()> {
        network::build(self.lab, 1, has_libvirt)?;
        netns::ip(Some(&self.outside()), "address add 172.16.0.254/24 dev guests\n")
    }

    /// The namespace of its clients.
    pub fn outside(&self) -> String {
        topology::management(self.lab.prefix())
    }

    /// Makes its [`DISK`] in a folder. The guest has these files in its working directory.
    pub fn make_disk(&self, folder: &Path, files: &[(&str, &str)]) -> Result<()> {
        let root = self.lab.folder().join(NAME);
        fs::create_dir(&root)?;
        for (name, text) in files.iter().chain(&[("init", include_str!("../../real/lean.sh"))]) {
            fs::write(root.join(name), text)?;
        }
        let script = r#"mkfs.ext4 -q -b 4096 -E lazy_itable_init=0 -d "$0" "$0.raw" 256M
                        qemu-img convert -O qcow2 "$0.raw" "$1"; sync -f "$1""#;
        shell(script, &[&root, &folder.join(DISK)]).map(drop)
    }

    pub fn xml(&self) -> String {
        format!(
            "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>{NAME}</name>
  <memory unit='MiB'>{memory}</memory>
  <os>
    <type arch='x86_64' machine='{MACHINE}'>hvm</type>
    <kernel>{system}/vmlinuz</kernel>
    <initrd>{system}/initrd</initrd>
    <cmdline>{KERNEL_ARGUMENTS}</cmdline>
  </os>
  <features><acpi/></features>
  <devices>
    <emulator>{emulator}</emulator>
    <disk type='file'><source file='{system}/system.raw'/><target dev='vda'/><readonly/></disk>
    <disk type='file'><driver type='qcow2'/><source file='{disks}/{DISK}'/><target dev='vdb'/></disk>
    <interface type='bridge'><source bridge='guests'/><model type='virtio'/></interface>
    <serial type='file'><source path='/var/log/libvirt/{NAME}.console' append='on'/></serial>
    <controller type='usb' model='none'/>
  </devices>
  <qemu:commandline><qemu:env name='{MARK}' value='{prefix}'/></qemu:commandline>
</domain>",
            memory = self.memory_mib,
            system = self.system.display(),
            disks = self.disks.display(),
            emulator = libvirt::QEMU.binary().display(),
            prefix = self.lab.prefix(),
        )
    }

    pub fn spec(&self) -> String {
        format!(
            "name = '{NAME}'\nmemory = '{memory}MiB'\nmachine = '{MACHINE}'
             boot = {{ kernel = '{system}/vmlinuz', initrd = '{system}/initrd', append = '{KERNEL_ARGUMENTS}' }}
             disk = [{{ path = '{system}/system.raw', readonly = true }}, {{ path = {disk:?}, format = 'qcow2' }}]
             {card}",
            memory = self.memory_mib,
            system = self.system.display(),
            disk = self.disks.join(DISK),
            card = network::card(0),
        )
    }

    /// Connects as soon as the guest listens there.
    pub fn connect(&self, port: u16) -> Result<TcpStream> {
        let connect =
            || TcpStream::connect_timeout(&(ADDRESS, port).into(), Duration::from_secs(3));
        let stream = netns::inside(&self.outside(), || Wait::within(LIMIT).retry(connect))?
            .with_context(|| format!("the guest does not listen on port {port}"))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(LIMIT))?;
        Ok(stream)
    }

    /// Runs a script in the guest, up to its first error; what it printed.
    pub fn run(&self, script: &str) -> Result<String> {
        let (mut stream, mut printed) = (self.connect(SHELL_PORT)?, String::new());
        stream.write_all(format!("{{ {script}\necho done; }} 2>&1 </dev/null\n").as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        stream.read_to_string(&mut printed).with_context(|| format!("no answer to {script}"))?;
        let answer = printed.strip_suffix("done\n").map(|answer| answer.trim().to_owned());
        answer.with_context(|| format!("the guest has failed in {script}\n{printed}"))
    }

    /// A client program of PostgreSQL, to be run [outside](Self::outside).
    pub fn postgres(program: &str) -> Command {
        clients::postgres(&GUESTS[0], program)
    }
}

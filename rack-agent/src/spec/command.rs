use std::ffi::{OsStr, OsString};
use std::ops::RangeFrom;
use std::os::fd::RawFd;
use std::path::Path;

use rackferry_migrator::qmp::FdSets;
use rackferry_model::control::GROUP_PORT;

use super::{Descriptors, Disk, DiskFormat, Numa, OpenDisk, Qemu, Serial, VmSpec};
use crate::host::own_path;

/// What a spec needs to know to become a command line on one host.
#[derive(Clone, Copy, Debug)]
pub struct Launch<'a> {
    /// QEMU to use if the spec names none.
    pub qemu: &'a Qemu,
    /// What QEMU has open.
    pub descriptors: &'a Descriptors,
    /// QEMU's log, by which it is found again.
    pub log: &'a Path,
    /// Wait for a migration.
    pub incoming: bool,
    /// Confine QEMU by seccomp.
    pub sandbox: bool,
    /// Ask QEMU to name its threads, so that an operator can tell the guest's from QEMU's own.
    pub debug_threads: bool,
}

/// Sets of descriptors, as QEMU numbers them: its log, its serial port, its first disk.
const LOG_SET: usize = 0;
/// See [`LOG_SET`].
const SERIAL_SET: usize = 1;
/// See [`LOG_SET`]; what lies in flash comes before disks.
const DISK_SET: usize = 2;

/// Names a block by the id of its memory, whatever the machine type is.
const PLAIN_NAME: &str = ",x-use-canonical-path-for-ramblock-id=off";

/// QEMU starts no programs, and changes neither privileges nor scheduling.
const SANDBOX: &str = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny";

impl VmSpec {
    /// The program and its arguments. QEMU is started stopped (`-S`), also for a first boot, so
    /// that it never runs before it is written down. Devices are the same with and without
    /// `incoming`.
    #[must_use]
    pub fn to_command(&self, launch: &Launch<'_>) -> Vec<OsString> {
        let qemu = self.fields.qemu.as_ref().unwrap_or(launch.qemu);
        let mut argv = Argv(vec![qemu.binary.clone().into_os_string()]);
        for folder in &qemu.firmware {
            argv.option("-L", folder);
        }
        let threads = if launch.debug_threads { ",debug-threads=on" } else { "" };
        argv.option("-name", format!("{}{threads}", self.name));
        argv.flags(&["-nodefaults", "-no-user-config", "-S", "-display", "none"]);
        if launch.sandbox {
            argv.option("-sandbox", SANDBOX);
        }
        let open = launch.descriptors;
        argv.option("-add-fd", added(open.log, LOG_SET, &escaped(launch.log)));
        argv.option("-object", self.memory_backend(open.memory));
        let fields = &self.fields;
        let machine = &fields.machine;
        let accel = &fields.accel;
        let flash = if self.flash.is_empty() { "" } else { ",pflash0=flash0,pflash1=flash1" };
        if let Some(entries) = &fields.dirty_ring {
            // An accelerator's own options do not go into -machine, and QEMU takes only one of the
            // two forms.
            argv.option("-machine", format!("{machine},memory-backend=pc.ram{flash}"));
            let entries = entries.get_ref();
            argv.option("-accel", format!("{accel},dirty-ring-size={entries}"));
        } else {
            argv.option(
                "-machine",
                format!("{machine},accel={accel},memory-backend=pc.ram{flash}"),
            );
        }
        argv.option("-m", format!("size={}k", self.memory_bytes >> 10));
        argv.option("-smp", fields.cpus.get_ref().to_string());
        if let Some(cpu) = &fields.cpu {
            argv.option("-cpu", self.cpu_model(cpu, launch.incoming));
        }
        argv.option("-chardev", format!("socket,id=rackferry-qmp,fd={}{ON}", open.qmp));
        argv.option("-qmp", "chardev:rackferry-qmp");
        self.push_serial(&mut argv, open);
        self.push_boot(&mut argv, open);
        self.push_devices(&mut argv, open);
        let begin = argv.0.len();
        argv.0.extend(self.extra_args().iter().map(OsString::from));
        for (firmware, fd) in self.firmware().iter().zip(&open.firmware) {
            argv.0[begin + firmware.argument] = firmware.renamed(&own_path(*fd));
        }
        if launch.incoming {
            argv.option("-incoming", "defer");
        }
        argv.0
    }

    /// Its flash and disks that the guest can write.
    pub fn writable(&self) -> impl Iterator<Item = &Disk> {
        self.flash.iter().chain(&self.fields.disks).filter(|disk| !disk.readonly)
    }

    /// The disk behind a block node of a QEMU that an agent has started.
    #[must_use]
    pub fn disk_of_node(&self, node: &str) -> Option<&Disk> {
        let number = |kind| node.strip_prefix(kind)?.parse::<usize>().ok();
        let flash = number("flash").and_then(|n| self.flash.get(n));
        flash.or_else(|| self.fields.disks.get(number("disk")?))
    }

    /// The disks that QEMU, started by an agent, knows by the numbers of descriptor sets.
    #[must_use]
    pub fn fd_sets(&self) -> FdSets {
        let disks = self.flash.iter().chain(&self.fields.disks);
        (DISK_SET..).zip(disks.map(|disk| disk.path.display().to_string())).collect()
    }

    /// QEMU's block of this memory is named `pc.ram`, as with a plain `-m`.
    fn memory_backend(&self, memfd: Option<RawFd>) -> String {
        let numa = self.fields.numa.as_ref().map_or_else(String::new, Numa::options);
        let kind = match memfd.map(own_path) {
            Some(path) => format!("file,id=pc.ram,mem-path={},share=on", path.display()),
            None => "ram,id=pc.ram".to_owned(),
        };
        // Machine types up to 3.1 put a path in front of the name, but not with a plain `-m`, which
        // such a VM was started with.
        let plain = if self.attach().is_some() { PLAIN_NAME } else { "" };
        format!("memory-backend-{kind},size={},prealloc=off{numa}{plain}", self.memory_bytes)
    }

    /// Under KVM a model leaves out what the host's CPU lacks, so that a guest would lose features
    /// when it moves: QEMU has to refuse to start it instead, unless the spec says otherwise. A VM
    /// that arrives runs with the features that it has: agents compare those.
    fn cpu_model(&self, cpu: &str, incoming: bool) -> String {
        let named = !matches!(cpu.split(',').next(), Some("host" | "max"));
        let silent = !cpu.split(',').any(|option| option.starts_with("enforce"));
        if self.needs().kvm && named && silent && !incoming {
            format!("{cpu},enforce")
        } else {
            cpu.to_owned()
        }
    }

    fn push_serial(&self, argv: &mut Argv, open: &Descriptors) {
        match (&self.serial, open.serial) {
            (Serial::File(path), Some(fd)) => {
                argv.option("-add-fd", added(fd, SERIAL_SET, &escaped(path)));
                let file = format!("file,id=serial0,path=/dev/fdset/{SERIAL_SET},append=on");
                argv.option("-chardev", file);
            }
            (Serial::Unix(_), Some(fd)) => {
                argv.option("-chardev", format!("socket,id=serial0,fd={fd}{ON}"));
            }
            _ => return argv.option("-serial", "none"),
        }
        argv.option("-serial", "chardev:serial0");
    }

    fn push_boot(&self, argv: &mut Argv, open: &Descriptors) {
        if let (Some(boot), Some((kernel, initrd))) = (&self.fields.boot, open.boot) {
            argv.option("-kernel", own_path(kernel));
            if let Some(initrd) = initrd {
                argv.option("-initrd", own_path(initrd));
            }
            argv.option("-append", &boot.append);
        }
    }

    fn push_devices(&self, argv: &mut Argv, open: &Descriptors) {
        let mut sets = DISK_SET..;
        for (n, (disk, fds)) in self.flash.iter().zip(&open.flash).enumerate() {
            argv.node(&format!("flash{n}"), &mut sets, disk, fds);
        }
        for (n, (disk, fds)) in self.fields.disks.iter().zip(&open.disks).enumerate() {
            argv.node(&format!("disk{n}"), &mut sets, disk, fds);
            argv.option("-device", format!("virtio-blk-pci,id=vd{n},drive=disk{n}"));
        }
        for (n, (nic, fds)) in self.fields.nics.iter().zip(&open.taps).enumerate() {
            let mac = nic.mac.replace(',', ",,");
            let standby = if nic.standby { ",failover=on" } else { "" };
            let device = format!("virtio-net-pci,id=nic{n},netdev=net{n},mac={mac}{standby}");
            if let [fd] = fds[..] {
                argv.option("-netdev", format!("tap,id=net{n},fd={fd}"));
                argv.option("-device", device);
            } else {
                let queues: Vec<String> = fds.iter().map(RawFd::to_string).collect();
                argv.option("-netdev", format!("tap,id=net{n},fds={}", queues.join(":")));
                // An interrupt for each queue, one for its settings, one for its controls.
                let vectors = 2 * fds.len() + 2;
                argv.option("-device", format!("{device},mq=on,vectors={vectors}"));
            }
        }
        for slot in self.slots() {
            argv.option("-device", slot);
        }
        if let Some(fd) = open.group {
            argv.option("-device", "virtio-serial-pci,id=rackferry-ports,max_ports=2");
            argv.option("-chardev", format!("socket,id=rackferry-group,fd={fd}{ON}"));
            let port = "virtserialport,bus=rackferry-ports.0,chardev=rackferry-group";
            argv.option("-device", format!("{port},name={GROUP_PORT}"));
        }
    }
}

/// QEMU has one driver for files, and another one for block devices.
fn file_driver(is_device: bool) -> &'static str {
    if is_device { "host_device" } else { "file" }
}

/// A value of QEMU's option that adds a descriptor to a set. `what` is for people, in `ps` and
/// `query-fdsets`.
fn added(number: RawFd, set: usize, what: &OsString) -> OsString {
    let mut value = OsString::from(format!("fd={number},set={set},opaque="));
    value.push(what);
    value
}

/// Whether an argument tells the QEMU with this log and this monitor from all others. Those of
/// earlier agents have the monitor in theirs.
pub(crate) fn is_of(argument: &[u8], log: &Path, monitor: &Path) -> bool {
    let log = OsString::from_iter([OsStr::new(",opaque="), &escaped(log)]);
    let earlier = OsString::from_iter([OsStr::new("unix:"), &escaped(monitor), ON.as_ref()]);
    let start = format!(",set={LOG_SET},");
    let has_set = argument.windows(start.len()).any(|part| part == start.as_bytes());
    (has_set && argument.ends_with(log.as_encoded_bytes()))
        || argument == earlier.as_encoded_bytes()
}

/// Whether an argument tells a QEMU that some agent has started from those of others.
pub(crate) fn is_of_an_agent(argument: &[u8]) -> bool {
    let set = format!(",set={LOG_SET},");
    let has_log = argument.windows(set.len()).any(|part| part == set.as_bytes());
    let monitor = format!("/qmp.sock{ON}");
    has_log && argument.ends_with(b"/qemu.log")
        || argument.starts_with(b"unix:") && argument.ends_with(monitor.as_bytes())
}

/// A socket QEMU listens on without waiting for a client.
const ON: &str = ",server=on,wait=off";

struct Argv(Vec<OsString>);

impl Argv {
    /// A block node of QEMU, which finds the disk open in the next set.
    fn node(&mut self, name: &str, sets: &mut RangeFrom<usize>, disk: &Disk, fds: &OpenDisk) {
        let set = sets.next().expect("sets do not end");
        let format = match disk.format() {
            DiskFormat::Raw => "raw",
            DiskFormat::Qcow2 => "qcow2",
        };
        let readonly = if disk.readonly { "on" } else { "off" };
        let driver = file_driver(fds.is_device);
        // QEMU takes of the set the one that is open as it needs it.
        for fd in [Some(fds.read), fds.write].into_iter().flatten() {
            self.option("-add-fd", added(fd, set, &escaped(&disk.path)));
        }
        let mut node = OsString::from(format!(
            "driver={format},node-name={name},read-only={readonly},\
             file.driver={driver},file.filename=/dev/fdset/{set}"
        ));
        if fds.discards {
            node.push(",discard=unmap");
        }
        if let Some(base) = &fds.base {
            let driver = file_driver(base.is_device);
            let format = base.format.replace(',', ",,");
            node.push(format!(",backing.driver={format},backing.file.driver={driver}"));
            node.push(",backing.file.filename=");
            node.push(escaped(&base.path));
        }
        self.option("-blockdev", node);
    }

    fn flags(&mut self, flags: &[&str]) {
        self.0.extend(flags.iter().map(OsString::from));
    }

    fn option(&mut self, name: &str, value: impl AsRef<OsStr>) {
        self.0.push(name.into());
        self.0.push(value.as_ref().to_owned());
    }
}

/// QEMU takes two commas for one inside of a value.
fn escaped(path: &Path) -> OsString {
    use std::os::unix::ffi::{OsStrExt, OsStringExt};
    let mut bytes = Vec::with_capacity(path.as_os_str().len());
    for byte in path.as_os_str().as_bytes() {
        bytes.extend(std::iter::repeat_n(*byte, if *byte == b',' { 2 } else { 1 }));
    }
    OsString::from_vec(bytes)
}

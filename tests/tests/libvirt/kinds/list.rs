//! The kinds of domains that sites have: one small domain of each.

use rackferry_tests::image::Qemu;
use rackferry_tests::libvirt::DISKS;

/// A domain that differs in one thing from an ordinary one. In its texts `FOLDER` stands for the
/// folder with the lab's files, `SHARED` for shared storage, `ADDRESS` for the address of its host.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// What it has, as the manual says.
    pub what: &'static str,
    pub name: &'static str,
    /// `virt-install` makes its XML, with these options.
    pub install: &'static [&'static str],
    pub boot: Boot,
    pub machine: &'static str,
    pub memory: &'static str,
    pub os: &'static str,
    pub features: &'static str,
    pub cpu: &'static str,
    pub devices: &'static str,
    pub more: &'static str,
    pub metadata: &'static str,
    /// Plugged in while it runs.
    pub plugged: &'static str,
    /// It has a definition, and starts with its host.
    pub persistent: bool,
    /// What its operator does with `virsh` while it runs.
    pub then: &'static str,
    /// libvirt knows of a snapshot.
    pub snapshot: bool,
}

/// The disk that a domain boots from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Boot {
    /// An image of this format on shared storage.
    Shared(&'static str),
    /// A volume of a pool there.
    SharedVolume,
    /// An image of this format on its host.
    Local(&'static str),
    /// A volume of a pool there.
    LocalVolume,
    /// An overlay there, on an image that both hosts have.
    LocalOverlay,
}

impl Boot {
    pub fn is_local(self) -> bool {
        !matches!(self, Self::Shared(_) | Self::SharedVolume)
    }

    pub fn format(self) -> &'static str {
        match self {
            Self::Shared(format) | Self::Local(format) => format,
            _ => "qcow2",
        }
    }
}

const PLAIN: Kind = Kind {
    what: "nothing special",
    name: "plain",
    install: &[],
    boot: Boot::Shared("raw"),
    machine: "pc-q35-7.2",
    memory: "",
    os: "<boot dev='hd'/>",
    features: "",
    cpu: "",
    devices: "",
    more: "",
    metadata: "",
    plugged: "",
    persistent: true,
    then: "",
    snapshot: false,
};

/// Domains of which `rackferry check` has to say that they move, or why not.
pub const KINDS: &[Kind] = &[
    PLAIN,
    Kind { what: "no definition (`virsh create`)", name: "transient", persistent: false, ..PLAIN },
    Kind { what: "a guest that is paused", name: "paused", then: "suspend NAME", ..PLAIN },
    Kind { what: "a name with capitals", name: "Win2019-DC", ..PLAIN },
    Kind { what: "a name with spaces", name: "web server", ..PLAIN },
    Kind { what: "a name that is not ASCII", name: "Büro-服务器", ..PLAIN },
    Kind {
        what: "a name of more than 63 characters",
        name: "ci-runner.build-farm.eu-central.infrastructure.example.org-0000000042",
        ..PLAIN
    },
    Kind {
        what: "a change that waits for its next start (`--config`)",
        name: "pending",
        then: "setmaxmem NAME 128M --config; setvcpus NAME 2 --maximum --config",
        ..PLAIN
    },
    Kind {
        what: "an ISO that was ejected",
        name: "ejected",
        devices: "<disk type='file' device='cdrom'><source file='FOLDER/cd.iso'/><target dev='sda' bus='sata'/><readonly/></disk>",
        then: "change-media NAME sda --eject --live",
        ..PLAIN
    },
    Kind {
        what: "shared memory (`memfd`)",
        name: "memfd",
        memory: "<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>",
        ..PLAIN
    },
    Kind {
        what: "a private `memfd` that is allocated at once",
        name: "private",
        memory: "<memoryBacking><source type='memfd'/><access mode='private'/><allocation mode='immediate'/></memoryBacking>",
        ..PLAIN
    },
    Kind {
        what: "memory that KSM must not merge",
        name: "unmerged",
        memory: "<memoryBacking><nosharepages/></memoryBacking>",
        ..PLAIN
    },
    Kind {
        what: "a CPU weight and quota, also if set while it runs",
        name: "weighted",
        metadata: "<cputune><shares>333</shares></cputune>",
        then: "schedinfo NAME --live cpu_shares=444 vcpu_quota=50000",
        ..PLAIN
    },
    Kind { what: "a local qcow2 image", name: "local", boot: Boot::Local("qcow2"), ..PLAIN },
    Kind {
        what: "a local raw image that is sparse",
        name: "sparse",
        boot: Boot::Local("raw"),
        ..PLAIN
    },
    Kind {
        what: "a user of its own (`<seclabel model='dac'>`), and a local disk",
        name: "user",
        boot: Boot::Local("qcow2"),
        metadata: "<seclabel type='static' model='dac' relabel='yes'><label>nobody:+65534</label></seclabel>",
        ..PLAIN
    },
    Kind {
        what: "a link to a manager's site in its description",
        name: "described",
        metadata: "<description>Came from https://kubevirt.io, see ovirt.org/vm</description>",
        ..PLAIN
    },
    Kind {
        what: "several NUMA cells",
        name: "cells",
        cpu: "<cpu><numa><cell id='0' cpus='0' memory='32' unit='MiB'/><cell id='1' memory='32' unit='MiB'/></numa></cpu>",
        ..PLAIN
    },
    Kind {
        what: "huge pages, if the target has as many",
        name: "huge",
        memory: "<memoryBacking><hugepages><page size='2048' unit='KiB'/></hugepages><source type='memfd'/><access mode='shared'/></memoryBacking>",
        ..PLAIN
    },
    Kind {
        what: "memory that was plugged in",
        name: "dimm",
        memory: "<maxMemory slots='4' unit='MiB'>1024</maxMemory>",
        cpu: "<cpu><numa><cell id='0' cpus='0' memory='64' unit='MiB'/></numa></cpu>",
        plugged: "<memory model='dimm'><target><size unit='MiB'>128</size><node>0</node></target></memory>",
        ..PLAIN
    },
    Kind {
        what: "a disk that was plugged in",
        name: "plugged",
        plugged: "<disk type='file' device='disk'><driver name='qemu' type='raw'/><source file='FOLDER/cd.iso'/><target dev='vdb' bus='virtio'/><readonly/></disk>",
        ..PLAIN
    },
    Kind {
        what: "UEFI with variables",
        name: "uefi",
        os: "<loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE.fd</loader><nvram template='/usr/share/OVMF/OVMF_VARS.fd'/>",
        ..PLAIN
    },
    Kind {
        what: "an emulated TPM, its state on the host's own disk",
        name: "tpm",
        devices: "<tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>",
        ..PLAIN
    },
    Kind {
        what: "qcow2 images that are based on others",
        name: "chain",
        devices: "<disk type='file' device='disk'><driver name='qemu' type='qcow2'/><source file='FOLDER/top.qcow2'/><target dev='vdb' bus='virtio'/><readonly/></disk>",
        ..PLAIN
    },
    Kind {
        what: "a LUKS disk on shared storage, its secret on both hosts",
        name: "luks",
        devices: "<disk type='file' device='disk'><driver name='qemu' type='raw' cache='none'/><source file='SHARED/luks.img'><encryption format='luks'><secret type='passphrase' uuid='5ec2e700-0000-4000-8000-000000000001'/></encryption></source><target dev='vdb' bus='virtio'/></disk>",
        ..PLAIN
    },
    Kind {
        what: "disks that QEMU reaches by the network, such as `nbd`",
        name: "nbd",
        devices: "<disk type='network' device='disk'><driver name='qemu' type='raw' cache='none'/><source protocol='nbd' name=''><host transport='unix' socket='FOLDER/nbd.sock'/></source><target dev='vdb' bus='virtio'/><readonly/></disk>",
        ..PLAIN
    },
    Kind {
        what: "block devices that are the same on both hosts",
        name: "block",
        devices: "<disk type='block' device='disk'><driver name='qemu' type='raw' cache='none'/><source dev='FOLDER/device'/><target dev='vdb' bus='virtio'/></disk>",
        ..PLAIN
    },
    Kind {
        what: "a disk on a file system that is not shared",
        name: "own-disk",
        devices: "<disk type='file' device='disk'><driver name='qemu' type='raw' cache='none'/><source file='FOLDER/own.img'/><target dev='vdb' bus='virtio'/></disk>",
        ..PLAIN
    },
    Kind {
        what: "a CD-ROM",
        name: "cdrom",
        devices: "<disk type='file' device='cdrom'><source file='FOLDER/cd.iso'/><target dev='sda' bus='sata'/><readonly/></disk>",
        ..PLAIN
    },
    Kind {
        what: "an empty CD-ROM drive",
        name: "tray",
        devices: "<disk type='file' device='cdrom'><target dev='sda' bus='sata'/><readonly/></disk>",
        ..PLAIN
    },
    Kind {
        what: "a floppy disk",
        name: "floppy",
        machine: "pc-i440fx-7.2",
        devices: "<disk type='file' device='floppy'><source file='FOLDER/floppy.img'/><target dev='fda' bus='fdc'/><readonly/></disk>",
        ..PLAIN
    },
    Kind {
        what: "a card with several queues on a bridge",
        name: "bridge",
        devices: "<interface type='bridge'><source bridge='br0'/><mac address='52:54:00:00:01:01'/><model type='virtio'/><driver queues='2'/></interface>",
        ..PLAIN
    },
    Kind {
        what: "a network of libvirt",
        name: "network",
        devices: "<interface type='network'><source network='lan'/><mac address='52:54:00:00:01:02'/><model type='virtio'/></interface>",
        ..PLAIN
    },
    Kind {
        what: "a bridge that the target does not have",
        name: "no-bridge",
        devices: "<interface type='bridge'><source bridge='br-here'/><mac address='52:54:00:00:01:03'/><model type='virtio'/></interface>",
        ..PLAIN
    },
    Kind {
        what: "macvtap",
        name: "macvtap",
        devices: "<interface type='direct'><source dev='eth0' mode='bridge'/><mac address='52:54:00:00:01:04'/><model type='virtio'/></interface>",
        ..PLAIN
    },
    Kind {
        what: "a folder of its host (9p, virtiofs)",
        name: "folder",
        devices: "<filesystem type='mount'><source dir='FOLDER'/><target dir='share'/></filesystem>",
        ..PLAIN
    },
    Kind {
        what: "Hyper-V features",
        name: "hyperv",
        features: "<hyperv mode='custom'><relaxed state='on'/><vapic state='on'/></hyperv>",
        ..PLAIN
    },
    Kind {
        what: "a `host-model` CPU",
        name: "host-model",
        cpu: "<cpu mode='host-model'/>",
        ..PLAIN
    },
    Kind {
        what: "CPUs that it is pinned to, if the target has them",
        name: "pinned",
        memory: "<cputune><vcpupin vcpu='0' cpuset='0-1'/></cputune>",
        ..PLAIN
    },
    Kind { what: "a snapshot", name: "snapshot", snapshot: true, ..PLAIN },
    Kind {
        what: "a serial port that writes to a file; it begins a new one",
        name: "serial",
        devices: "<serial type='file'><source path='/var/log/libvirt/serial.log'/></serial>",
        ..PLAIN
    },
    Kind {
        what: "a console that listens at 127.0.0.1 or 0.0.0.0",
        name: "vnc",
        devices: "<graphics type='vnc' port='-1' autoport='yes' listen='127.0.0.1'/><video><model type='vga'/></video>",
        ..PLAIN
    },
    Kind {
        what: "a console that listens at an address of its host",
        name: "vnc-here",
        devices: "<graphics type='vnc' port='-1' autoport='yes' listen='ADDRESS'/><video><model type='vga'/></video>",
        ..PLAIN
    },
    Kind {
        what: "arguments for QEMU (`qemu:commandline`)",
        name: "arguments",
        more: "<qemu:arg value='-device'/><qemu:arg value='virtio-rng-pci,addr=0x1e'/>",
        ..PLAIN
    },
    Kind {
        what: "sound, watchdog, random numbers, guest agent, USB tablet",
        name: "devices",
        devices: "<rng model='virtio'><backend model='random'>/dev/urandom</backend></rng><watchdog model='i6300esb'/><sound model='ich9'/><input type='tablet' bus='usb'/><channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>",
        ..PLAIN
    },
    Kind {
        what: "memory that it shares with others (`shmem`)",
        name: "shmem",
        devices: "<shmem name='shared'><model type='ivshmem-plain'/><size unit='M'>4</size></shmem>",
        ..PLAIN
    },
    Kind {
        what: "OpenStack, KubeVirt, oVirt or OpenNebula as its manager",
        name: "nova",
        metadata: "<metadata><nova:instance xmlns:nova='http://openstack.org/xmlns/libvirt/nova/1.1'/></metadata>",
        ..PLAIN
    },
    Kind {
        what: "`virt-install`'s defaults for Debian",
        name: "debian",
        install: &["--osinfo=debian11"],
        boot: Boot::Shared("qcow2"),
        ..PLAIN
    },
    Kind {
        what: "`virt-install`'s defaults for Ubuntu, on a local disk",
        name: "ubuntu",
        install: &["--osinfo=ubuntu22.04"],
        boot: Boot::Local("qcow2"),
        ..PLAIN
    },
    Kind {
        what: "`virt-install`'s defaults for RHEL 9",
        name: "rhel9",
        install: &["--osinfo=rhel9.0"],
        ..PLAIN
    },
    Kind {
        what: "`virt-install`'s defaults for CentOS 6",
        name: "centos6",
        install: &["--osinfo=centos6.10"],
        ..PLAIN
    },
    Kind {
        what: "`virt-install`'s defaults for Windows 10",
        name: "win10",
        install: &["--osinfo=win10"],
        ..PLAIN
    },
    Kind {
        what: "`virt-install`'s defaults for Windows XP",
        name: "winxp",
        install: &["--osinfo=winxp"],
        ..PLAIN
    },
    Kind {
        what: "`virt-install`'s defaults for FreeBSD",
        name: "freebsd",
        install: &["--osinfo=freebsd13.0"],
        ..PLAIN
    },
    Kind {
        what: "`virt-install`'s defaults for an unknown system",
        name: "generic",
        install: &["--osinfo=generic"],
        ..PLAIN
    },
    Kind {
        what: "`virt-install` without graphics",
        name: "headless",
        install: &["--osinfo=debian11", "--graphics=none", "--console=pty,target_type=serial"],
        ..PLAIN
    },
    Kind {
        what: "`virt-install` with a console password",
        name: "password",
        install: &["--osinfo=debian11", "--graphics=vnc,password=example"],
        ..PLAIN
    },
    Kind {
        what: "`virt-install` with SCSI, an I/O thread and a CPU topology",
        name: "tuned",
        install: &[
            "--osinfo=debian11",
            "--controller=scsi,model=virtio-scsi",
            "--disk=FOLDER/cd.iso,device=cdrom,bus=scsi",
            "--iothreads=1",
            "--vcpus=2,maxvcpus=4,sockets=1,cores=4",
        ],
        ..PLAIN
    },
    Kind {
        what: "`virt-install` with UEFI and a TPM",
        name: "secure",
        install: &[
            "--osinfo=win10",
            "--boot=loader=/usr/share/OVMF/OVMF_CODE.fd,loader.readonly=yes,loader.type=pflash,nvram.template=/usr/share/OVMF/OVMF_VARS.fd",
            "--tpm=emulator",
        ],
        ..PLAIN
    },
    Kind {
        what: "Cockpit's choices: a volume of the default pool, VNC, its own metadata",
        name: "cockpit",
        install: &[
            "--osinfo=fedora36",
            "--graphics=vnc,listen=127.0.0.1",
            "--metadata=title=Made in Cockpit",
        ],
        boot: Boot::LocalVolume,
        ..PLAIN
    },
    Kind {
        what: "Terraform's choices: a local volume, a cloud-init CD, a guest agent",
        name: "terraform",
        boot: Boot::LocalVolume,
        machine: "pc",
        features: "<apic/><pae/>",
        devices: "<disk type='file' device='cdrom'><source file='FOLDER/cd.iso'/><target dev='hdd' bus='ide'/><readonly/></disk><interface type='network'><source network='lan'/><mac address='52:54:00:00:01:05'/><model type='virtio'/></interface><console type='pty'/><channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel><rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>",
        ..PLAIN
    },
    Kind {
        what: "Terraform's choices with Ignition (`-fw_cfg`)",
        name: "ignition",
        boot: Boot::SharedVolume,
        machine: "pc",
        more: "<qemu:arg value='-fw_cfg'/><qemu:arg value='name=opt/com.coreos/config,file=FOLDER/boot.ign'/>",
        ..PLAIN
    },
    Kind {
        what: "Vagrant's choices: a local overlay on a box that both hosts have",
        name: "project_default",
        boot: Boot::LocalOverlay,
        machine: "pc",
        cpu: "<cpu mode='host-model'/>",
        devices: "<serial type='pty'/><graphics type='vnc' port='-1' autoport='yes' listen='127.0.0.1' keymap='en-us'/><video><model type='cirrus' vram='16384'/></video>",
        ..PLAIN
    },
    Kind {
        what: "an Ansible role's choices: a volume of a shared pool, a serial log",
        name: "ansible",
        boot: Boot::SharedVolume,
        devices: "<interface type='bridge'><source bridge='br0'/><mac address='52:54:00:00:01:06'/><model type='virtio'/></interface><serial type='file'><source path='/var/log/libvirt/ansible-console.log'/></serial>",
        ..PLAIN
    },
];

impl Kind {
    /// Firmware runs in it, not the guest of the tests.
    pub fn has_firmware(&self) -> bool {
        self.os.contains("loader") || self.install.iter().any(|option| option.contains("loader"))
    }

    /// The name of its boot disk.
    pub fn file(&self) -> String {
        format!(
            "{}.{}",
            self.name.replace(|c: char| !c.is_ascii_alphanumeric(), "_"),
            self.boot.format()
        )
    }

    /// The pool of its boot disk, if that is given as a volume; else its path.
    fn place(&self) -> Result<&'static str, String> {
        match self.boot {
            Boot::SharedVolume => Ok("vms"),
            Boot::LocalVolume => Ok("default"),
            Boot::Shared(_) => Err(format!("SHARED/{}", self.file())),
            Boot::Local(_) | Boot::LocalOverlay => Err(format!("{DISKS}/{}", self.file())),
        }
    }

    /// Its XML. `mark`: what ends its QEMU with the lab.
    pub fn xml(&self, number: usize, qemu: Qemu, (mark, value): (&str, &str)) -> String {
        let Self { name, machine, memory, os, features, cpu, devices, more, metadata, .. } = self;
        let (kind, source) = match self.place() {
            Ok(pool) => ("volume", format!("pool='{pool}' volume='{}'", self.file())),
            Err(path) => ("file", format!("file='{path}'")),
        };
        format!(
            "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>{name}</name><uuid>c0ffee00-0000-4000-8000-{number:012x}</uuid>{metadata}
  <memory unit='MiB'>64</memory>{memory}<vcpu>1</vcpu>
  <os><type arch='x86_64' machine='{machine}'>hvm</type>{os}</os>
  <features><acpi/>{features}</features>{cpu}
  <on_poweroff>destroy</on_poweroff>
  <devices><emulator>{emulator}</emulator>
    <disk type='{kind}' device='disk'><driver name='qemu' type='{format}' cache='none'/><source {source}/><target dev='vda' bus='virtio'/></disk>
    {devices}
  </devices>
  <qemu:commandline>{more}<qemu:env name='{mark}' value='{value}'/></qemu:commandline>
</domain>",
            emulator = qemu.binary().display(),
            format = self.boot.format(),
        )
    }

    /// The options with which `virt-install` prints its XML.
    pub fn options(&self, (mark, value): (&str, &str)) -> Vec<String> {
        let disk =
            self.place().map_or_else(|path| path, |pool| format!("vol={pool}/{}", self.file()));
        let own = [
            format!("--name={}", self.name),
            format!("--disk={disk},format={},cache=none", self.boot.format()),
            format!("--qemu-commandline=env={mark}={value}"),
        ];
        let all = ["--print-xml", "--import", "--virt-type=qemu", "--memory=64", "--vcpus=1"];
        let more = ["--network=network=lan", "--check=all=off"].iter().chain(self.install);
        own.into_iter().chain(all.iter().chain(more).map(|option| (*option).to_owned())).collect()
    }
}

//! The kinds of domains that sites have: one small domain of each.

use rackferry_tests::image::Qemu;

/// A domain that differs in one thing from an ordinary one. In its XML `FOLDER` stands for the folder with its files, `ADDRESS` for
/// the address of its host.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// What it has, as the manual says.
    pub what: &'static str,
    pub name: &'static str,
    pub machine: &'static str,
    pub memory: &'static str,
    pub os: &'static str,
    pub features: &'static str,
    pub cpu: &'static str,
    pub devices: &'static str,
    pub more: &'static str,
    pub metadata: &'static str,
    /// Plugged in while it runs: the coordinator asks a person whether that is meant.
    pub plugged: &'static str,
    /// It has a definition, and starts with its host.
    pub persistent: bool,
    /// Its operator has paused it.
    pub paused: bool,
    /// libvirt knows of a snapshot.
    pub snapshot: bool,
}

const PLAIN: Kind = Kind {
    what: "nothing special",
    name: "plain",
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
    paused: false,
    snapshot: false,
};

/// Domains of which `rackferry check` has to say that they move, or why not.
pub const KINDS: [Kind; 34] = [
    PLAIN,
    Kind { what: "no definition (`virsh create`)", name: "transient", persistent: false, ..PLAIN },
    Kind { what: "a guest that is paused", name: "paused", paused: true, ..PLAIN },
    Kind { what: "a name with capitals", name: "Win2019-DC", ..PLAIN },
    Kind { what: "a name with spaces", name: "web server", ..PLAIN },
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
];

impl Kind {
    /// Firmware runs in it, not the guest of the tests.
    pub fn has_firmware(&self) -> bool {
        self.os.contains("loader")
    }

    /// Its XML, for a host whose things have these names. `mark`: what ends its QEMU with the lab.
    pub fn xml(
        &self,
        number: usize,
        qemu: Qemu,
        mark: (&str, &str),
        names: &[(&str, &str)],
    ) -> String {
        let Self { name, machine, memory, os, features, cpu, devices, more, metadata, .. } = self;
        let xml = format!(
            "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>{name}</name><uuid>c0ffee00-0000-4000-8000-{number:012x}</uuid>{metadata}
  <memory unit='MiB'>64</memory>{memory}<vcpu>1</vcpu>
  <os><type arch='x86_64' machine='{machine}'>hvm</type>{os}</os>
  <features><acpi/>{features}</features>{cpu}
  <on_poweroff>destroy</on_poweroff>
  <devices><emulator>{emulator}</emulator>
    <disk type='file' device='disk'><driver name='qemu' type='raw'/><source file='FOLDER/boot.img'/><target dev='vda' bus='virtio'/><readonly/></disk>
    {devices}
  </devices>
  <qemu:commandline>{more}<qemu:env name='{}' value='{}'/></qemu:commandline>
</domain>",
            mark.0,
            mark.1,
            emulator = qemu.binary().display(),
        );
        with(&xml, names)
    }
}

/// A text with the names of a host.
pub fn with(text: &str, names: &[(&str, &str)]) -> String {
    names.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
}

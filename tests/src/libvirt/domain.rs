//! The lab's guests as libvirt domains.

use crate::image::{self, text};
use crate::lab::vm::{MACHINE, VmDef};
use crate::procs::MARK;

/// An ordinary domain: nothing in it was made for Rackferry. The lab's serial line and monitor are
/// beside what libvirt knows of, and the mark of the lab's processes in its environment.
pub(super) fn xml(def: &VmDef, prefix: &str) -> String {
    let uuid = def.name.bytes().fold(7_u64, |sum, byte| sum.wrapping_mul(31) + u64::from(byte));
    let arguments: String = [def.serial_arguments(), def.monitor_arguments()]
        .concat()
        .iter()
        .map(|argument| format!("<qemu:arg value='{argument}'/>"))
        .collect();
    format!(
        "<domain type='{kind}' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>{name}</name>
  <uuid>c0ffee00-0000-4000-8000-{uuid:012x}</uuid>
  <memory unit='KiB'>{memory}</memory>
  <vcpu>1</vcpu>
  <os>
    <type arch='x86_64' machine='{MACHINE}'>hvm</type>
    <kernel>{kernel}</kernel>
    <initrd>{initrd}</initrd>
    <cmdline>{cmdline}</cmdline>
  </os>
  <features><acpi/></features>
  <on_poweroff>destroy</on_poweroff>
  <devices>
    <emulator>{emulator}</emulator>
    <disk type='file' device='disk'>
      <driver name='qemu' type='raw'/>
      <source file='{disk}'/>
      <target dev='vda' bus='virtio'/>
      <readonly/>
    </disk>
    <interface type='bridge'>
      <source bridge='guests'/>
      <model type='virtio'/>
    </interface>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
    <video><model type='none'/></video>
  </devices>
  <qemu:commandline>{arguments}<qemu:env name='{MARK}' value='{prefix}'/></qemu:commandline>
</domain>
",
        kind = if def.accel == crate::lab::accel::Accel::Tcg { "qemu" } else { "kvm" },
        name = def.name,
        uuid = uuid & 0xffff_ffff_ffff,
        memory = def.memory_kib(),
        kernel = text(&image::kernel()),
        initrd = text(&image::initrd()),
        cmdline = def.kernel_arguments(),
        emulator = text(&def.qemu.binary()),
        disk = text(&image::disk(def.disk)),
    )
}

//! The VM spec: everything needed to start the same VM on any host.

pub mod arguments;
mod claims;
mod command;
mod descriptors;
mod device;
mod firmware;
mod named;
mod needs;
mod numa;
mod topology;
mod uefi;

use std::fmt;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use rackferry_migrator::memory::HugePages;
use rackferry_model::name::is_written_name;
use rackferry_text::unit::{self, show_size};
use serde::{Deserialize, Serialize};
use toml::Spanned;

use arguments::option_name;
use numa::Numa;
use uefi::Uefi;

pub use claims::Claims;
pub use command::Launch;
pub(crate) use command::{is_of, is_of_an_agent};
pub use descriptors::{Descriptors, OpenDisk};
pub use device::{Detach, Device};
pub(crate) use firmware::Firmware;
pub use needs::Needs;

/// Longest spec taken; specs also come from peers.
pub const SPEC_BYTES_MAX: usize = 64 << 10;
/// Longest name.
const NAME_BYTES_MAX: usize = 63;
/// Most virtual CPUs.
const CPUS_MAX: u32 = 1024;
/// Pairs of queues of a network card.
const NIC_QUEUES: RangeInclusive<u16> = 1..=256;
/// Entries of a dirty ring, as KVM takes them.
const DIRTY_RING: RangeInclusive<u32> = 1024..=65536;
/// Options the agent sets itself; QEMU takes each behind one dash or two.
const OWN_OPTIONS: [&str; 10] =
    ["incoming", "S", "machine", "M", "m", "smp", "name", "daemonize", "mem-path", "accel"];

/// Why a spec is refused.
#[derive(Debug, thiserror::Error)]
pub enum SpecError {
    /// Longer than 64 KiB.
    #[error("the spec is larger than {}", show_size(SPEC_BYTES_MAX as u64))]
    TooLong,
    /// Not TOML, or fields missing, unknown or of the wrong type.
    #[error("line {line}: {what}{}", advice.as_ref().map(|advice| format!(": {advice}")).unwrap_or_default())]
    Syntax {
        /// Line of the mistake, from 1.
        line: usize,
        what: String,
        /// What to write instead, if that is clear.
        advice: Option<String>,
    },
    /// A value that cannot be.
    #[error("line {line}: {field} = {value}: {advice}")]
    Field {
        /// Line of the value, from 1.
        line: usize,
        /// Name of the field.
        field: &'static str,
        value: String,
        /// What to write instead.
        advice: String,
    },
    /// A spec that was taken cannot be written again.
    #[error("cannot write the spec")]
    Write(#[from] toml::ser::Error),
}

/// A checked spec.
#[derive(Clone, Debug, PartialEq)]
pub struct VmSpec {
    name: String,
    memory_bytes: u64,
    needed_bytes: u64,
    huge_pages: Option<HugePages>,
    serial: Serial,
    flash: Vec<Disk>,
    fields: Fields,
    text: String,
}

/// The file as it is written.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    name: Spanned<String>,
    memory: Spanned<String>,
    #[serde(default = "default_machine")]
    machine: String,
    #[serde(default = "default_accel")]
    accel: String,
    dirty_ring: Option<Spanned<u32>>,
    #[serde(default = "one")]
    cpus: Spanned<u32>,
    cpu: Option<String>,
    hugepages: Option<Spanned<String>>,
    serial: Option<Spanned<String>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    group_port: bool,
    extra_args: Option<Spanned<Vec<String>>>,
    numa: Option<Numa>,
    qemu: Option<Qemu>,
    boot: Option<Boot>,
    uefi: Option<Uefi>,
    attach: Option<Attach>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    libvirt: bool,
    #[serde(default, rename = "disk", skip_serializing_if = "Vec::is_empty")]
    disks: Vec<Disk>,
    #[serde(default, rename = "nic", skip_serializing_if = "Vec::is_empty")]
    nics: Vec<Nic>,
    #[serde(default, rename = "device", skip_serializing_if = "Vec::is_empty")]
    devices: Vec<Device>,
}

/// A QEMU program.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Qemu {
    /// Path of the binary.
    pub binary: PathBuf,
    /// Folders of firmware, in the order they are searched; empty: built in.
    #[serde(default)]
    pub firmware: Vec<PathBuf>,
}

impl Default for Qemu {
    /// Red Hat's QEMU if the host has only that one.
    fn default() -> Self {
        let [usual, red_hat] =
            ["/usr/bin/qemu-system-x86_64", "/usr/libexec/qemu-kvm"].map(PathBuf::from);
        Self {
            binary: if !usual.exists() && red_hat.exists() { red_hat } else { usual },
            firmware: Vec::new(),
        }
    }
}

/// Direct boot of a Linux kernel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Boot {
    pub kernel: PathBuf,
    pub initrd: Option<PathBuf>,
    #[serde(default)]
    append: String,
}

/// A virtio disk; its file must be reachable on every host the VM may run on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Disk {
    /// Image file or block device.
    pub path: PathBuf,
    /// `raw` or `qcow2`; raw if it is not there.
    pub format: Option<DiskFormat>,
    /// Never written.
    #[serde(default)]
    pub readonly: bool,
}

impl Disk {
    /// How QEMU reads the image.
    pub fn format(&self) -> DiskFormat {
        self.format.unwrap_or_default()
    }
}

/// Format of a disk image.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskFormat {
    /// Plain bytes.
    #[default]
    Raw,
    /// QEMU's own format.
    Qcow2,
}

/// A virtio network card on a tap device that exists on every host the VM may run on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nic {
    /// Name of the tap device.
    pub tap: String,
    /// Hardware address; part of the VM, so never made up.
    pub mac: String,
    /// Pairs of queues that the guest sees.
    #[serde(default = "one", skip_serializing_if = "is_one_queue")]
    pub queues: Spanned<u16>,
    /// The guest uses it while a device with the same address is detached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub standby: bool,
}

fn one<T: From<u8>>() -> Spanned<T> {
    Spanned::new(0..0, 1.into())
}

fn is_one_queue(queues: &Spanned<u16>) -> bool {
    *queues.get_ref() == 1
}

/// A VM that was started outside of Rackferry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attach {
    /// Its QMP socket, with no other client.
    pub qmp: PathBuf,
}

/// Where the guest's serial port goes; a relative path lies in the VM's folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Serial {
    None,
    File(PathBuf),
    Unix(PathBuf),
}

fn default_machine() -> String {
    "q35".to_owned()
}

fn default_accel() -> String {
    "tcg".to_owned()
}

impl VmSpec {
    /// Reads and checks a spec.
    pub fn parse(text: &str) -> Result<Self, SpecError> {
        if text.len() > SPEC_BYTES_MAX {
            return Err(SpecError::TooLong);
        }
        let fields: Fields = toml::from_str(text).map_err(|error| syntax(text, &error))?;
        Self::check(fields, text)
    }

    fn check(fields: Fields, text: &str) -> Result<Self, SpecError> {
        let at = Place { text };
        check_name(&at, &fields.name, fields.libvirt)?;
        let huge_pages = fields.hugepages.as_ref().map(|size| huge_pages(&at, size)).transpose()?;
        let memory_bytes = memory_bytes(&at, &fields.memory, huge_pages)?;
        let serial = serial(&at, fields.serial.as_ref())?;
        let cpus = *fields.cpus.get_ref();
        if !(1..=CPUS_MAX).contains(&cpus) {
            return Err(at.refuse("cpus", &fields.cpus, format!("take 1 to {CPUS_MAX}")));
        }
        if let Some(args) = &fields.extra_args {
            check_extra_args(&at, args)?;
        }
        if let Some(numa) = &fields.numa {
            numa.check(&at)?;
        }
        if let Some(ring) = &fields.dirty_ring {
            check_dirty_ring(&at, ring, &fields.accel)?;
        }
        for nic in &fields.nics {
            if !NIC_QUEUES.contains(nic.queues.get_ref()) {
                let advice = format!("take {} to {}", NIC_QUEUES.start(), NIC_QUEUES.end());
                return Err(at.refuse("nic.queues", &nic.queues, advice));
            }
        }
        device::check(&at, &fields)?;
        Ok(Self {
            name: fields.name.get_ref().clone(),
            memory_bytes,
            needed_bytes: memory_bytes,
            huge_pages,
            serial,
            flash: fields.uefi.as_ref().map_or_else(Vec::new, Uefi::flash),
            text: text.to_owned(),
            fields,
        })
    }

    /// The same spec with the machine type QEMU really made, e.g. `pc-q35-7.2` for `q35`, and its
    /// options: another version of QEMU would take the short name for another machine.
    pub fn with_machine(&self, machine: &str) -> Result<Self, SpecError> {
        let rest = &self.fields.machine[machine_type(&self.fields.machine).len()..];
        let machine = format!("{machine}{rest}");
        let mut fields = Fields { machine, ..self.fields.clone() };
        for size in [Some(&mut fields.memory), fields.hugepages.as_mut()].into_iter().flatten() {
            *size.get_mut() = for_every_agent(size.get_ref());
        }
        Self::parse(&toml::to_string(&fields)?)
    }

    /// Name of the VM, unique in the fleet.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Bytes of guest memory.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Bytes of it that the VM counts with on a host.
    #[must_use]
    pub fn needed_bytes(&self) -> u64 {
        self.needed_bytes
    }

    /// The same spec of a domain that needs only so many bytes, as the rest is not plugged; 0: not
    /// known. Its text stays the same, which agents of all versions must agree on.
    #[must_use]
    pub fn needing(self, bytes: u64) -> Self {
        let is_less = (1..self.memory_bytes).contains(&bytes);
        Self { needed_bytes: if is_less { bytes } else { self.memory_bytes }, ..self }
    }

    /// Pages behind the guest memory when it is started by us.
    #[must_use]
    pub fn huge_pages(&self) -> Option<HugePages> {
        self.huge_pages
    }

    /// Machine type as written.
    #[must_use]
    pub fn machine(&self) -> &str {
        &self.fields.machine
    }

    pub(crate) fn serial(&self) -> &Serial {
        &self.serial
    }

    pub(crate) fn boot_files(&self) -> Option<&Boot> {
        self.fields.boot.as_ref()
    }

    fn extra_args(&self) -> &[String] {
        self.fields.extra_args.as_ref().map_or(&[], |args| args.get_ref().as_slice())
    }

    /// What lies in its flash: UEFI firmware and its variables, or nothing.
    pub(crate) fn flash(&self) -> &[Disk] {
        &self.flash
    }

    pub(crate) fn disks(&self) -> &[Disk] {
        &self.fields.disks
    }

    pub(crate) fn nics(&self) -> &[Nic] {
        &self.fields.nics
    }

    /// The file in the VM's folder that its serial port writes to; none if that is elsewhere, and
    /// its operator's to keep.
    pub(crate) fn serial_log(&self, dir: &Path) -> Option<PathBuf> {
        match &self.serial {
            Serial::File(path) if Some(path.as_os_str()) == path.file_name() => {
                Some(dir.join(path))
            }
            _ => None,
        }
    }

    /// How to reach the VM if it was started outside of Rackferry.
    #[must_use]
    pub fn attach(&self) -> Option<&Attach> {
        self.fields.attach.as_ref()
    }

    /// Whether the VM is a domain of libvirt, which starts its QEMU.
    #[must_use]
    pub fn is_domain(&self) -> bool {
        self.fields.libvirt
    }

    /// Whether the guest has the port by which its group is suspended.
    #[must_use]
    pub fn has_group_port(&self) -> bool {
        self.fields.group_port
    }

    /// The TOML text.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }
}

/// A size as agents of earlier versions read it, too: a whole number of a binary unit.
fn for_every_agent(size: &str) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let is_plain = |(unit, _): &(&str, u32)| {
        size.strip_suffix(unit).is_some_and(|number| number.trim_end().parse::<u64>().is_ok())
    };
    let bytes = unit::size(size).unwrap_or_default();
    let fits = |(_, shift): &&(&str, u32)| bytes > 0 && bytes.is_multiple_of(1 << shift);
    match units.iter().find(fits) {
        Some((unit, shift)) if !units.iter().any(is_plain) => format!("{}{unit}", bytes >> shift),
        _ => size.to_owned(),
    }
}

fn syntax(text: &str, error: &toml::de::Error) -> SpecError {
    let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or_default();
    let line = before.matches('\n').count();
    let here = text.lines().nth(line).unwrap_or_default();
    let tables = [("disk", "path"), ("nic", "tap"), ("device", "kind")];
    let (what, advice) = rackferry_text::toml::explain(error.message(), here, &tables);
    SpecError::Syntax { line: line + 1, what, advice }
}

/// Finds lines for complaints.
struct Place<'a> {
    text: &'a str,
}

impl Place<'_> {
    fn refuse<T: fmt::Debug>(
        &self,
        field: &'static str,
        value: &Spanned<T>,
        advice: impl Into<String>,
    ) -> SpecError {
        let before = self.text.get(..value.span().start).unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        SpecError::Field {
            line,
            field,
            value: format!("{:?}", value.get_ref()),
            advice: advice.into(),
        }
    }
}

/// A machine type as QEMU lists it: without options, and without Proxmox's revision (`+pve0`).
fn machine_type(machine: &str) -> &str {
    machine.split([',', '+']).next().unwrap_or_default()
}

/// A domain has the name that its operator has given it, also with capitals.
fn check_name(at: &Place<'_>, name: &Spanned<String>, is_domain: bool) -> Result<(), SpecError> {
    let text = name.get_ref();
    if is_domain && is_written_name(text) {
        return Ok(());
    }
    let known =
        |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, b'-' | b'_' | b'.');
    let fits = (1..=NAME_BYTES_MAX).contains(&text.len());
    if fits && text.bytes().all(known) && !text.starts_with('.') {
        return Ok(());
    }
    let advice = "use 1 to 63 characters of a-z 0-9 - _ . and do not begin with a dot";
    Err(at.refuse("name", name, advice))
}

fn check_extra_args(at: &Place<'_>, args: &Spanned<Vec<String>>) -> Result<(), SpecError> {
    let is_own = |arg: &&String| option_name(arg).is_some_and(|name| OWN_OPTIONS.contains(&name));
    let own = args.get_ref().iter().find(is_own);
    own.map_or(Ok(()), |option| {
        let advice = format!("the agent sets {option} itself: use the fields of the spec");
        Err(at.refuse("extra_args", args, advice))
    })
}

fn check_dirty_ring(at: &Place<'_>, ring: &Spanned<u32>, accel: &str) -> Result<(), SpecError> {
    let entries = *ring.get_ref();
    if accel != "kvm" {
        return Err(at.refuse("dirty_ring", ring, "needs accel = \"kvm\""));
    }
    if !DIRTY_RING.contains(&entries) || !entries.is_power_of_two() {
        let advice = "use a power of two from 1024 to 65536, or leave it out";
        return Err(at.refuse("dirty_ring", ring, advice));
    }
    Ok(())
}

fn huge_pages(at: &Place<'_>, size: &Spanned<String>) -> Result<HugePages, SpecError> {
    match unit::size(size.get_ref()) {
        Ok(0x20_0000) => Ok(HugePages::TwoMiB),
        Ok(0x4000_0000) => Ok(HugePages::OneGiB),
        _ => Err(at.refuse("hugepages", size, "use \"2MiB\" or \"1GiB\", or leave it out")),
    }
}

fn memory_bytes(
    at: &Place<'_>,
    memory: &Spanned<String>,
    huge: Option<HugePages>,
) -> Result<u64, SpecError> {
    let parsed = unit::size(memory.get_ref());
    // QEMU rounds up to it, and then refuses the memory that it is given.
    let multiple = huge.map_or(8 << 10, HugePages::bytes);
    match parsed {
        Ok(bytes) if bytes.is_multiple_of(multiple) && bytes <= 1 << 46 => Ok(bytes),
        Ok(_) => {
            let advice = format!("use a positive multiple of {}", unit::show_size(multiple));
            Err(at.refuse("memory", memory, advice))
        }
        Err(_) => Err(at.refuse("memory", memory, "write a size like \"256MiB\" or \"4GiB\"")),
    }
}

fn serial(at: &Place<'_>, serial: Option<&Spanned<String>>) -> Result<Serial, SpecError> {
    let Some(written) = serial else { return Ok(Serial::File("serial.log".into())) };
    match written.get_ref().split_once(':') {
        Some(("file", path)) if !path.is_empty() => Ok(Serial::File(path.into())),
        Some(("unix", path)) if !path.is_empty() => Ok(Serial::Unix(path.into())),
        None if written.get_ref() == "none" => Ok(Serial::None),
        _ => {
            let advice = "write \"file:PATH\", \"unix:PATH\" (a relative path lies in the VM's \
                          state directory) or \"none\"";
            Err(at.refuse("serial", written, advice))
        }
    }
}

#[cfg(test)]
mod tests;

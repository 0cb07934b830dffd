//! The elements of a domain's XML that Rackferry reads.

use std::path::PathBuf;

use quick_xml::DeError;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Image;
use crate::disks::drives::{Driver, Named, Target};

#[derive(Deserialize)]
pub struct Domain {
    #[serde(rename = "@type")]
    pub kind: String,
    pub name: String,
    pub memory: Memory,
    pub vcpu: Number,
    pub os: Os,
    pub cpu: Option<Cpu>,
    pub devices: Devices,
    #[serde(rename = "launchSecurity")]
    pub launch_security: Option<IgnoredAny>,
    pub commandline: Option<CommandLine>,
}

#[derive(Deserialize)]
pub struct Memory {
    #[serde(rename = "@unit")]
    pub unit: Option<String>,
    #[serde(rename = "$text")]
    pub amount: u64,
}

#[derive(Deserialize)]
pub struct Number {
    #[serde(rename = "$text")]
    pub value: u32,
}

#[derive(Deserialize)]
pub struct Cpu {
    #[serde(rename = "@mode")]
    pub mode: Option<String>,
}

#[derive(Deserialize)]
pub struct Os {
    pub r#type: Machine,
    pub kernel: Option<PathBuf>,
    pub initrd: Option<PathBuf>,
}

#[derive(Deserialize)]
pub struct Machine {
    #[serde(rename = "@machine")]
    pub machine: String,
}

#[derive(Deserialize)]
pub struct Devices {
    pub emulator: PathBuf,
    #[serde(default)]
    pub disk: Vec<Disk>,
    #[serde(default)]
    pub hostdev: Vec<IgnoredAny>,
    #[serde(default)]
    pub filesystem: Vec<IgnoredAny>,
    #[serde(default)]
    pub tpm: Vec<Tpm>,
    #[serde(default)]
    pub interface: Vec<Interface>,
    #[serde(default)]
    pub channel: Vec<Channel>,
    #[serde(default)]
    pub memory: Vec<Module>,
}

#[derive(Deserialize)]
pub struct Module {
    #[serde(rename = "@model")]
    pub model: String,
    pub target: Option<Sizes>,
}

#[derive(Deserialize)]
pub struct Sizes {
    pub size: Memory,
    pub requested: Option<Memory>,
    /// Only in the XML of a running domain.
    pub current: Option<Memory>,
}

#[derive(Deserialize)]
pub struct Interface {
    #[serde(rename = "@type")]
    pub kind: String,
    pub teaming: Option<Backend>,
}

#[derive(Deserialize)]
pub struct Channel {
    /// One by UDP has two.
    #[serde(default)]
    pub source: Vec<Socket>,
    pub target: Option<Port>,
}

#[derive(Deserialize)]
pub struct Socket {
    #[serde(rename = "@mode")]
    pub mode: Option<String>,
    #[serde(rename = "@path")]
    pub path: Option<PathBuf>,
}

#[derive(Deserialize)]
pub struct Port {
    #[serde(rename = "@name")]
    pub name: Option<String>,
}

#[derive(Deserialize)]
pub struct Tpm {
    pub backend: Backend,
}

#[derive(Deserialize)]
pub struct Backend {
    #[serde(rename = "@type")]
    pub kind: String,
    pub source: Option<IgnoredAny>,
}

#[derive(Deserialize)]
pub struct Disk {
    pub target: Option<Target>,
    pub driver: Option<Driver>,
    pub source: Option<Named>,
    pub readonly: Option<IgnoredAny>,
}

#[derive(Deserialize)]
pub struct CommandLine {
    #[serde(default)]
    pub arg: Vec<Argument>,
}

#[derive(Deserialize)]
pub struct Argument {
    #[serde(rename = "@value")]
    pub value: String,
}

impl Disk {
    pub fn image(self) -> Option<Image> {
        let source = self.source?;
        Some(Image {
            name: self.target.map(|target| target.name).unwrap_or_default(),
            path: source.file.or(source.dev)?,
            format: self.driver.and_then(|driver| driver.format).unwrap_or_else(|| "raw".into()),
            readonly: self.readonly.is_some(),
        })
    }
}

impl Module {
    pub fn unplugged(&self) -> Result<u64, DeError> {
        let Some(sizes) = self.target.as_ref().filter(|_| self.model == "virtio-mem") else {
            return Ok(0);
        };
        let bytes = |size: &Option<Memory>| size.as_ref().map_or(Ok(0), Memory::bytes);
        let used = bytes(&sizes.requested)?.max(bytes(&sizes.current)?);
        // No host has more, and sums of them stay numbers.
        Ok(sizes.size.bytes()?.saturating_sub(used).min(1 << 46))
    }
}

impl Memory {
    pub fn bytes(&self) -> Result<u64, DeError> {
        let shift = match self.unit.as_deref() {
            Some("b" | "bytes") => 0,
            None | Some("KiB" | "k") => 10,
            Some("MiB" | "M") => 20,
            Some("GiB" | "G") => 30,
            Some(other) => return Err(DeError::Custom(format!("{other} is no unit of memory"))),
        };
        Ok(self.amount.saturating_mul(1 << shift))
    }
}

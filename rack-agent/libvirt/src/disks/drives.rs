//! The disks in a domain's XML that are files or devices of its host, with the images that they are
//! based on.

use std::fmt;
use std::path::PathBuf;

use quick_xml::DeError;
use serde::Deserialize;
use serde::de::IgnoredAny;

/// How the XML names an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A file or a block device.
    Path(PathBuf),
    /// A volume of a storage pool: each host has its own path for it.
    Volume(Volume),
}

/// A volume of a storage pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// The pool's name.
    pub pool: String,
    /// Its name in the pool.
    pub name: String,
}

impl fmt::Display for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "volume {} of the pool {}", self.name, self.pool)
    }
}

/// An image that another one is based on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    /// None if QEMU reaches it by the network.
    pub source: Option<Source>,
    /// QEMU's name of its format.
    pub format: String,
}

/// What libvirt does if a host lacks the medium of a CD-ROM or floppy drive (`startupPolicy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Startup {
    /// libvirt refuses the domain. Other disks count as this: a migration needs them.
    Mandatory,
    /// libvirt leaves the drive empty in a migration, and refuses to boot.
    Requisite,
    /// libvirt leaves the drive empty.
    Optional,
}

/// A disk or CD-ROM of a domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drive {
    /// What libvirt calls it: `vda`.
    pub name: String,
    /// QEMU's name of its device. Only a running domain has it.
    pub alias: Option<String>,
    /// libvirt numbers each image anew that it gives to a running QEMU.
    pub index: Option<String>,
    /// The image in the drive.
    pub source: Source,
    /// QEMU's name of its format.
    pub format: String,
    /// Never written.
    pub readonly: bool,
    /// Several domains may write to it.
    pub shareable: bool,
    /// Its guest writes to an overlay, which ends with the domain.
    pub is_transient: bool,
    /// Its image opens only with a secret.
    pub encrypted: bool,
    /// The guest sees only a part of its image.
    pub is_slice: bool,
    /// QEMU reaches its volume over the network, and does not open the device.
    pub is_direct: bool,
    /// Whether libvirt may do without its image.
    pub startup: Startup,
    /// The nearest one first. None if the XML leaves them to the image's header, as definitions do.
    pub bases: Option<Vec<Base>>,
}

impl Drive {
    /// A plain file that a domain writes, and that is none of its disks.
    #[must_use]
    pub fn of_file(name: &str, path: PathBuf) -> Self {
        Self {
            name: name.to_owned(),
            alias: None,
            index: None,
            source: Source::Path(path),
            format: "raw".to_owned(),
            readonly: false,
            shareable: false,
            is_transient: false,
            encrypted: false,
            is_slice: false,
            is_direct: false,
            startup: Startup::Mandatory,
            bases: None,
        }
    }

    /// Bytes that a copy takes on its target, if the guest sees `bytes` and has `used` of them.
    /// QEMU writes zeros to the rest: qcow2 only notes them, and a raw file may allocate them.
    #[must_use]
    pub fn copy_takes(&self, bytes: u64, used: u64) -> u64 {
        if self.format == "qcow2" { used } else { bytes.max(used) }
    }

    /// The image that it is directly based on.
    #[must_use]
    pub fn base(&self) -> Option<&Base> {
        self.bases.as_ref()?.first()
    }
}

#[derive(Deserialize)]
struct Domain {
    devices: Devices,
}

#[derive(Deserialize)]
struct Devices {
    #[serde(default)]
    disk: Vec<Disk>,
}

#[derive(Deserialize)]
struct Disk {
    #[serde(rename = "@device", default)]
    device: String,
    target: Target,
    alias: Option<Alias>,
    #[serde(default)]
    driver: Driver,
    #[serde(default)]
    source: Named,
    #[serde(rename = "backingStore")]
    base: Option<Backing>,
    readonly: Option<IgnoredAny>,
    shareable: Option<IgnoredAny>,
    transient: Option<IgnoredAny>,
    encryption: Option<IgnoredAny>,
}

#[derive(Deserialize)]
pub struct Target {
    #[serde(rename = "@dev")]
    pub name: String,
}

#[derive(Deserialize)]
struct Alias {
    #[serde(rename = "@name")]
    name: String,
}

#[derive(Default, Deserialize)]
pub struct Driver {
    #[serde(rename = "@type")]
    pub format: Option<String>,
}

#[derive(Default, Deserialize)]
pub struct Named {
    #[serde(rename = "@file")]
    pub file: Option<PathBuf>,
    #[serde(rename = "@dev")]
    pub dev: Option<PathBuf>,
    #[serde(rename = "@protocol")]
    protocol: Option<IgnoredAny>,
    #[serde(rename = "@pool")]
    pool: Option<String>,
    #[serde(rename = "@volume")]
    volume: Option<String>,
    #[serde(rename = "@startupPolicy", default)]
    startup: String,
    #[serde(rename = "@index")]
    index: Option<String>,
    slices: Option<IgnoredAny>,
    #[serde(rename = "@mode", default)]
    pub mode: String,
    encryption: Option<IgnoredAny>,
}

/// Without a format it ends the chain.
#[derive(Deserialize)]
struct Backing {
    format: Option<Driver>,
    #[serde(default)]
    source: Named,
    #[serde(rename = "backingStore")]
    base: Option<Box<Backing>>,
}

impl Named {
    fn source(self) -> Option<Source> {
        let volume = self.pool.zip(self.volume).map(|(pool, name)| Volume { pool, name });
        volume.map(Source::Volume).or(self.file.or(self.dev).map(Source::Path))
    }
}

impl Backing {
    fn chain(self) -> Vec<Base> {
        let mut chain = Vec::new();
        let mut next = Some(self);
        while let Some(Self { format: Some(Driver { format: Some(format) }), source, base }) = next
        {
            chain.push(Base { source: source.source(), format });
            next = base.map(|base| *base);
        }
        chain
    }
}

impl Disk {
    fn drive(self) -> Option<Drive> {
        if self.source.protocol.is_some() {
            return self.below_network();
        }
        let startup = match (self.device.as_str(), self.source.startup.as_str()) {
            ("cdrom" | "floppy", "optional") => Startup::Optional,
            ("cdrom" | "floppy", "requisite") => Startup::Requisite,
            _ => Startup::Mandatory,
        };
        Some(Drive {
            startup,
            is_slice: self.source.slices.is_some(),
            is_direct: self.source.mode == "direct",
            name: self.target.name,
            index: self.source.index.clone(),
            alias: self.alias.map(|alias| alias.name),
            encrypted: self.encryption.is_some() || self.source.encryption.is_some(),
            source: self.source.source()?,
            format: self.driver.format.unwrap_or_else(|| "raw".to_owned()),
            readonly: self.readonly.is_some(),
            shareable: self.shareable.is_some(),
            is_transient: self.transient.is_some(),
            bases: self.base.map(Backing::chain),
        })
    }

    /// The first file or device that a network disk is based on. Each host may have another one under
    /// that name, so it counts as a disk that is only read.
    fn below_network(self) -> Option<Drive> {
        let mut base = self.base?;
        while base.source.protocol.is_some() {
            base = *base.base?;
        }
        let Backing { format, source, base } = base;
        let disk = Self {
            device: String::new(),
            target: self.target,
            alias: None,
            driver: format?,
            source,
            base: base.map(|base| *base),
            readonly: Some(IgnoredAny),
            shareable: None,
            transient: None,
            encryption: None,
        };
        disk.drive()
    }
}

/// Reads the XML of a domain as libvirt writes it. Empty drives are left out, and so are
/// [disks on the network](super::remotes), except for their bases on this host.
pub fn drives(xml: &str) -> Result<Vec<Drive>, DeError> {
    let domain: Domain = quick_xml::de::from_str(xml)?;
    Ok(domain.devices.disk.into_iter().filter_map(Disk::drive).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(inner: &str) -> Option<Drive> {
        let xml =
            format!("<domain><devices><disk>{inner}<target dev='vda'/></disk></devices></domain>");
        drives(&xml).unwrap().pop()
    }

    #[test]
    fn images_are_named_by_path_or_by_pool() {
        let source = |inner| read(inner).map(|drive| drive.source);
        assert_eq!(source("<source dev='/dev/a'/>"), Some(Source::Path("/dev/a".into())));
        let volume = Volume { pool: "vms".into(), name: "a".into() };
        assert_eq!(source("<source pool='vms' volume='a'/>"), Some(Source::Volume(volume)));
        assert_eq!(source("<source protocol='nbd'><host name='h'/></source>"), None);
        assert_eq!(source(""), None);
    }

    #[test]
    fn a_chain_is_read_to_its_end() {
        let bases = |chain: &str| read(&format!("<source file='/a'/>{chain}")).unwrap().bases;
        assert_eq!(bases(""), None);
        assert_eq!(bases("<backingStore/>"), Some(Vec::new()));
        let two = "<backingStore type='file'><format type='qcow2'/><source file='/b'/>
            <backingStore type='network'><format type='raw'/><source protocol='nbd'/><backingStore/></backingStore></backingStore>";
        let near = Base { source: Some(Source::Path("/b".into())), format: "qcow2".into() };
        assert_eq!(bases(two), Some(vec![near, Base { source: None, format: "raw".into() }]));
    }

    #[test]
    fn a_file_below_a_network_disk_is_a_disk_that_is_only_read() {
        let on = |top: &str, format: &str, base: &str| {
            format!("{top}<backingStore><format type='{format}'/>{base}</backingStore>")
        };
        let remote = "<source protocol='rbd' name='vms/a'/>";
        let files = on("<source file='/b'/>", "raw", "<source file='/c'/><backingStore/>");
        for chain in
            [on(remote, "qcow2", &files), on(remote, "qcow2", &on(remote, "qcow2", &files))]
        {
            let Drive { source, format, readonly, bases, .. } = read(&chain).unwrap();
            assert_eq!((source, &*format, readonly), (Source::Path("/b".into()), "qcow2", true));
            let last = Base { source: Some(Source::Path("/c".into())), format: "raw".into() };
            assert_eq!(bases, Some(vec![last]));
        }
        assert_eq!(read(&on(remote, "raw", &format!("{remote}<backingStore/>"))), None);
    }

    #[test]
    fn encryption_is_found_in_both_of_its_places() {
        let is = |inner| read(inner).unwrap().encrypted;
        assert!(is("<source file='/a'/><encryption format='luks'/>"));
        assert!(is("<source file='/a'><encryption format='luks'><secret/></encryption></source>"));
        assert!(!is("<source file='/a'/>"));
    }

    #[test]
    fn a_copy_counts_in_full_unless_it_stays_sparse() {
        let takes = |driver: &str| {
            read(&format!("<driver {driver}/><source file='/a'/>")).unwrap().copy_takes(100, 1)
        };
        assert_eq!([takes("type='raw'"), takes("type='raw' discard='unmap'")], [100, 100]);
        assert_eq!(takes("type='qcow2'"), 1);
    }

    #[test]
    fn only_a_medium_may_be_missing() {
        let of = |device: &str, policy: &str| {
            let xml = format!(
                "<domain><devices><disk device='{device}'><source file='/a' startupPolicy='{policy}'/>
                 <target dev='sda'/></disk></devices></domain>"
            );
            drives(&xml).unwrap()[0].startup
        };
        assert_eq!(of("cdrom", "optional"), Startup::Optional);
        assert_eq!(of("floppy", "requisite"), Startup::Requisite);
        assert_eq!([of("cdrom", "mandatory"), of("disk", "optional")], [Startup::Mandatory; 2]);
    }

    #[test]
    fn a_volume_of_iscsi_may_be_reached_without_its_device() {
        let is_direct = |mode: &str| {
            let xml = format!(
                "<domain><devices><disk><source pool='san' volume='unit:0:0:1' mode='{mode}'/>
                 <target dev='vda'/></disk></devices></domain>"
            );
            drives(&xml).unwrap()[0].is_direct
        };
        assert_eq!([is_direct("direct"), is_direct("host")], [true, false]);
    }
}

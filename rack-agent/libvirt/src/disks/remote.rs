//! The images in a domain's XML that are no files or devices of its host: QEMU gets their blocks
//! from a server.

use std::fmt;
use std::net::IpAddr;

use quick_xml::DeError;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::drives::{Driver, Target};

/// An image on a server: a disk, a base or data file of one, or firmware.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Remote {
    /// What it is to the domain: `vda`, `a base of vda`.
    pub part: String,
    /// libvirt's name of the protocol: `rbd`, `iscsi`, `nbd`.
    pub protocol: String,
    /// Its name on the server; empty for the only export.
    pub name: String,
    /// The snapshot of it that is meant, at Ceph; else empty.
    pub snapshot: String,
    /// QEMU's name of its format; empty if the XML does not say.
    pub format: String,
    /// Its contents open only with a secret.
    pub is_encrypted: bool,
    /// The guest sees only a part of it, and the rest may be another's.
    pub is_slice: bool,
    /// Another image is based on it.
    pub is_base: bool,
    /// Its header may name a base that the XML does not.
    pub may_hide_base: bool,
    /// The same for a data file.
    pub may_hide_data: bool,
    /// The guest writes to it.
    pub is_written: bool,
    /// Other guests may write to it too.
    pub is_shareable: bool,
    /// Each with its port, if the XML has one.
    pub servers: Vec<String>,
    /// The path of its server's socket, if it has one; else empty.
    pub socket: String,
    /// QEMU reaches the server by TLS.
    pub has_tls: bool,
    /// The XML leaves it to the host's `qemu.conf` whether QEMU uses TLS.
    pub leaves_tls_open: bool,
    /// The name of iSCSI's initiator; empty for QEMU's own.
    pub initiator: String,
    /// Ceph's file of settings; empty for the host's usual one.
    pub config: String,
    /// Who QEMU logs in as; empty if the XML does not say.
    pub user: String,
    /// libvirt's secret with that user's key, by its UUID or else by its usage.
    pub secret_uuid: String,
    pub secret_usage: String,
}

impl Remote {
    /// The name or address of each server, with its port or else with the usual one.
    pub fn addresses<'a>(&'a self, usual: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.servers.iter().map(move |server| {
            let with_port = server.rsplit_once(':').filter(|_| !server.ends_with(']'));
            let (name, port) = with_port.unwrap_or((server, usual));
            (name.trim_matches(['[', ']']), port)
        })
    }

    /// Whether the guest would lose data on another image in its place. On another CD-ROM it loses
    /// none.
    #[must_use]
    pub fn matters(&self) -> bool {
        self.is_written || self.is_base
    }

    /// Whether its format has a header, which may name further images.
    #[must_use]
    pub fn has_header(&self) -> bool {
        has_header(&self.format)
    }

    /// Whether its server is named by a socket or a loopback address, so that each host has another.
    #[must_use]
    pub fn is_host_relative(&self) -> bool {
        self.addresses("").any(|(name, _)| {
            let name = name.to_ascii_lowercase();
            let address = name.parse::<IpAddr>().map(|it| it.to_canonical());
            address.is_ok_and(|it| it.is_loopback() || it.is_unspecified())
                || matches!(name.split('.').next(), Some("" | "localhost" | "ip6-localhost"))
        })
    }
}

fn has_header(format: &str) -> bool {
    matches!(format, "qcow2" | "qed" | "vmdk")
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.part, format!("{} {}", self.protocol, self.name).trim_end())
    }
}

#[derive(Deserialize)]
struct Domain {
    #[serde(default)]
    os: Os,
    #[serde(default)]
    devices: Devices,
}

#[derive(Default, Deserialize)]
struct Os {
    loader: Option<Image>,
    nvram: Option<Image>,
}

#[derive(Default, Deserialize)]
struct Devices {
    #[serde(default)]
    disk: Vec<Image>,
}

#[derive(Deserialize)]
struct Image {
    #[serde(rename = "@type", default)]
    kind: String,
    target: Option<Target>,
    source: Option<Source>,
    /// A disk names its format here, and the images behind it in the next field.
    driver: Option<Driver>,
    format: Option<Driver>,
    encryption: Option<IgnoredAny>,
    /// Older definitions have it beside the source.
    auth: Option<Auth>,
    readonly: Option<IgnoredAny>,
    shareable: Option<IgnoredAny>,
    #[serde(rename = "backingStore")]
    base: Option<Box<Image>>,
}

#[derive(Deserialize)]
struct Source {
    #[serde(rename = "@protocol")]
    protocol: Option<String>,
    #[serde(rename = "@name", default)]
    name: String,
    #[serde(rename = "@namespace", default)]
    namespace: String,
    #[serde(rename = "@tls", default)]
    tls: String,
    #[serde(default)]
    snapshot: Name,
    #[serde(default)]
    initiator: Initiator,
    encryption: Option<IgnoredAny>,
    slices: Option<IgnoredAny>,
    #[serde(default)]
    host: Vec<Host>,
    #[serde(default)]
    config: Config,
    auth: Option<Auth>,
    #[serde(rename = "dataStore")]
    data: Option<Box<Image>>,
}

#[derive(Deserialize)]
struct Host {
    #[serde(rename = "@name", default)]
    name: String,
    #[serde(rename = "@port")]
    port: Option<String>,
    #[serde(rename = "@socket")]
    socket: Option<String>,
}

#[derive(Default, Deserialize)]
struct Name {
    #[serde(rename = "@name", default)]
    name: String,
}

#[derive(Default, Deserialize)]
struct Initiator {
    #[serde(default)]
    iqn: Name,
}

#[derive(Default, Deserialize)]
struct Config {
    #[serde(rename = "@file", default)]
    file: String,
}

#[derive(Default, Deserialize)]
struct Auth {
    #[serde(rename = "@username", default)]
    user: String,
    #[serde(default)]
    secret: Secret,
}

#[derive(Default, Deserialize)]
struct Secret {
    #[serde(rename = "@uuid", default)]
    uuid: String,
    #[serde(rename = "@usage", default)]
    usage: String,
}

impl Host {
    fn server(self) -> String {
        let name = if self.name.contains(':') { format!("[{}]", self.name) } else { self.name };
        self.port.map(|port| format!("{name}:{port}")).unwrap_or(name)
    }
}

impl Image {
    /// Adds this image and those behind it. `role` says what this one is to the domain.
    fn collect(self, owner: &str, role: Remote, all: &mut Vec<Remote>) {
        if let Some(source) = self.source {
            let Auth { user, secret } = source.auth.or(self.auth).unwrap_or_default();
            // A process of the host serves such a disk, and nothing tells from where.
            let served = (self.kind == "vhostuser").then(|| "vhost-user".to_owned());
            if let Some(protocol) = source.protocol.or(served) {
                let name = match source.name.split_once('/') {
                    Some((pool, image)) if !source.namespace.is_empty() => {
                        format!("{pool}/{}/{image}", source.namespace)
                    }
                    _ => source.name,
                };
                let leaves_tls_open = protocol == "nbd" && source.tls.is_empty();
                let format = self.driver.or(self.format).and_then(|driver| driver.format);
                all.push(Remote {
                    protocol,
                    name,
                    snapshot: source.snapshot.name,
                    may_hide_base: self.base.is_none() && format.as_deref().is_some_and(has_header),
                    may_hide_data: source.data.is_none()
                        && format.as_deref().is_some_and(has_header),
                    format: format.unwrap_or_default(),
                    is_encrypted: self.encryption.is_some() || source.encryption.is_some(),
                    is_slice: source.slices.is_some(),
                    socket: source.host.iter().find_map(|it| it.socket.clone()).unwrap_or_default(),
                    has_tls: source.tls == "yes",
                    leaves_tls_open,
                    initiator: source.initiator.iqn.name,
                    servers: source.host.into_iter().map(Host::server).collect(),
                    config: source.config.file,
                    user,
                    secret_uuid: secret.uuid,
                    secret_usage: secret.usage,
                    ..role.clone()
                });
            }
            if let Some(data) = source.data {
                data.collect(
                    owner,
                    Remote { part: format!("a data file of {owner}"), ..role },
                    all,
                );
            }
        }
        if let Some(base) = self.base {
            let part = format!("a base of {owner}");
            base.collect(owner, Remote { part, is_base: true, ..Remote::default() }, all);
        }
    }
}

/// Reads the XML of a domain as libvirt writes it.
pub fn remotes(xml: &str) -> Result<Vec<Remote>, DeError> {
    let Domain { os, devices } = quick_xml::de::from_str(xml)?;
    let mut all = Vec::new();
    let mut add = |owner: &str, is_written, image: Image| {
        let is_shareable = image.shareable.is_some();
        let role = Remote { part: owner.to_owned(), is_written, is_shareable, ..Remote::default() };
        image.collect(owner, role, &mut all);
    };
    os.loader.into_iter().for_each(|image| add("the firmware", false, image));
    os.nvram.into_iter().for_each(|image| add("the UEFI variables", true, image));
    for mut disk in devices.disk {
        let name = disk.target.take().map(|target| target.name).unwrap_or_default();
        add(&name, disk.readonly.is_none(), disk);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(os: &str, kind: &str, disk: &str) -> Vec<Remote> {
        remotes(&format!(
            "<domain><os>{os}</os><devices><disk type='{kind}'>{disk}<target dev='vda'/></disk></devices></domain>"
        ))
        .unwrap()
    }

    fn labels(os: &str, kind: &str, disk: &str) -> String {
        read(os, kind, disk).iter().map(Remote::to_string).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn every_protocol_is_found_in_every_place() {
        for protocol in ["rbd", "iscsi", "nbd", "gluster", "nfs", "https", "ftp", "ssh", "unheard"]
        {
            let source =
                format!("<source protocol='{protocol}' name='a/b'><host name='h'/></source>");
            let file = "<source file='/a'/>";
            let base = |inner: &str| format!("{file}<backingStore>{inner}</backingStore>");
            let data = format!("<source file='/a'><dataStore>{source}</dataStore></source>");
            for (os, disk, part) in [
                (String::new(), source.clone(), "vda"),
                (String::new(), base(&source), "a base of vda"),
                (String::new(), base(&base(&source)), "a base of vda"),
                (String::new(), data, "a data file of vda"),
                (
                    format!("<nvram type='network'>{source}</nvram>"),
                    file.into(),
                    "the UEFI variables",
                ),
                (format!("<loader>{source}</loader>"), file.into(), "the firmware"),
            ] {
                assert_eq!(labels(&os, "", &disk), format!("{part} ({protocol} a/b)"));
            }
        }
        assert_eq!(labels("", "vhostuser", "<source type='unix' path='/s'/>"), "vda (vhost-user)");
        let files = "<loader type='pflash'>/code</loader><nvram template='/t'>/vars</nvram>";
        assert_eq!(labels(files, "file", "<source file='/a'/><backingStore/>"), "");
    }

    #[test]
    fn each_image_of_a_chain_has_its_own_format_and_snapshot() {
        let disk = "<driver type='qcow2'/><encryption format='luks'/>
            <source protocol='iscsi' name='iqn/1'><initiator><iqn name='me'/></initiator></source>
            <backingStore><format type='raw'/>
            <source protocol='rbd' name='vms/base' namespace='shop'><snapshot name='1'/></source></backingStore>";
        let [top, base] = &read("", "network", disk)[..] else { panic!("not two images") };
        assert_eq!((&*top.format, &*top.initiator, top.is_encrypted), ("qcow2", "me", true));
        assert_eq!((&*base.format, &*base.snapshot, base.is_encrypted), ("raw", "1", false));
        assert_eq!(base.name, "vms/shop/base");
    }

    #[test]
    fn an_image_at_ceph_has_all_that_qemu_logs_in_with() {
        let auth = "<auth username='libvirt'><secret type='ceph' usage='key'/></auth>";
        let source = |inner: &str| {
            format!(
                "<source protocol='rbd' name='vms/db'><host name='m1' port='6789'/><host name='fd00::1'/>
                 <config file='/etc/c.conf'/>{inner}</source>"
            )
        };
        let expected = Remote {
            part: "vda".into(),
            protocol: "rbd".into(),
            name: "vms/db".into(),
            is_written: true,
            servers: vec!["m1:6789".into(), "[fd00::1]".into()],
            config: "/etc/c.conf".into(),
            user: "libvirt".into(),
            secret_usage: "key".into(),
            ..Remote::default()
        };
        for disk in [source(auth), format!("{auth}{}", source(""))] {
            assert_eq!(read("", "network", &disk), std::slice::from_ref(&expected));
        }
    }
}

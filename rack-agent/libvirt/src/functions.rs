//! Virtual functions of domains: interfaces on networks that are pools of functions
//! (`<forward mode='hostdev'>`).
//!
//! They are detached before a domain moves. A note in the running domain's metadata says which: it
//! moves with the domain, and outlives agents, so whoever runs the domain afterwards knows what to
//! attach.

use quick_xml::escape::escape;
use quick_xml::events::Event;
use quick_xml::{DeError, Reader};
use serde::Deserialize;

/// Namespace of the note.
pub const NOTE: &str = "urn:rackferry:detached";
/// The prefix that the note has in a domain's XML.
pub const NOTE_PREFIX: &str = "rackferry-detached";

/// An interface of a domain on a network of libvirt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// Its hardware address, which tells it from others.
    pub mac: String,
    pub network: String,
    /// The element of the interface in the domain's XML.
    pub xml: String,
    /// The domain has it now.
    pub is_attached: bool,
    /// The note names it.
    pub is_noted: bool,
}

#[derive(Deserialize)]
struct Element {
    #[serde(rename = "@type")]
    kind: String,
    mac: Mac,
    source: Source,
}

#[derive(Deserialize)]
struct Mac {
    #[serde(rename = "@address")]
    address: String,
}

#[derive(Deserialize)]
struct Source {
    #[serde(rename = "@network")]
    network: String,
}

/// The elements at a path below the root, each as it is written.
fn elements<'a>(xml: &'a str, path: &[&str]) -> Vec<&'a str> {
    let mut reader = Reader::from_str(xml);
    let mut open = Vec::new();
    let mut found = Vec::new();
    loop {
        let at = reader.buffer_position() as usize;
        match reader.read_event() {
            Ok(Event::Start(tag)) => open.push((tag.name().as_ref().to_owned(), at)),
            Ok(Event::End(_)) => {
                let is_it = open.iter().skip(1).map(|(name, _)| name).eq(path);
                let start = open.pop().filter(|_| is_it).map(|(_, start)| start);
                found.extend(start.map(|start| &xml[start..reader.buffer_position() as usize]));
            }
            Ok(Event::Eof) | Err(_) => return found,
            Ok(_) => {}
        }
    }
}

fn interface(xml: &str, is_attached: bool) -> Option<Interface> {
    let Element { kind, mac, source } = quick_xml::de::from_str(xml).ok()?;
    let mac = mac.address;
    let network = source.network;
    let is_noted = !is_attached;
    (kind == "network" && xml.starts_with("<interface ")).then(|| Interface {
        mac,
        network,
        xml: xml.to_owned(),
        is_attached,
        is_noted,
    })
}

/// The interfaces on networks that a domain has or should have, by hardware address. `xml`: as
/// other hosts can take it.
#[must_use]
pub fn interfaces(xml: &str) -> Vec<Interface> {
    let attached = elements(xml, &["devices", "interface"]).into_iter();
    let mut all: Vec<Interface> = attached.filter_map(|xml| interface(xml, true)).collect();
    let note = format!("{NOTE_PREFIX}:all");
    let entry = format!("{NOTE_PREFIX}:one");
    let noted = elements(xml, &["metadata", &note, &entry]).into_iter();
    let noted = noted.filter_map(|entry| quick_xml::de::from_str::<String>(entry).ok());
    for noted in noted.filter_map(|xml| interface(&xml, false)) {
        // A standby card has the same address, on another network.
        match all.iter_mut().find(|one| (&one.mac, &one.network) == (&noted.mac, &noted.network)) {
            Some(attached) => attached.is_noted = true,
            None => all.push(noted),
        }
    }
    all.sort_by(|a, b| (&a.mac, &a.network).cmp(&(&b.mac, &b.network)));
    all
}

/// The note that names these interfaces; none if there are none.
pub fn note<'a>(interfaces: impl IntoIterator<Item = &'a Interface>) -> Option<String> {
    let entry = |one: &Interface| format!("<one>{}</one>", escape(one.xml.as_str()));
    let entries: String = interfaces.into_iter().map(entry).collect();
    (!entries.is_empty()).then(|| format!("<all>{entries}</all>"))
}

/// A network that hands out virtual functions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    pub name: String,
    /// The PCI addresses of its functions.
    pub functions: Vec<String>,
    /// How many of them domains have.
    pub used: u32,
}

#[derive(Deserialize)]
struct Network {
    name: String,
    #[serde(rename = "@connections", default)]
    connections: u32,
    forward: Option<Forward>,
}

#[derive(Deserialize)]
struct Forward {
    #[serde(rename = "@mode")]
    mode: Option<String>,
    #[serde(default)]
    address: Vec<Address>,
}

#[derive(Deserialize)]
struct Address {
    #[serde(rename = "@domain")]
    domain: String,
    #[serde(rename = "@bus")]
    bus: String,
    #[serde(rename = "@slot")]
    slot: String,
    #[serde(rename = "@function")]
    function: String,
}

impl Pool {
    /// Reads the XML of an active network as libvirt writes it; none if that is no pool.
    pub fn read(xml: &str) -> Result<Option<Self>, DeError> {
        let Network { name, connections, forward } = quick_xml::de::from_str(xml)?;
        let address = |Address { domain, bus, slot, function }| {
            format!("{domain}:{bus}:{slot}.{function}").replace("0x", "")
        };
        let pool = forward.filter(|forward| forward.mode.as_deref() == Some("hostdev"));
        let functions = pool.map(|pool| pool.address.into_iter().map(address).collect());
        Ok(functions.map(|functions| Self { name, functions, used: connections }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FUNCTION: &str = "<interface type='network'>
      <mac address='52:54:00:00:00:02'/><source network='R&amp;D'/><vlan><tag id='7'/></vlan>
    </interface>";
    const OTHERS: &str = "<interface type='network'><mac address='52:54:00:00:00:02'/><source network='lan'/></interface>
        <interface type='bridge'><mac address='52:54:00:00:00:03'/><source bridge='br0'/></interface>";

    fn domain(metadata: &str, devices: &str) -> String {
        format!("<domain><metadata>{metadata}</metadata><devices>{devices}</devices></domain>")
    }

    /// libvirt gives each element of a note its prefix.
    fn as_kept(note: &str) -> String {
        let note = note.replace("</", "\0").replace('<', &format!("<{NOTE_PREFIX}:"));
        note.replace('\0', &format!("</{NOTE_PREFIX}:"))
    }

    #[test]
    fn a_domain_has_the_same_interfaces_while_one_is_detached() {
        let before = interfaces(&domain("", &format!("{OTHERS}{FUNCTION}")));
        let networks: Vec<_> = before.iter().map(|one| one.network.as_str()).collect();
        assert_eq!(networks, ["R&D", "lan"]);
        let note = as_kept(&note(&before[..1]).unwrap());
        let asked = interfaces(&domain(&note, &format!("{FUNCTION}{OTHERS}")));
        assert_eq!(asked, [Interface { is_noted: true, ..before[0].clone() }, before[1].clone()]);
        let gone = Interface { is_noted: true, is_attached: false, ..before[0].clone() };
        assert_eq!(interfaces(&domain(&note, OTHERS)), [gone, before[1].clone()]);
    }

    /// A note comes from another host, and is attached by root.
    #[test]
    fn a_note_names_nothing_but_interfaces_on_networks() {
        for other in [
            "<disk type='network'><mac address='x'/><source network='n' file='/etc/shadow'/></disk>",
            "<interface type='hostdev'><mac address='x'/><source network='n'/></interface>",
        ] {
            let note = as_kept(&format!("<all><one>{}</one></all>", escape(other)));
            assert_eq!(interfaces(&domain(&note, "")), [], "{other}");
        }
    }

    #[test]
    fn pools_are_told_from_other_networks() {
        let xml = "<network connections='1'><name>fabric</name><forward mode='hostdev' managed='yes'><pf dev='eth2'/>
            <address type='pci' domain='0x0000' bus='0x01' slot='0x10' function='0x2'/></forward></network>";
        let pool = Pool { name: "fabric".into(), functions: vec!["0000:01:10.2".into()], used: 1 };
        assert_eq!(Pool::read(xml).unwrap(), Some(pool));
        for other in ["<forward mode='nat'/>", "<forward/>", ""] {
            let xml = format!("<network><name>n</name>{other}</network>");
            assert_eq!(Pool::read(&xml).unwrap(), None);
        }
    }
}

//! A display that listens at an address of the primary's host must not keep a domain from having a
//! backup. There it listens on loopback: any other address could expose it to a new network.

use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener};

use super::Handover;
use crate::metrics::Fallback;

pub const MOVED: &str =
    "its display listens at an address that this host lacks, and will listen at 127.0.0.1 here";

/// The definition stays as it is, as with `virsh migrate --xml`.
pub fn adapt(vm: &str, handover: &mut Handover) {
    if to_loopback(&mut handover.offer.xml) {
        Fallback::DisplayOnLoopback.report(vm, MOVED);
    }
}

/// True if that has changed the XML.
pub fn to_loopback(xml: &mut String) -> bool {
    let is_foreign = |ip: IpAddr| {
        TcpListener::bind((ip, 0)).is_err_and(|it| it.kind() == ErrorKind::AddrNotAvailable)
    };
    let new = replace(xml, is_foreign);
    std::mem::replace(xml, new) != *xml
}

/// libvirt writes attributes in single quotes, and no `<` in text.
fn replace(xml: &str, is_foreign: impl Fn(IpAddr) -> bool) -> String {
    let of_tag = |tag: &str| {
        let key = match tag.split(' ').next()? {
            "graphics" => " listen='",
            "listen" => " address='",
            _ => return None,
        };
        let (before, rest) = tag.split_once(key)?;
        let (address, after) = rest.split_once('\'')?;
        is_foreign(address.parse().ok()?).then(|| format!("{before}{key}127.0.0.1'{after}"))
    };
    let tags = xml.split('<').map(|tag| of_tag(tag).unwrap_or_else(|| tag.to_owned()));
    tags.collect::<Vec<_>>().join("<")
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_displays_at_foreign_addresses_change() {
        let xml = |at: &str| {
            format!(
                "<ip address='10.0.0.1'/><graphics type='spice' listen='0.0.0.0'/>\
                 <graphics type='vnc' listen='{at}'><listen type='address' address='{at}'/>"
            )
        };
        assert_eq!(super::replace(&xml("10.0.0.1"), |ip| !ip.is_unspecified()), xml("127.0.0.1"));
    }
}

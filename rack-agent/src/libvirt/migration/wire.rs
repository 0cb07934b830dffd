//! The offer of a domain as it is sent: flags, disks that are copied, libvirt's cookie, the XML.

use rackferry_libvirt::moves::Offer;
use rackferry_migrator_protocol::frame::{FrameError, Put, Reader};

use crate::libvirt::Handover;

const PERSISTENT: u8 = 1;
const AUTOSTART: u8 = 2;
/// Agents of earlier versions ignore it.
const PAUSED: u8 = 4;
/// Disks are copied. Agents that know nothing of it find no domain's XML behind.
const COPIES: u8 = 8;
/// The source sends the definition if the target asks for it. Agents of earlier versions ignore it.
const DEFINITION_FOLLOWS: u8 = 16;
/// Agents of earlier versions ignore it.
const SENDS_BASES: u8 = 32;

pub(super) fn encode(handover: &Handover) -> serde_json::Result<Vec<u8>> {
    let Handover { offer, autostart, copied, .. } = handover;
    let flags = [
        (PERSISTENT, offer.persistent),
        (AUTOSTART, *autostart),
        (PAUSED, offer.paused),
        (SENDS_BASES, handover.sends_bases),
        (COPIES, !copied.is_empty()),
    ];
    let mut out = Vec::new();
    let set = flags.into_iter().filter(|(_, is)| *is);
    out.put_u8(set.fold(DEFINITION_FOLLOWS, |all, (flag, _)| all | flag));
    if !copied.is_empty() {
        let copied = serde_json::to_vec(copied)?;
        out.put_u32(copied.len() as u32);
        out.extend_from_slice(&copied);
    }
    out.put_u32(offer.cookie.len() as u32);
    out.extend_from_slice(&offer.cookie);
    out.extend_from_slice(offer.xml.as_bytes());
    Ok(out)
}

/// An offer without its definition, and whether that follows.
pub(super) fn decode(payload: &[u8]) -> Result<(Handover, bool), FrameError> {
    let mut reader = Reader::new(payload);
    let flags = reader.u8()?;
    let is = |flag: u8| flags & flag != 0;
    let mut copied = Vec::new();
    if is(COPIES) {
        let length = reader.count(1)?;
        copied = serde_json::from_slice(reader.bytes(length)?).map_err(|_| FrameError::Text)?;
    }
    let length = reader.count(1)?;
    let cookie = reader.bytes(length)?.to_vec();
    let xml = str::from_utf8(reader.rest()).map_err(|_| FrameError::Text)?.to_owned();
    let offer = Offer { xml, cookie, persistent: is(PERSISTENT), paused: is(PAUSED) };
    let handover = Handover {
        offer,
        autostart: is(AUTOSTART),
        copied,
        sends_bases: is(SENDS_BASES),
        definition: None,
    };
    Ok((handover, is(DEFINITION_FOLLOWS)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_arrives_as_it_was_made() {
        let xml = "<domain/>".into();
        let cookie = b"<qemu-migration/>\0".into();
        let offer = Offer { xml, cookie, persistent: false, paused: true };
        let disk = r#"[{"name":"vda","path":"/srv/a.img","format":"raw","bytes":9,"used":7}]"#;
        for copied in [Vec::new(), serde_json::from_str(disk).unwrap()] {
            let made = Handover {
                offer: offer.clone(),
                autostart: true,
                copied,
                sends_bases: true,
                definition: None,
            };
            let sent = encode(&made).unwrap();
            assert_eq!(decode(&sent).unwrap(), (made, true));
            for end in 0..20 {
                assert!(decode(&sent[..end]).is_err(), "{end} bytes");
            }
        }
    }

    #[test]
    fn an_offer_of_an_earlier_agent_has_no_definition() {
        let (Handover { offer, autostart, .. }, follows) = decode(b"\x03\0\0\0\0<d/>").unwrap();
        assert!(offer.persistent && autostart && !offer.paused && !follows);
    }
}

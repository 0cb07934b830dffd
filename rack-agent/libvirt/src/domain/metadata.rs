//! What programs have noted in a domain's `<metadata>`.

use quick_xml::NsReader;
use quick_xml::events::Event;
use quick_xml::name::{Namespace, ResolveResult};

/// Namespace of the element of `<metadata>` that has a domain's labels.
const LABELS: &str = "urn:rackferry:labels";
/// A version follows.
const NOVA: &str = "http://openstack.org/xmlns/libvirt/nova/";

/// libvirt keeps one element in `<metadata>` for each program, by its namespace.
pub(super) fn namespaces_of_metadata(xml: &str) -> Vec<String> {
    let mut reader = NsReader::from_str(xml);
    let mut depth = 0_usize;
    let mut is_inside = false;
    let mut found = Vec::new();
    loop {
        let (namespace, tag, is_open) = match reader.read_resolved_event() {
            Ok((namespace, Event::Start(tag))) => (namespace, tag, true),
            Ok((namespace, Event::Empty(tag))) => (namespace, tag, false),
            Ok((_, Event::End(_))) => {
                depth = depth.saturating_sub(1);
                continue;
            }
            Ok((_, Event::Eof)) | Err(_) => return found,
            Ok(_) => continue,
        };
        match (depth, namespace) {
            (1, _) => is_inside = tag.name().as_ref() == "metadata",
            (2, ResolveResult::Bound(Namespace(name))) if is_inside => found.push(name.to_owned()),
            _ => {}
        }
        depth += usize::from(is_open);
    }
}

/// The labels in a domain's metadata: the words of Rackferry's element, whatever it is called.
#[must_use]
pub fn labels(xml: &str) -> Vec<String> {
    let mut reader = NsReader::from_str(xml);
    // How many open elements are Rackferry's, or inside it.
    let mut inside = 0_usize;
    let mut text = String::new();
    loop {
        match reader.read_resolved_event() {
            Ok((namespace, Event::Start(_))) => {
                if inside > 0 || namespace == ResolveResult::Bound(Namespace(LABELS)) {
                    inside += 1;
                }
            }
            Ok((_, Event::End(_))) if inside > 0 => {
                inside -= 1;
                text.push(' ');
            }
            Ok((_, Event::Text(words))) if inside > 0 => text.push_str(&words),
            Ok((_, Event::Eof)) | Err(_) => break,
            Ok(_) => {}
        }
    }
    text.replace(',', " ").split_whitespace().map(str::to_owned).collect()
}

/// The id of the project that Nova has noted as a domain's owner.
#[must_use]
pub fn nova_project(xml: &str) -> Option<String> {
    let mut reader = NsReader::from_str(xml);
    loop {
        match reader.read_resolved_event().ok()? {
            (ResolveResult::Bound(Namespace(name)), Event::Start(tag) | Event::Empty(tag))
                if name.starts_with(NOVA) && tag.local_name().as_ref() == "project" =>
            {
                return crate::needs::attribute(&tag, "uuid");
            }
            (_, Event::Eof) => return None,
            _ => {}
        }
    }
}

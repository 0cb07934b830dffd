//! A line in a definition that keeps libvirt from starting the domain (decision 103).
//!
//! libvirt defines a domain with an unknown security model, but refuses to start it, before it
//! touches any disk. Its error quotes the model.

const LINE: &str = "  <seclabel type='none' model='rackferry: this copy of a protected domain must \
                    not start, see rackferry doctor'/>\n";

pub fn is_in(xml: &str) -> bool {
    xml.contains(LINE)
}

/// `xml` is as libvirt writes it.
pub fn set(xml: &str, is_barred: bool) -> String {
    let mut xml = xml.replace(LINE, "");
    if let Some(end) = xml.rfind("</domain>").filter(|_| is_barred) {
        xml.insert_str(end, LINE);
    }
    xml
}

//! A line in a definition that keeps libvirt from starting the domain (decisions 103, 128 and 134).
//!
//! libvirt defines a domain with an unknown security model, but refuses to start it, before it
//! touches any disk. Its error quotes the model.

const OF_PAIR: &str = "  <seclabel type='none' model='rackferry: this copy of a protected domain must \
                    not start, see rackferry doctor'/>\n";
const OF_MOVE: &str = "  <seclabel type='none' model='rackferry: this domain was handed over to another \
                       host and must not start here, see rackferry doctor'/>\n";
const OF_ARRIVAL: &str = "  <seclabel type='none' model='rackferry: this domain may still be on another \
                          host and must not start here, see rackferry doctor'/>\n";
const ALL: [&str; 3] = [OF_PAIR, OF_MOVE, OF_ARRIVAL];

pub fn is_in(xml: &str) -> bool {
    ALL.into_iter().any(|line| xml.contains(line))
}

/// Whether it has the bar of a migration's source.
pub fn is_moved(xml: &str) -> bool {
    xml.contains(OF_MOVE)
}

/// Whether it has the bar of a move's target.
pub fn is_arriving(xml: &str) -> bool {
    xml.contains(OF_ARRIVAL)
}

/// Bars a copy of a protected domain, or lifts any bar. `xml` is as libvirt writes it.
pub fn set(xml: &str, is_barred: bool) -> String {
    with(xml, if is_barred { OF_PAIR } else { "" })
}

/// Bars the source of a migration.
pub fn set_moved(xml: &str) -> String {
    with(xml, OF_MOVE)
}

/// Bars the target of a move. The definition of a backup keeps the bar that it has.
pub fn set_arriving(xml: &str) -> String {
    if is_in(xml) { xml.to_owned() } else { with(xml, OF_ARRIVAL) }
}

fn with(xml: &str, line: &str) -> String {
    let mut xml = ALL.into_iter().fold(xml.to_owned(), |xml, bar| xml.replace(bar, ""));
    if let Some(end) = xml.rfind("</domain>") {
        xml.insert_str(end, line);
    }
    xml
}

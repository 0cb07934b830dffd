//! Table of the memory content that a rack's VMs share.

use rackferry_model::{counted, view::RackDetail};

use crate::units::{bytes, saved_percent};

/// Other racks that are named.
const NAMED: usize = 10;

/// What a rack's VMs have in common, in plain words.
pub fn detail(rack: &RackDetail) -> String {
    let mut text = format!(
        "Rack {}  {}, {} with {} of memory",
        rack.rack,
        counted(rack.hosts, "host"),
        counted(rack.vms, "VM"),
        bytes(rack.vm_memory_bytes)
    );
    let mut line = |name: &str, value: String| text += &format!("\n  {name:<10} {value}");
    if rack.vms_known == 0 {
        line("contents", "unknown: no VM has been scanned yet".to_owned());
        return text;
    }
    let alone = rack.alone_bytes;
    let together = rack.together_bytes;
    let shared = saved_percent(alone, together).unwrap_or(0.0);
    line(
        "contents",
        format!("{} compressed, each VM by itself; {shared:.0} % less together", bytes(alone)),
    );
    line("to move", format!("{} to a rack that has none of it", bytes(together)));
    for part in rack.elsewhere.iter().take(NAMED) {
        let has = 100.0 * part.bytes as f64 / together.max(1) as f64;
        let left = bytes(together.saturating_sub(part.bytes));
        line(&part.rack, format!("has {has:.0} % already: {left} cross"));
    }
    if let Some(unknown) = rack.vms.checked_sub(rack.vms_known).filter(|unknown| *unknown > 0) {
        line(
            "unknown",
            format!("memory content of {}, which is not counted here", counted(unknown, "VM")),
        );
    }
    text
}

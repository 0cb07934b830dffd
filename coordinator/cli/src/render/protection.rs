//! Protected VMs.

use std::collections::BTreeMap;

use rackferry_model::protection::{Protection, ProtectionState};

use super::{dash, json::resulting, table};
use crate::{
    exit::Code,
    units::{bytes, millis},
};

pub fn list(all: &[Protection]) -> String {
    if all.is_empty() {
        return "No VM is protected.".to_owned();
    }
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let rows = all.iter().map(|one| {
        let pause_us = one.figures.paused_us.checked_div(one.figures.checkpoints);
        vec![
            one.vm.to_string(),
            one.mode.to_string(),
            one.state.to_string(),
            one.host.to_string(),
            or_dash(one.backup_host.as_ref().map(ToString::to_string)),
            or_dash(one.checkpoint_age_ms.map(millis)),
            or_dash(pause_us.map(|us| millis(us.div_ceil(1000)))),
            dash(one.figures.wire_bytes, bytes(one.figures.wire_bytes)),
            one.reason.clone(),
        ]
    });
    let header = ["vm", "mode", "state", "host", "backup", "age", "pause", "sent", "reason"];
    table(&header, &["age", "pause", "sent"], rows)
}

/// A paragraph for `status`; empty if no VM is protected.
pub fn summary(all: &[Protection]) -> String {
    let ready = all.iter().filter(|one| one.state.0 == Some(ProtectionState::Protected)).count();
    match all.len() {
        0 => String::new(),
        all => format!(
            "\n\nProtected VMs with a ready backup: {ready} of {all} (rackferry protection list)"
        ),
    }
}

pub fn json(all: &[Protection], code: Code) -> String {
    resulting(code, BTreeMap::from([("protections", all)]))
}

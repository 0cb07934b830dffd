//! The VMs of a host that is recovered.

use rackferry_model::protection::Restart;
use serde_json::json;

use super::{json::resulting, table};
use crate::exit::Code;

pub fn list(host: &str, all: &[Restart], is_over: bool) -> String {
    if all.is_empty() {
        return format!(
            "{host} {}.",
            if is_over { "has no VM to restart" } else { "is being fenced" }
        );
    }
    let rows = all.iter().map(|one| {
        let host = one.host.as_deref().unwrap_or("-").to_owned();
        vec![one.vm.clone(), one.state.to_string(), host, one.reason.clone()]
    });
    table(&["vm", "state", "host", "reason"], &[], rows)
}

pub fn json(all: &[Restart], code: Code) -> String {
    resulting(code, json!({"restarts": all}))
}

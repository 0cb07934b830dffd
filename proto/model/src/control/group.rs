//! What a coordinator and the guests of a group tell each other while the group is suspended.
//! Agents pass it on; on a guest's port each message is its serde form, one line of JSON.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::VmName;
use crate::word::words;

/// The name of the virtio-serial port.
pub const GROUP_PORT: &str = "org.rackferry.group.0";
/// Most VMs of a group: each of them gets the addresses of all.
pub const GROUP_VMS_MAX: usize = 256;
/// The longest address of a guest, and the longest reason that it gives, in bytes.
pub const GUEST_TEXT_MAX: usize = 4096;

words! {
    /// The steps of a suspension, in their order. No guest gets a step before all have done the one
    /// before.
    #[serde(rename_all = "snake_case")]
    Step {
        /// Report whether the application could be suspended.
        Prepare = "prepare",
        /// Send nothing new, and wait until everything that was sent has arrived.
        Suspend = "suspend",
        /// Close the devices.
        Close = "close",
        /// Open the devices again, and report the new address.
        Reopen = "reopen",
        /// Connect to the new addresses, and work again.
        Resume = "resume",
        /// Work again with the old connections: no guest was ordered to close them.
        Cancel = "cancel",
    }
}

/// The new addresses of a group's guests.
pub type Table = BTreeMap<VmName, String>;

/// What a guest is to do. It is repeated each second, which renews the guest's lease. An order for
/// suspension 0 only asks for a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestOrder {
    /// The guest's own VM.
    pub vm: VmName,
    /// The number of the suspension. Those of a group rise.
    pub suspension: u64,
    pub step: Step,
    /// With [`Step::Resume`]: the guests that have opened their devices again.
    #[serde(default)]
    pub table: Arc<Table>,
}

/// How far a guest is with the newest order. It answers each order with this, and sends it with
/// each change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestReport {
    /// The suspension that the order belongs to; 0: there was no order.
    pub suspension: u64,
    /// The step that the order asks for.
    pub step: Step,
    /// What became of it.
    #[serde(flatten)]
    pub state: StepState,
}

/// What became of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum StepState {
    /// The step is under way.
    Busy,
    Done {
        /// With [`Step::Reopen`]: how the others reach the guest, in its application's own words.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        address: String,
    },
    /// The step has failed, or the guest has ended the suspension by itself.
    Failed {
        /// For people.
        why: String,
    },
}

/// Whether a text can be a guest's address: one line of a table.
pub fn is_address(text: &str) -> bool {
    text.len() <= GUEST_TEXT_MAX && !text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Guests keep the daemon that they were installed with.
    #[test]
    fn the_lines_of_the_port_stay_as_they_are() {
        let table = Arc::new(Table::from([("a".into(), "x".to_owned())]));
        let order = GuestOrder { vm: "a".into(), suspension: 3, step: Step::Resume, table };
        let line = r#"{"vm":"a","suspension":3,"step":"resume","table":{"a":"x"}}"#;
        assert_eq!(serde_json::to_string(&order).unwrap(), line);
        for (state, rest) in [
            (StepState::Busy, r#""busy""#),
            (StepState::Done { address: String::new() }, r#""done""#),
            (StepState::Done { address: "x".to_owned() }, r#""done","address":"x""#),
            (StepState::Failed { why: "no".to_owned() }, r#""failed","why":"no""#),
        ] {
            let line = format!(r#"{{"suspension":3,"step":"reopen","state":{rest}}}"#);
            let report = GuestReport { suspension: 3, step: Step::Reopen, state };
            assert_eq!(serde_json::from_str::<GuestReport>(&line).unwrap(), report);
        }
    }
}

//! QMP commands for devices that a VM gives up before its migration, and for the shutdown that some
//! of them need.

use std::time::Duration;

use qapi::qmp::{
    ShutdownAction, device_add, device_del, device_list_properties, set_action, system_powerdown,
    system_reset,
};
use serde_json::Value;
use tokio::time::timeout;

use super::hardware::Child;
use super::{DEFAULT_TIMEOUT, Event, Qmp, QmpError, RunState};

/// The place of devices with an id in QEMU's tree.
const NAMED: &str = "/machine/peripheral";
/// QEMU maps all guest memory for a device of the host before it answers, which takes long for a
/// large VM with small pages.
const PLUG_LIMIT: Duration = Duration::from_secs(600);

/// A value of `-device` as JSON of the property's type: from 9.2 on, QEMU takes no text for numbers
/// and switches.
fn typed(value: &str, kind: &str) -> Value {
    let is_number = kind == "size" || kind.starts_with("int") || kind.starts_with("uint");
    let number = || {
        if let Some(digits) = value.strip_prefix("0x") {
            return i64::from_str_radix(digits, 16).ok();
        }
        let unit = "KMGT".find(value.chars().last()?.to_ascii_uppercase());
        let digits = &value[..value.len() - usize::from(unit.is_some())];
        digits.parse::<i64>().ok()?.checked_mul(unit.map_or(1, |unit| 1 << (10 * (unit + 1))))
    };
    match (kind, value) {
        ("bool", "on" | "yes" | "true") => true.into(),
        ("bool", "off" | "no" | "false") => false.into(),
        _ => is_number.then(number).flatten().map_or_else(|| value.into(), Value::from),
    }
}

impl Qmp {
    /// Ids of the VM's devices. Cancel safe.
    pub async fn devices(&self) -> Result<Vec<String>, QmpError> {
        let found = self.children(NAMED).await?;
        Ok(found.into_iter().map(|child| child.name).collect())
    }

    /// Gives the VM a device, described as for QEMU's option `-device`.
    pub async fn plug(&self, id: &str, bus: &str, device: &str) -> Result<(), QmpError> {
        let mut words = device.split(',');
        let driver = words.next().unwrap_or_default();
        // If QEMU does not know the driver, it says so below.
        let known: Vec<Child> =
            self.call(device_list_properties { typename: driver.into() }).await.unwrap_or_default();
        let kind_of = |key| known.iter().find(|one| one.name == key).map_or("", |one| &one.r#type);
        let properties = words
            .map(|word| word.split_once('=').unwrap_or((word, "on")))
            .filter(|(key, _)| !["driver", "id", "bus"].contains(key))
            .map(|(key, value)| (key.to_owned(), typed(value, kind_of(key))));
        let device = device_add::new(driver, id.to_owned(), bus.to_owned(), properties);
        self.within(PLUG_LIMIT).execute(device).await
    }

    /// Asks the guest to release a device. It may take its time, or never do it. A VM that is shut
    /// down loses the device with its next reset.
    ///
    /// # Errors
    /// QEMU refuses: the guest is being asked already, or the device cannot be unplugged.
    pub async fn unplug(&self, id: &str) -> Result<(), QmpError> {
        self.execute(device_del { id: id.into() }).await
    }

    /// Waits until none of these devices is left. Cancel safe.
    pub async fn wait_unplugged(&self, ids: &[String], limit: Duration) -> Result<(), QmpError> {
        self.wait_until("the release of devices", limit, |qmp| async move {
            let left = qmp.devices().await?;
            Ok((!left.iter().any(|id| ids.contains(id))).then_some(()))
        })
        .await
    }

    /// What becomes of QEMU when its guest shuts down: it ends, or stays with the VM's devices as
    /// they are.
    pub async fn outlives_guest(&self, stays: bool) -> Result<(), QmpError> {
        let shutdown = Some(if stays { ShutdownAction::pause } else { ShutdownAction::poweroff });
        self.execute(set_action { shutdown, panic: None, reboot: None, watchdog: None }).await
    }

    /// Presses the VM's power button.
    pub async fn press_power_button(&self) -> Result<(), QmpError> {
        self.execute(system_powerdown {}).await
    }

    /// Resets a stopped VM. It stays stopped, as before its first start.
    pub async fn reset(&self) -> Result<(), QmpError> {
        let mut events = self.events();
        self.execute(system_reset {}).await?;
        let is_reset = async { while !matches!(events.recv().await, Ok(Event::Reset) | Err(_)) {} };
        let _ = timeout(DEFAULT_TIMEOUT, is_reset).await;
        self.wait_run_state(DEFAULT_TIMEOUT, |state| *state == RunState::Prelaunch).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_get_the_types_of_their_properties() {
        for (value, kind, expected) in [
            ("off", "bool", json!(false)),
            ("off", "OnOffAuto", json!("off")),
            ("-1", "int32", json!(-1)),
            ("0x1e", "uint32", json!(30)),
            ("4M", "size", json!(4 << 20)),
            ("123", "str", json!("123")),
            ("many", "uint64", json!("many")),
        ] {
            assert_eq!(typed(value, kind), expected);
        }
    }
}

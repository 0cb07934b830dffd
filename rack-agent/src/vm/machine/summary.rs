//! What a host tells about one of its VMs.

use rackferry_model::control::Devices;

use super::Vm;
use crate::spec::VmSpec;
use crate::vm::{LocalRole, VmState};

/// What a host tells about a VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VmSummary {
    pub name: String,
    /// What tells a domain from others of its name. Other VMs have none.
    pub uuid: Option<String>,
    /// Bytes of guest memory.
    pub memory_bytes: u64,
    /// What it does.
    pub run_state: VmState,
    /// Whether it belongs here, and the migration it takes part in.
    pub standing: LocalRole,
    /// Its guest may have run on this host.
    pub may_have_run: bool,
    /// The VM is dead because its guest powered itself off. Not known to an agent that was not
    /// there.
    pub powered_off: bool,
    /// The VM is paused, and can move so. Not reported of domains.
    pub moves_paused: bool,
    /// Version of its QEMU.
    pub qemu_version: String,
    /// Machine type with version.
    pub machine: String,
    /// How to start it elsewhere.
    pub spec_toml: String,
    /// Devices of its host that it needs.
    pub devices: Devices,
    /// How many of them migrate with it.
    pub migrating_devices: u32,
}

impl VmSummary {
    /// What is known of a VM without its QEMU. `spec` is `None` if it is unreadable.
    pub(crate) fn without_qemu(
        name: &str,
        spec: Option<&VmSpec>,
        run_state: VmState,
        standing: LocalRole,
    ) -> Self {
        Self {
            name: name.to_owned(),
            uuid: None,
            memory_bytes: spec.map_or(0, VmSpec::needed_bytes),
            run_state,
            standing,
            may_have_run: false,
            powered_off: false,
            moves_paused: false,
            qemu_version: String::new(),
            machine: spec.map_or("", VmSpec::machine).to_owned(),
            spec_toml: spec.map_or("", VmSpec::text).to_owned(),
            devices: spec.map(VmSpec::device_kinds).unwrap_or_default(),
            migrating_devices: spec.map_or(0, VmSpec::migrating_devices),
        }
    }
}

impl Vm {
    /// Everything that is told about the VM. Cancel safe.
    pub async fn summary(&self) -> VmSummary {
        let run_state = self.run_state().await;
        let standing = self.status().standing;
        VmSummary {
            uuid: self.driver.uuid(),
            may_have_run: self.may_have_run(),
            powered_off: run_state == VmState::Dead && self.powered_off(),
            moves_paused: run_state == VmState::Paused
                && !self.spec.is_domain()
                && self.moves_paused().await,
            qemu_version: self.driver.version().to_string(),
            machine: self.machine.clone(),
            ..VmSummary::without_qemu(self.name(), Some(&self.spec), run_state, standing)
        }
    }
}

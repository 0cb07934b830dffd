//! Keeps QEMU from stopping the VM, and from searching for dirty pages in the middle of a pass;
//! decision 15 explains the latter.

use qapi::qmp::{MigrateSetParameters, query_kvm};

use super::answers::{AcceleratorInfo, KvmInfo};
use super::commands::QueryAccelerators;
use super::{QemuVersion, Qmp, QmpError};

/// The longest stop QEMU takes as a limit: 2000 s.
const LIMIT_MAX_MS: u64 = 2_000_000;

/// What runs a VM's CPUs, as far as it matters for tracking dirty pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accelerator {
    /// KVM: the kernel tracks writes.
    Kvm,
    /// Anything else, TCG in practice: QEMU tracks writes itself.
    Emulation,
}

impl Accelerator {
    /// Whether a QEMU of this version loses writes during a migration whatever is done: TCG before
    /// 9.0.
    pub fn loses_writes(self, version: QemuVersion) -> bool {
        self == Self::Emulation && !version.at_least(9, 0)
    }
}

/// What QEMU may have left to send when it stops the VM. With less left than that it looks for
/// dirty pages before each part that it sends, even in the middle of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    /// Bytes of dirty guest memory, whatever rate QEMU measures (QEMU 8.2 and later).
    Bytes(u64),
    /// What QEMU sends in so many milliseconds at the rate that it measured.
    Millis(u64),
}

impl Rest {
    /// Less than a page: QEMU looks for dirty pages only when it has sent all that it knew.
    pub const LESS_THAN_A_PAGE: Self = Self::Bytes(1);

    /// The rest as QEMU's `downtime-limit` and `avail-switchover-bandwidth`: it multiplies the former with a
    /// thousandth of the latter.
    pub(super) fn parameters(self) -> MigrateSetParameters {
        let (limit, avail_switchover_bandwidth) = match self {
            Self::Bytes(bytes) => (1, Some(bytes.max(1).saturating_mul(1000))),
            Self::Millis(ms) => (ms.min(LIMIT_MAX_MS), None),
        };
        MigrateSetParameters {
            downtime_limit: Some(limit),
            avail_switchover_bandwidth,
            ..Default::default()
        }
    }
}

impl Qmp {
    /// Changes what QEMU may have left to send when it stops the VM; acts within about 100 ms.
    pub async fn allow_rest(&self, rest: Rest) -> Result<(), QmpError> {
        self.set_parameters(rest.parameters()).await
    }

    /// What runs the VM's CPUs. Cancel safe.
    pub async fn accelerator(&self) -> Result<Accelerator, QmpError> {
        let kvm = match self.call::<AcceleratorInfo>(QueryAccelerators {}).await {
            Ok(accelerators) => accelerators.enabled == "kvm",
            Err(error) if error.is_unknown_command() => {
                self.call::<KvmInfo>(query_kvm {}).await?.enabled
            }
            Err(error) => return Err(error),
        };
        Ok(if kvm { Accelerator::Kvm } else { Accelerator::Emulation })
    }
}

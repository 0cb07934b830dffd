//! What runs a VM's QEMU.

use rackferry_migrator::qmp::Qmp;

/// The driver of a QEMU whose monitor is the agent's.
pub(super) fn of_qemu(qmp: Qmp) -> Qmp {
    qmp
}

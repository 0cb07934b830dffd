//! All commands that Rackferry sends to QEMU. A [`Command`] can only be made of a type in the list
//! below, and a test fails until it has checked that command against the schemas of QEMU 7.2 and
//! 10.0.
//!
//! The types of `qapi` are those of QEMU 9.1. They leave out an argument that is `None`, which is how
//! an older QEMU is spared one that it does not know.

#[cfg(test)]
mod schema;
#[cfg(test)]
mod tests;

use qapi::{Any, Dictionary, qmp};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::answers::Capability;

/// A command that is ready to be sent. It is not generic, so the code that sends it is compiled once.
#[derive(Debug)]
pub(super) struct Command {
    name: &'static str,
    arguments: Any,
}

impl Command {
    fn new<C: qapi::Command>(command: &C) -> Self {
        let arguments = serde_json::to_value(command).expect("the keys of arguments are texts");
        Self { name: C::NAME, arguments }
    }

    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    /// The line that QEMU reads.
    pub(super) fn line(self, id: Option<u64>) -> String {
        let mut message = json!({"execute": self.name});
        if let Some(id) = id {
            message["id"] = id.into();
        }
        // QEMU takes a turn of its event loop for each byte, and a stopped VM may wait.
        if self.arguments != json!({}) {
            message["arguments"] = self.arguments;
        }
        format!("{message}\n")
    }
}

macro_rules! commands {
    ($($command:ty,)*) => {
        $(impl From<$command> for Command {
            fn from(command: $command) -> Self {
                Self::new(&command)
            }
        })*

        #[cfg(test)]
        const NAMES: &[&str] = &[$(<$command as qapi::Command>::NAME),*];
    };
}

commands! {
    QueryAccelerators,
    SavedParameters,
    SetCapabilities,
    qmp::add_fd,
    qmp::announce_self,
    qmp::block_export_add,
    qmp::block_job_cancel,
    qmp::block_job_change,
    qmp::block_set_io_throttle,
    qmp::blockdev_add,
    qmp::blockdev_del,
    qmp::blockdev_mirror,
    qmp::chardev_add,
    qmp::chardev_remove,
    qmp::closefd,
    qmp::cont,
    qmp::device_add,
    qmp::device_del,
    qmp::device_list_properties,
    qmp::dump_guest_memory,
    qmp::getfd,
    qmp::human_monitor_command,
    qmp::job_dismiss,
    qmp::migrate,
    qmp::migrate_cancel,
    qmp::migrate_incoming,
    qmp::migrate_set_parameters,
    qmp::nbd_server_start,
    qmp::nbd_server_stop,
    qmp::object_add,
    qmp::object_del,
    qmp::qmp_capabilities,
    qmp::qom_get,
    qmp::qom_list,
    qmp::qom_set,
    qmp::query_block,
    qmp::query_block_jobs,
    qmp::query_chardev,
    qmp::query_cpu_definitions,
    qmp::query_cpu_model_expansion,
    qmp::query_cpus_fast,
    qmp::query_dump,
    qmp::query_fdsets,
    qmp::query_iothreads,
    qmp::query_kvm,
    qmp::query_memory_size_summary,
    qmp::query_migrate,
    qmp::query_migrate_capabilities,
    qmp::query_migrate_parameters,
    qmp::query_named_block_nodes,
    qmp::query_status,
    qmp::query_version,
    qmp::quit,
    qmp::remove_fd,
    qmp::set_action,
    qmp::stop,
    qmp::system_powerdown,
    qmp::system_reset,
    qmp::xen_save_devices_state,
}

/// Asks for the accelerators. The command is newer than `qapi`, and than QEMU 10.0.
#[derive(Serialize)]
pub(super) struct QueryAccelerators {}

/// Sets capabilities of migrations by their names, because `qapi` lacks those that QEMU has dropped
/// before 9.1 or added since.
#[derive(Serialize)]
pub(super) struct SetCapabilities {
    pub(super) capabilities: Vec<Capability>,
}

/// All parameters of migrations as a QEMU has told them, with those that `qapi` does not know. As a
/// command it sets them again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedParameters(Dictionary);

macro_rules! named {
    ($($command:ty = $name:literal,)*) => {
        $(impl qapi::Command for $command {
            type Ok = Any;
            const NAME: &'static str = $name;
            const ALLOW_OOB: bool = false;
        })*
    };
}

named! {
    QueryAccelerators = "query-accelerators",
    SetCapabilities = "migrate-set-capabilities",
    SavedParameters = "migrate-set-parameters",
}

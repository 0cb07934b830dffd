//! QMP commands of the target.

use std::path::Path;
use std::time::Duration;

use qapi::qmp::{AnnounceParameters, announce_self, migrate_incoming};

use super::source::unix_uri;
use super::{Qmp, QmpError, RunState};

impl Qmp {
    /// Sets capabilities for an incoming migration. Cancel safe: may be repeated.
    pub async fn prepare_target(&self) -> Result<(), QmpError> {
        let known = self.capabilities().await?;
        let mut states = vec![("events", true), ("postcopy-ram", false), ("multifd", false)];
        if known.contains_key("switchover-ack") {
            // A source that waits for it has its devices say when they have sent their first data,
            // and those of a target that does not know of it refuse that.
            states.extend([("return-path", true), ("switchover-ack", true)]);
        }
        if !self.version().at_least(10, 0) {
            // From 10.0 on this is how it always works.
            states.push(("late-block-activate", true));
        }
        self.set_capabilities(&known, &states).await
    }

    /// Lets QEMU listen for the stream; it listens when this returns. From 9.1 on a failed load
    /// leaves QEMU alive to be asked why, before that it exits.
    pub async fn incoming(&self, socket: &Path) -> Result<(), QmpError> {
        let uri = Some(unix_uri(socket)?);
        let exit_on_error = self.version().at_least(9, 1).then_some(false);
        self.execute(migrate_incoming { uri, exit_on_error, channels: None }).await
    }

    /// Waits until everything is loaded and the VM is stopped, ready for [`Qmp::cont`]. Gives the
    /// run state: `paused` if the source was running, or was paused by command. Cancel safe.
    pub async fn wait_loaded(&self, limit: Duration) -> Result<RunState, QmpError> {
        self.wait_until("end of the load", limit, |qmp| async move {
            // Only a complete load ends this state, so a paused VM waits for one command.
            match qmp.run_state().await? {
                RunState::InMigrate => {
                    qmp.migration_status().await?.failure().map_or(Ok(None), Err)
                }
                state => Ok(Some(state)),
            }
        })
        .await
    }

    /// Tells the network where the VM now is; to be called after [`Qmp::cont`], since what QEMU
    /// sends by itself goes out before the VM runs.
    pub async fn announce_self(&self) -> Result<(), QmpError> {
        let timing = AnnounceParameters {
            initial: 50,
            max: 550,
            rounds: 5,
            step: 100,
            id: None,
            interfaces: None,
        };
        self.execute(announce_self(timing)).await
    }
}

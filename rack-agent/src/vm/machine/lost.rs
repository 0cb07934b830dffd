//! What has become of a VM whose source session was lost with its task.

use rackferry_agent_core::adopt::{Migration, Seen};
use rackferry_agent_core::silent;
use rackferry_migrator_protocol::session::source::Outcome;
use tokio::time::sleep;
use tracing::warn;

use super::Vm;
use crate::vm::DriverError;
use crate::vm::driver::{AGAIN, ANSWER_LIMIT, Driver, SETTLE_LIMIT};

impl Vm {
    /// What became of it after its source session was lost with its task, as its QEMU says; waits
    /// until it does. Cancel safe.
    pub async fn after_loss(&self) -> Outcome {
        loop {
            let seen = tokio::select! {
                () = self.died() => None,
                seen = look_after_loss(&*self.driver) => match seen {
                    Ok(seen) => Some(seen),
                    Err(error) => {
                        warn!(vm = self.name(), %error, "a session was lost, and QEMU does not report its result");
                        sleep(AGAIN).await;
                        continue;
                    }
                },
            };
            if let Some(outcome) = silent::after_loss(seen) {
                return outcome;
            }
        }
    }
}

async fn look_after_loss(driver: &dyn Driver) -> Result<Seen, DriverError> {
    if driver.look(ANSWER_LIMIT).await?.migration == Migration::Active {
        driver.end_migration(SETTLE_LIMIT).await?;
    }
    driver.look(ANSWER_LIMIT).await
}

//! Saves the operator's migration settings of a QEMU before a migration, and restores them if the
//! VM stays.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::answers::Capability;
use super::{Qmp, QmpError};

/// Capabilities and parameters of a QEMU's migrations, in its own words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationSettings {
    capabilities: Vec<Capability>,
    parameters: Map<String, Value>,
}

impl Qmp {
    /// Sets parameters of migrations; those that are null stay as they are.
    pub(super) async fn set_parameters(&self, mut parameters: Value) -> Result<(), QmpError> {
        if let Value::Object(parameters) = &mut parameters {
            parameters.retain(|_, value| !value.is_null());
        }
        self.execute("migrate-set-parameters", parameters).await
    }

    /// How QEMU would migrate now. Cancel safe.
    pub async fn migration_settings(&self) -> Result<MigrationSettings, QmpError> {
        let capabilities: Vec<Capability> = self.query("query-migrate-capabilities").await?;
        let parameters: Map<String, Value> = self.query("query-migrate-parameters").await?;
        Ok(MigrationSettings { capabilities, parameters })
    }

    /// Gives QEMU back what [`Qmp::migration_settings`] has read. Cancel safe: may be repeated.
    pub async fn set_migration_settings(
        &self,
        settings: MigrationSettings,
    ) -> Result<(), QmpError> {
        let MigrationSettings { capabilities, parameters } = settings;
        self.execute("migrate-set-capabilities", json!({"capabilities": capabilities})).await?;
        self.execute("migrate-set-parameters", parameters.into()).await
    }
}

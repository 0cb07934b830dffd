//! Saves the operator's migration settings of a QEMU before a migration, and restores them if the
//! VM stays.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::command::{
    Capability, QueryAllParameters, QueryCapabilities, SetAllParameters, SetCapabilities,
};
use super::{Qmp, QmpError};

/// Capabilities and parameters of a QEMU's migrations, in its own words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationSettings {
    capabilities: Vec<Capability>,
    parameters: Map<String, Value>,
}

impl Qmp {
    /// How QEMU would migrate now. Cancel safe.
    pub async fn migration_settings(&self) -> Result<MigrationSettings, QmpError> {
        let capabilities = self.execute(QueryCapabilities {}).await?;
        let parameters = self.execute(QueryAllParameters {}).await?;
        Ok(MigrationSettings { capabilities, parameters })
    }

    /// Gives QEMU back what [`Qmp::migration_settings`] has read. Cancel safe: may be repeated.
    pub async fn set_migration_settings(
        &self,
        settings: MigrationSettings,
    ) -> Result<(), QmpError> {
        let MigrationSettings { capabilities, parameters } = settings;
        self.execute(SetCapabilities(json!({"capabilities": capabilities}))).await?;
        self.execute(SetAllParameters(parameters.into())).await.map(drop)
    }
}

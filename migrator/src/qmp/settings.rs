//! Saves the operator's migration settings of a QEMU before a migration, and restores them if the
//! VM stays.

use qapi::qmp::{
    MigrateSetParameters, migrate_set_parameters, query_migrate_capabilities,
    query_migrate_parameters,
};
use serde::{Deserialize, Serialize};

use super::answers::Capability;
use super::commands::{SavedParameters, SetCapabilities};
use super::{Qmp, QmpError};

/// Capabilities and parameters of a QEMU's migrations, in its own words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationSettings {
    capabilities: Vec<Capability>,
    parameters: SavedParameters,
}

impl Qmp {
    /// Sets parameters of migrations; those that are `None` stay as they are.
    pub(super) fn set_parameters(
        &self,
        parameters: MigrateSetParameters,
    ) -> impl Future<Output = Result<(), QmpError>> {
        self.execute(migrate_set_parameters(parameters))
    }

    /// How QEMU would migrate now. Cancel safe.
    pub async fn migration_settings(&self) -> Result<MigrationSettings, QmpError> {
        let capabilities = self.call(query_migrate_capabilities {}).await?;
        let parameters = self.call(query_migrate_parameters {}).await?;
        Ok(MigrationSettings { capabilities, parameters })
    }

    /// Gives QEMU back what [`Qmp::migration_settings`] has read. Cancel safe: may be repeated.
    pub async fn set_migration_settings(
        &self,
        settings: MigrationSettings,
    ) -> Result<(), QmpError> {
        let MigrationSettings { capabilities, parameters } = settings;
        self.execute(SetCapabilities { capabilities }).await?;
        self.execute(parameters).await
    }
}

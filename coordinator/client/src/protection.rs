//! Protection of VMs, and recovery of dead hosts. Requests return once they are in the log.

use rackferry_model::protection::{Protection, ProtectionMode, Recovery};
use rackferry_proto::{convert::all, v1};

use crate::{Client, Error, rpc};

/// What is left out keeps its earlier value, or gets its default.
#[derive(Clone, Debug, Default)]
pub struct ProtectOptions {
    /// Racks or hosts for the backup.
    pub targets: Vec<String>,
    pub mode: Option<ProtectionMode>,
    /// The share of its time that the VM may be paused for checkpoints.
    pub budget_percent: Option<u32>,
}

impl Client {
    /// An empty name stands for all VMs.
    pub async fn protections(&self, vm: &str) -> Result<Vec<Protection>, Error> {
        let request = v1::ListProtectionsRequest { vm: vm.into() };
        Ok(all(rpc!(self, protections.list_protections, request).await?.protections))
    }

    pub async fn protect(&self, vm: &str, options: ProtectOptions) -> Result<(), Error> {
        let request = v1::ProtectVmRequest {
            vm: vm.into(),
            targets: options.targets,
            mode: options.mode.map(v1::ProtectionMode::from).unwrap_or_default().into(),
            budget_percent: options.budget_percent.unwrap_or(0),
        };
        rpc!(self, protections.protect_vm, request).await.map(drop)
    }

    /// `force`: even if the backup may be the only copy.
    pub async fn unprotect(&self, vm: &str, force: bool) -> Result<(), Error> {
        let request = v1::UnprotectVmRequest { vm: vm.into(), force };
        rpc!(self, protections.unprotect_vm, request).await.map(drop)
    }

    /// Naming the backup's host keeps a repeated call from failing back. `force`: the caller has
    /// powered the VM's host off.
    pub async fn fail_over(&self, vm: &str, backup_host: &str, force: bool) -> Result<(), Error> {
        let request =
            v1::FailOverVmRequest { vm: vm.into(), backup_host: backup_host.into(), force };
        rpc!(self, protections.fail_over_vm, request).await.map(drop)
    }

    /// Restarts a dead host's VMs on `targets`, or anywhere. `force`: the caller has powered the
    /// host off, so it is not fenced.
    pub async fn recover(
        &self,
        host: &str,
        targets: Vec<String>,
        force: bool,
    ) -> Result<(), Error> {
        let host = host.into();
        self.recover_with(v1::RecoverHostRequest { host, targets, force, ..Default::default() })
            .await
    }

    /// Does what [`recover`](Self::recover) does, with all options.
    pub async fn recover_with(&self, request: v1::RecoverHostRequest) -> Result<(), Error> {
        rpc!(self, protections.recover_host, request).await.map(drop)
    }

    /// The host's last recovery; refused with `NOT_FOUND` if it has had none.
    pub async fn recovery(&self, host: &str) -> Result<Recovery, Error> {
        let request = v1::GetRecoveryRequest { host: host.into() };
        Ok(rpc!(self, protections.get_recovery, request).await?.into())
    }
}

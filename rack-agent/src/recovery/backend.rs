//! The steps of a recovery that depend on who runs the VM's QEMU.

use std::fmt::Debug;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use rackferry_libvirt::disks::Source;
use rackferry_proto::v1;

use super::{Recovery, claim_disks, passes};
use crate::migration::moves;
use crate::migration::preflight::disks::{self, judge};
use crate::migration::preflight::network_disks::{in_arguments, in_headers};
use crate::spec::VmSpec;
use crate::vm::{Direct, Vm, VmManager};

#[async_trait]
pub(crate) trait RecoveryBackend: Debug + Send + Sync {
    /// What another host needs to boot the VM, beside its spec.
    async fn save(&self, vms: &VmManager, vm: &Vm) -> Result<v1::Definition>;

    /// The network disks of a VM that can boot only from a kept copy, with their IDs.
    async fn network_disks(&self, _vm: &Vm) -> Result<Vec<v1::NetworkDisk>> {
        Ok(Vec::new())
    }

    /// Whether somebody could start it while another host writes its disks.
    async fn is_unlocked(&self, _vms: &VmManager, _vm: &Vm) -> Result<bool> {
        Ok(false)
    }

    /// Whether its host would boot it after a reboot.
    async fn autostarts(&self, _vms: &VmManager, _vm: &Vm) -> Result<bool> {
        Ok(false)
    }

    /// Sets whether its manager refuses to start it after a boot, until the coordinators have said that
    /// no automatic recovery has restarted it elsewhere. A failure is only reported.
    async fn bar_after_boot(&self, _vm: &Vm, _is_barred: bool) {}

    /// The files that hold its definition, if that can change without a change of its spec.
    fn definition_files(&self, _vm: &Vm) -> Vec<PathBuf> {
        Vec::new()
    }

    /// The XML that [`Self::save`] would give now; none if the VM has none, or is gone.
    async fn xml(&self, _vm: &Vm) -> Result<Option<String>> {
        Ok(None)
    }

    /// Boots the VM. After an error without `MayRun`, it does not run here and will not.
    async fn start(
        &self,
        recovery: &Recovery,
        order: &v1::RecoveryOrder,
        definition: v1::Definition,
    ) -> Result<()>;

    /// Whether [`Self::start`] must be repeated for a VM that an earlier order has booted.
    fn has_work_after_boot(&self, _order: &v1::RecoveryOrder) -> bool {
        false
    }

    /// Removes a VM that was restarted elsewhere. Its disks stay. May be repeated. Not cancel safe.
    async fn remove(&self, vms: &VmManager, order: &v1::RecoveryOrder) -> Result<()>;
}

#[async_trait]
impl RecoveryBackend for Direct {
    async fn save(&self, vms: &VmManager, vm: &Vm) -> Result<v1::Definition> {
        let spec = vm.spec();
        let variables = spec.flash().iter().filter(|it| !it.readonly);
        let variables: Vec<_> = variables.map(|it| it.path.clone()).collect();
        let files = spec.needs().files.into_iter().map(|(path, _)| path.to_owned());
        let open: Vec<_> = files.chain(spec.further_disks()).map(Source::Path).collect();
        let running = Some((vm, &open[..]));
        let named = disks::of_spec(spec);
        let disks = disks::with_digests(vms, spec, named, variables.into_iter(), running).await?;
        let bases = in_headers(vms.storage(), &disks).await;
        let network_disks = [in_arguments(spec), bases].concat();
        Ok(v1::Definition { disks, network_disks, ..Default::default() })
    }

    async fn start(
        &self,
        recovery: &Recovery,
        order: &v1::RecoveryOrder,
        mut definition: v1::Definition,
    ) -> Result<()> {
        let spec = VmSpec::parse(&order.spec_toml)?;
        ensure!(spec.name() == order.vm && !spec.is_domain(), "its spec is of another VM");
        ensure!(spec.attach().is_none(), "it was attached, so its operator starts it");
        moves::admit(&recovery.preflight, &recovery.memories, &spec, &[]).await?;
        claim_disks(recovery, &order.vm, &mut definition).await?;
        passes(judge::for_boot(&recovery.vms, &definition.disks, &[]).await)?;
        passes(recovery.preflight.strictness().refusals("", &definition.network_disks))?;
        recovery.vms.start(spec, 0).await?;
        Ok(())
    }

    async fn remove(&self, vms: &VmManager, order: &v1::RecoveryOrder) -> Result<()> {
        vms.remove_restarted(order).await
    }
}

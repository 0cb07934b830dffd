//! The checks that depend on who runs a VM's QEMU.

use std::fmt::Debug;
use std::path::Path;

use async_trait::async_trait;
use rackferry_libvirt::disks::Source;
use rackferry_proto::v1::{self, FindingCode};

use super::cpu::Model;
use super::{Preflight, Strictness, changed, devices, disks, network_disks, target, warns};
use crate::spec::{Needs, Qemu, VmSpec};
use crate::vm::{Direct, Vm, VmManager};

/// Parts of findings.
pub(crate) struct Advice {
    /// Who may be silent when the VM's state is unknown.
    pub silent: &'static str,
    /// How an operator resumes the VM.
    pub resume: String,
    /// What gives the VM the port for its group.
    pub group_port: &'static str,
}

/// What a backend has against a VM's departure, and what it tells targets.
#[derive(Default)]
pub(crate) struct SourceCheck {
    pub findings: Vec<v1::Finding>,
    pub disks: Vec<v1::DiskPlace>,
    pub domain_xml: String,
    /// The guest sees the host's CPU, although its spec may not say so.
    pub has_host_cpu: bool,
    /// The size of the flash with its firmware; 0 if it has none.
    pub firmware_bytes: u64,
    /// The backend has not described the VM, and the findings say why.
    pub is_silent: bool,
}

/// `xml` is the definition that the VM's source has reported.
#[async_trait]
pub(crate) trait PreflightBackend: Debug + Send + Sync {
    fn advice(&self, host: &str, vm: &str) -> Advice;

    /// The VM's CPU, if its spec describes it.
    fn cpu_model(&self, _spec: &VmSpec, _qemu: &Qemu) -> Option<Model> {
        None
    }

    /// What the backend needs of both hosts of a migration.
    async fn check_host(&self) -> Option<v1::Finding> {
        None
    }

    async fn check_source(&self, vms: &VmManager, vm: &Vm) -> SourceCheck;

    /// How a running VM differs from what a target would start.
    async fn check_drift(&self, _preflight: &Preflight, _vm: &Vm) -> Vec<v1::Finding> {
        Vec::new()
    }

    /// What targets compare of the VM's CPU; nothing if the backend compares CPUs itself.
    async fn cpu_features(&self, _preflight: &Preflight, _vm: &Vm) -> anyhow::Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// All images of a VM that runs, and where they are.
    async fn list_disks(&self, vms: &VmManager, vm: &Vm) -> anyhow::Result<Vec<v1::DiskPlace>>;

    /// The images that a running VM gets from servers. `files`: its other images.
    async fn list_network_disks(
        &self,
        vms: &VmManager,
        vm: &Vm,
        files: &[v1::DiskPlace],
    ) -> anyhow::Result<Vec<v1::NetworkDisk>> {
        let bases = network_disks::in_headers(vms.storage(), files).await;
        Ok([network_disks::in_arguments(vm.spec()), bases].concat())
    }

    /// Those in `xml` that QEMU could not open here, and the secrets that it would lack.
    async fn open_network_disks(&self, _xml: &str, _strictness: Strictness) -> Vec<v1::Finding> {
        Vec::new()
    }

    /// What shows that they are others here than at their source. Each gets this host's sample.
    async fn compare_network_disks(
        &self,
        _xml: &str,
        _disks: &mut [v1::NetworkDisk],
        _strictness: Strictness,
    ) -> Vec<v1::Finding> {
        Vec::new()
    }

    /// The `xml` of a VM whose QEMU waits for it here.
    async fn arriving_xml(&self, _vm: &Vm) -> anyhow::Result<String> {
        Ok(String::new())
    }

    /// Begins a target's check: the spec with what `xml` adds, and the media that may be missing.
    fn read_definition(&self, spec: VmSpec, _xml: &str) -> (VmSpec, Vec<Source>) {
        (spec, Vec::new())
    }

    /// Whether `xml` may be tried out once the host's policy has allowed `spec`. The policy has not
    /// seen `xml`, which names the program that is run, and its user.
    fn may_try(&self, _spec: &VmSpec, _xml: &str) -> bool {
        false
    }

    /// What this host lacks of the things that only `xml` names.
    async fn check_definition(
        &self,
        _vms: &VmManager,
        _order: &v1::CheckTarget,
    ) -> Vec<v1::Finding> {
        Vec::new()
    }

    /// Why QEMU could not open a disk that the agent has found.
    async fn check_access(
        &self,
        _vms: &VmManager,
        _disk: &v1::DiskPlace,
        _xml: &str,
    ) -> Option<v1::Finding> {
        None
    }

    /// What speaks against copying a block device here. `arriving` is the VM whose QEMU waits for
    /// that copy; without it this is a check.
    async fn check_volume(
        &self,
        _vms: &VmManager,
        disk: &v1::DiskPlace,
        _arriving: Option<&Vm>,
    ) -> Option<v1::Finding> {
        Some(super::blocks(FindingCode::File, format!("{} is not copied", disk.path), "share it"))
    }

    /// Whether the file at this path gets another name when a disk of this VM arrives.
    async fn makes_way(&self, _vms: &VmManager, _vm: &str, _path: &Path) -> bool {
        false
    }

    /// Whether this host has the devices that the VM needs.
    fn check_devices(&self, preflight: &Preflight, spec: &VmSpec) -> Vec<v1::Finding>;

    /// Adapts `needs` to the way in which QEMU would be started. True if the agent would give it a
    /// user of its own; an error if nothing would start it.
    fn plan_launch(
        &self,
        preflight: &Preflight,
        needs: &mut Needs<'_>,
    ) -> Result<bool, v1::Finding>;

    /// What is missing for a VM that is about to arrive, by its spec alone.
    async fn check_arrival(&self, preflight: &Preflight, spec: &VmSpec) -> Vec<v1::Finding>;
}

#[async_trait]
impl PreflightBackend for Direct {
    fn advice(&self, host: &str, vm: &str) -> Advice {
        Advice {
            silent: "its QEMU",
            resume: format!("resume it, on {host}: rackferry-agent vm resume {vm}"),
            group_port: "group_port = true",
        }
    }

    fn cpu_model(&self, spec: &VmSpec, qemu: &Qemu) -> Option<Model> {
        spec.attach().is_none().then(|| Model::of(&spec.needs(), qemu))
    }

    async fn check_source(&self, vms: &VmManager, vm: &Vm) -> SourceCheck {
        let (findings, disks) = disks::check(vms, disks::copied::check(vms, vm)).await;
        SourceCheck { findings, disks, ..SourceCheck::default() }
    }

    async fn check_drift(&self, preflight: &Preflight, vm: &Vm) -> Vec<v1::Finding> {
        // A QEMU that does not answer is found out by another check.
        let mut findings = changed::findings(preflight.vms.storage(), vm).await.unwrap_or_default();
        let lacks = vm.lacks_devices().await;
        if !lacks.is_empty() {
            let cause = format!("it runs without a device that its spec has: {lacks}");
            let fix = "see the agent's log; a move gives it another one";
            findings.push(warns(FindingCode::Device, cause, fix));
        }
        findings
    }

    async fn cpu_features(&self, preflight: &Preflight, vm: &Vm) -> anyhow::Result<Vec<String>> {
        if vm.spec().attach().is_some() {
            // Its spec may not say what others have started it with.
            return Ok(vm.monitor().cpu_features().await?);
        }
        Ok(preflight.cpu_properties(&vm.spec().needs()).await?.features.clone())
    }

    async fn list_disks(&self, vms: &VmManager, vm: &Vm) -> anyhow::Result<Vec<v1::DiskPlace>> {
        disks::copied::list(vms, vm).await
    }

    fn check_devices(&self, preflight: &Preflight, spec: &VmSpec) -> Vec<v1::Finding> {
        devices::arrives(&preflight.vms, preflight.config.qemu_uids, spec)
    }

    fn plan_launch(
        &self,
        preflight: &Preflight,
        _needs: &mut Needs<'_>,
    ) -> Result<bool, v1::Finding> {
        Ok(preflight.config.qemu_uids.in_force().is_some())
    }

    async fn check_arrival(&self, preflight: &Preflight, spec: &VmSpec) -> Vec<v1::Finding> {
        target::not_ready(preflight, spec, &[]).await
    }
}

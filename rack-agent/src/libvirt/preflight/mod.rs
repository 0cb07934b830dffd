//! Preflight checks of domains.

mod answers;
pub(super) mod ceph;
mod comparison;
mod contents;
pub mod domain;
mod firmware;
mod headers;
pub mod images;
pub mod network_disks;
pub mod off;
pub mod opening;
pub mod restart;
mod reused_names;
mod servers;
pub mod used_servers;

use std::path::Path;

use async_trait::async_trait;
use rackferry_libvirt::disks::{Source, Startup};
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::wire::call::storage;
use rackferry_proto::v1::{self, FindingCode};

use self::domain::{Consent, Departure, blocked_by};
use super::copied::Survey;
use super::{Domains, note_user, optional_media};
use crate::migration::preflight::network_disks::in_arguments;
use crate::migration::preflight::{
    Advice, Preflight, PreflightBackend, SourceCheck, Strictness, blocks, devices, disks, hook,
    presumed_copies, target, warns,
};
use crate::spec::{Needs, VmSpec};
use crate::vm::{Vm, VmManager};

#[async_trait]
impl PreflightBackend for Domains {
    fn advice(&self, _host: &str, _vm: &str) -> Advice {
        Advice {
            silent: "its QEMU or libvirt",
            resume: "resume it: virsh resume".to_owned(),
            group_port: "a channel for that port",
        }
    }

    async fn check_host(&self) -> Option<v1::Finding> {
        domain::slow_host_name().await
    }

    async fn check_source(&self, vms: &VmManager, vm: &Vm) -> SourceCheck {
        // libvirt's names of the disks that would go along, whether they may or not.
        let mut along = Vec::new();
        let found = async {
            let libvirt = self.libvirt()?;
            let survey = Survey::of(vms, libvirt, vm).await?;
            along.extend(
                survey.own().filter(|disk| !disk.is_detached).map(|disk| disk.drive.name.clone()),
            );
            images::check(vms, libvirt, vm, &survey).await
        };
        let (mut findings, disks) = disks::check(vms, found).await;
        let (Ok(libvirt), Ok(driver)) = (self.libvirt(), self.driver(vm)) else {
            return SourceCheck { findings, disks, is_silent: true, ..SourceCheck::default() };
        };
        let has_functions = !vm.spec().devices().is_empty();
        let departure =
            Departure { libvirt, storage: vms.storage(), domain: driver.domain(), has_functions };
        let (obstacles, domain_xml) = departure.check(Consent::Ask(along), blocked_by).await;
        findings.extend(obstacles);
        findings.extend(servers::here(&domain_xml).await);
        findings.extend(reused_names::media(&domain_xml));
        let has_host_cpu = Description::read(&domain_xml).is_ok_and(|domain| domain.has_host_cpu);
        let mut firmware_bytes = 0;
        if domain_xml.contains("type='pflash'") {
            match vm.monitor().firmware_bytes().await {
                Ok(bytes) => firmware_bytes = bytes.unwrap_or_default(),
                Err(error) => {
                    let cause = format!("the size of its firmware is not compared: {error}");
                    findings.push(warns(FindingCode::File, cause, "check again"));
                }
            }
        }
        let is_silent = domain_xml.is_empty();
        SourceCheck { findings, disks, is_silent, domain_xml, has_host_cpu, firmware_bytes }
    }

    async fn list_disks(&self, vms: &VmManager, vm: &Vm) -> anyhow::Result<Vec<v1::DiskPlace>> {
        images::list(vms, vm, &Survey::of(vms, self.libvirt()?, vm).await?).await
    }

    async fn list_network_disks(
        &self,
        _vms: &VmManager,
        vm: &Vm,
        _files: &[v1::DiskPlace],
    ) -> anyhow::Result<Vec<v1::NetworkDisk>> {
        let libvirt = self.libvirt()?;
        // This XML also has the bases that libvirt has found in headers.
        let driver = self.driver(vm)?;
        let (client, domain) = (libvirt.connect().await?, driver.domain());
        let xml = super::xml::live(&client, domain).await?;
        let next = super::xml::or_live(&client, domain, storage::next_xml(domain)).await?;
        headers::refuse_running(vm, &xml).await?;
        let named = network_disks::of_running(libvirt, vm, domain, &xml).await?;
        let defined = network_disks::only_defined(libvirt, &xml, &next).await?;
        Ok([named, defined, in_arguments(vm.spec())].concat())
    }

    async fn open_network_disks(&self, xml: &str, strictness: Strictness) -> Vec<v1::Finding> {
        let Some(libvirt) = &self.0 else { return Vec::new() };
        opening::unopened(libvirt, xml, strictness).await
    }

    async fn compare_network_disks(
        &self,
        xml: &str,
        disks: &mut [v1::NetworkDisk],
        strictness: Strictness,
    ) -> Vec<v1::Finding> {
        let Some(libvirt) = &self.0 else { return Vec::new() };
        comparison::compare(libvirt, xml, disks, strictness).await
    }

    async fn arriving_xml(&self, vm: &Vm) -> anyhow::Result<String> {
        let client = self.libvirt()?.connect().await?;
        Ok(super::xml::live(&client, self.driver(vm)?.domain()).await?)
    }

    fn read_definition(&self, spec: VmSpec, xml: &str) -> (VmSpec, Vec<Source>) {
        let spec = spec.needing(Description::read(xml).map_or(0, |domain| domain.needed_bytes()));
        note_user(xml);
        (spec, optional_media(xml, Startup::Requisite))
    }

    fn may_try(&self, spec: &VmSpec, xml: &str) -> bool {
        let Some(judged) = spec.claims().qemu else { return false };
        Description::read(xml).is_ok_and(|domain| domain.emulator == judged.binary)
    }

    async fn check_definition(&self, vms: &VmManager, order: &v1::CheckTarget) -> Vec<v1::Finding> {
        let xml = order.domain_xml.as_str();
        let Some(libvirt) = self.0.as_ref().filter(|_| !xml.is_empty()) else { return Vec::new() };
        let mut findings = domain::arrives(vms, libvirt, xml, false).await;
        findings.extend(firmware::unfit(vms.storage(), xml, order.firmware_bytes).await);
        findings
    }

    async fn check_access(
        &self,
        vms: &VmManager,
        disk: &v1::DiskPlace,
        xml: &str,
    ) -> Option<v1::Finding> {
        images::barred(vms, disk, xml).await
    }

    async fn check_volume(
        &self,
        vms: &VmManager,
        disk: &v1::DiskPlace,
        arriving: Option<&Vm>,
    ) -> Option<v1::Finding> {
        match self.libvirt() {
            Ok(libvirt) => libvirt.check_volume(vms, disk, arriving).await,
            Err(error) => Some(disks::refused(&error)),
        }
    }

    async fn makes_way(&self, vms: &VmManager, vm: &str, path: &Path) -> bool {
        let Some(libvirt) = &self.0 else { return false };
        let former = libvirt.former_file(vms, vm, path).await;
        // The check reports the file that stays in the way, and the log says why.
        former.map(|it| it.is_some()).unwrap_or_else(|error| {
            let why = format!("{error:#}");
            tracing::warn!(vm, path = %path.display(), why, "a former base cannot make way");
            false
        })
    }

    fn check_devices(&self, preflight: &Preflight, spec: &VmSpec) -> Vec<v1::Finding> {
        let Err(lack) = preflight.vms.lacks_functions(spec) else { return Vec::new() };
        vec![blocks(FindingCode::Device, lack.to_string(), devices::FREE_ONE)]
    }

    fn plan_launch(
        &self,
        _preflight: &Preflight,
        needs: &mut Needs<'_>,
    ) -> Result<bool, v1::Finding> {
        if self.0.is_none() {
            let cause = "it is a domain of libvirt, and the agent here does not manage such";
            let fix = "choose a host with libvirt, and add [libvirt] to its agent.toml";
            return Err(blocks(FindingCode::Spec, cause, fix));
        }
        // The agent opens nothing for its QEMU.
        needs.named.extend(needs.files.drain(..).map(|(path, _)| path.to_owned()));
        Ok(false)
    }

    async fn check_arrival(&self, preflight: &Preflight, spec: &VmSpec) -> Vec<v1::Finding> {
        // Only its XML says which disks a domain can do without; libvirt insists on the others.
        let mut optional: Vec<_> =
            spec.disks().iter().map(|disk| Source::Path(disk.path.clone())).collect();
        // Its source may send its kernel.
        for (path, _) in spec.needs().files {
            optional
                .extend(preflight.vms.may_copy(spec, path).then(|| Source::Path(path.to_owned())));
        }
        // Its hook is called later.
        let mut findings =
            hook::can_mend(&preflight.hooks, target::not_ready(preflight, spec, &optional).await);
        findings.extend(presumed_copies(preflight, spec, 0).await);
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_runs_only_the_program_that_the_policy_has_judged() {
        let xml = |program: &str| {
            format!(
                "<domain type='qemu'><name>web</name><memory unit='KiB'>98304</memory><vcpu>1</vcpu>
                <os><type machine='pc-q35-7.2'>hvm</type></os>
                <devices><emulator>{program}</emulator></devices></domain>"
            )
        };
        let (own, other) = (xml("/usr/bin/qemu-system-x86_64"), xml("/srv/other"));
        let spec = crate::libvirt::spec(&Description::read(&own).unwrap(), |_| false).unwrap();
        assert!(Domains(None).may_try(&spec, &own));
        assert!(!Domains(None).may_try(&spec, &other));
    }
}

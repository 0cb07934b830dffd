//! Preflight checks at the target.

use std::fs::OpenOptions;
use std::future::ready;
use std::path::Path;
use std::sync::Arc;

use rackferry_libvirt::disks::Source;
use rackferry_proto::v1::{self, FindingCode, Severity};

use super::{
    Preflight, blocks, devices, disks, ensure_unblocked, files, free_space, hook, host, listed,
    local, network, network_disks, not_allowed, settled, unless_late, warns,
};
use crate::host::programs::Program;
use crate::host::user::{Access, kvm_barrier};
use crate::policy::{Breach, Unseen};
use crate::spec::{Needs, VmSpec};
use crate::vm::{LocalRole, Mark, Role, VmManager};

/// How QEMUs get back all rights.
const OPT_OUT: &str = "set qemu_uids = \"root\" in the settings of this host's agent";
const GIVE_MODEL: &str = "give the VM a CPU model that both hosts have";

/// Everything that speaks against it.
pub async fn findings(preflight: &Preflight, order: &v1::CheckTarget) -> Vec<v1::Finding> {
    let spec = match VmSpec::parse(&order.spec_toml) {
        Ok(spec) => spec,
        Err(error) => {
            let fix = "update this host's agent, or correct the VM's spec";
            return vec![blocks(FindingCode::Spec, error.to_string(), fix)];
        }
    };
    let xml = order.domain_xml.as_str();
    let backend = preflight.backends.of(&spec);
    let (spec, optional) = backend.read_definition(spec, xml);
    preflight.down_taps.note(spec.name(), &order.taps);
    let mut findings = Vec::from_iter(name_taken(&preflight.vms, spec.name()).await);
    findings.extend(place(preflight, &spec));
    findings.extend(devices::differ(preflight.vms.devices(), &order.device_models).await);
    findings.extend(free_space::finding(&preflight.config.state_dir));
    findings.extend(hook::finding(&preflight.hooks, &preflight.config.host));
    findings.extend(backend.check_host().await);
    let judged = judged(&preflight.vms, &spec).await;
    let refused = judged.iter().any(is_blocker);
    findings.extend(judged);
    if refused {
        // Nothing of it is tried: not even its QEMU is asked for its version.
        return findings;
    }
    let not_needed = Vec::from_iter(disks::bases::coming(&order.disks).chain(optional.clone()));
    let Parts { missing, program } = parts(preflight, &spec, &not_needed).await;
    let missing = hook::can_mend(&preflight.hooks, missing);
    let runs = !missing.iter().any(is_blocker);
    findings.extend(missing);
    findings.extend(program.and_then(|here| older(&here.version, &order.qemu_version)));
    findings.extend(disks::judge::findings(preflight, &spec, order, &optional, &findings).await);
    let needs = spec.needs();
    findings
        .extend(hook::can_mend(&preflight.hooks, networks(preflight, &needs, &order.taps).await));
    findings.extend(backend.check_definition(&preflight.vms, order).await);
    // A migration refuses any other XML, because that is not as the spec says.
    let tried = if backend.may_try(&spec, xml) { xml } else { "" };
    let elsewhere =
        network_disks::at_target(preflight, tried, &order.network_disks, preflight.strictness())
            .await;
    findings.extend(hook::can_mend(&preflight.hooks, elsewhere));
    if order.cpu_properties.is_empty() {
        findings.extend(features(order));
    } else if runs {
        findings.extend(properties(preflight, &needs, &order.cpu_properties).await);
    }
    findings
}

/// What a CPU has that this one lacks, and the other way round, by QEMU's word.
async fn properties(
    preflight: &Preflight,
    needs: &Needs<'_>,
    wanted: &[String],
) -> Vec<v1::Finding> {
    let own = match preflight.cpu_properties(needs).await {
        Ok(own) => own,
        Err(error) => {
            let cause =
                format!("the features that the VM's CPU would have here are unknown: {error:#}");
            let fix = "install the VM's version of QEMU, or give the VM a CPU model that both have";
            return vec![blocks(FindingCode::CpuFeatures, cause, unless_late(&error, fix))];
        }
    };
    let fewer = missing(wanted, &own.all);
    let more = if needs.host_cpu { missing(&own.features, wanted) } else { Vec::new() };
    cpu_differs(&fewer, format!("the VM's CPU would lack {} here", listed(&fewer)), &more)
}

/// Judges the features that the VM's CPU would lose and gain here. `lacks` describes the loss.
fn cpu_differs(fewer: &[&str], lacks: String, more: &[&str]) -> Vec<v1::Finding> {
    let mut findings = Vec::new();
    if !fewer.is_empty() {
        let fix = format!("choose another target, or {GIVE_MODEL}");
        findings.push(blocks(FindingCode::CpuFeatures, lacks, fix));
    }
    if !more.is_empty() {
        let cause = format!(
            "this host's CPU also has {}: after a restart here, the VM cannot move back",
            listed(more)
        );
        findings.push(warns(FindingCode::CpuFeatures, cause, GIVE_MODEL));
    }
    findings
}

/// Judges the CPU's features by the names of the kernel, which is all that sources of an earlier
/// version tell.
fn features(order: &v1::CheckTarget) -> Vec<v1::Finding> {
    let wanted = &order.cpu_features;
    let own = host::cpu_features();
    let fewer = missing(wanted, &own);
    let more = if wanted.is_empty() { Vec::new() } else { missing(&own, wanted) };
    cpu_differs(&fewer, format!("this host's CPU has no {}", listed(&fewer)), &more)
}

/// A VM of that name is here, and stays.
async fn name_taken(vms: &VmManager, name: &str) -> Option<v1::Finding> {
    let standing = || vms.get(name).ok().map(|vm| vm.status().standing);
    let LocalRole { role, mark, .. } = standing()?;
    // A migration that is rolled back ends before its copy here is removed.
    let is_incoming = |now: &Option<LocalRole>| now.is_some_and(|now| now.role == Role::Incoming);
    settled(|| ready(standing()), is_incoming).await?;
    // By the first look: a VM that has arrived since then is not one to remove.
    let remove = format!("remove it if it is not needed: rackferry-agent vm destroy {name}");
    let (cause, fix) = match (role, mark) {
        (Role::Run, Some(Mark { migration, .. })) => (
            format!("{migration} is moving it away from here"),
            format!("wait until {migration} has ended"),
        ),
        (Role::Run, None) => ("there is already a VM of that name".to_owned(), remove),
        (_, Some(Mark { migration, .. })) => (
            format!("{migration} is already moving it here"),
            format!("wait until it has arrived, or: rackferry cancel {migration}"),
        ),
        (_, None) => {
            ("a copy of it is left here".to_owned(), format!("{remove} --force --unless-running"))
        }
    };
    Some(blocks(FindingCode::NameTaken, cause, fix))
}

/// Memory, devices and NUMA nodes.
fn place(preflight: &Preflight, spec: &VmSpec) -> Vec<v1::Finding> {
    let mut findings = Vec::new();
    let need = spec.needed_bytes();
    let free = preflight.vms.memory_free_bytes();
    if free < need {
        let cause = format!("needs {} MiB, {} MiB are free", need >> 20, free >> 20);
        findings.push(blocks(
            FindingCode::Memory,
            cause,
            "choose another target, or move VMs away",
        ));
    }
    findings.extend(preflight.backends.of(spec).check_devices(preflight, spec));
    findings.extend(no_node(spec));
    if let Some(page) = spec.huge_pages() {
        let nodes = host::free_huge_pages(page.bytes());
        let free: u64 = nodes.iter().map(|(_, pages)| pages * page.bytes()).sum();
        if free < need {
            let each = nodes.iter().map(|(node, pages)| format!("node {node} has {pages}"));
            let cause = format!(
                "needs {} huge pages of {} MiB: {}",
                need / page.bytes(),
                page.bytes() >> 20,
                each.collect::<Vec<_>>().join(", ")
            );
            let fix = "raise vm.nr_hugepages on this host, or take another target";
            findings.push(blocks(FindingCode::HugePages, cause, fix));
        }
    }
    findings
}

/// NUMA nodes of the spec that this host lacks.
fn no_node(spec: &VmSpec) -> Option<v1::Finding> {
    let lacks = spec.numa_nodes().iter().filter(|node| !host::has_node(**node));
    let lacks: Vec<String> = lacks.map(u16::to_string).collect();
    if lacks.is_empty() {
        return None;
    }
    let cause =
        format!("its spec needs NUMA node {}, which this host does not have", lacks.join(", "));
    let fix = "choose another target, or change numa.nodes in the VM's spec";
    Some(blocks(FindingCode::Memory, cause, fix))
}

/// Fails if this host's policy refuses the spec.
pub async fn ensure_allowed(preflight: &Preflight, spec: &VmSpec) -> anyhow::Result<()> {
    ensure_unblocked(&judged(&preflight.vms, spec).await)
}

/// Fails if the VM cannot start here now. `cpu`: the features that it needs, if they are known.
pub async fn ensure_ready(
    preflight: &Preflight,
    spec: &VmSpec,
    cpu: &[String],
) -> anyhow::Result<()> {
    // First, as the other checks open the spec's files and run its QEMU.
    ensure_allowed(preflight, spec).await?;
    let mut findings = preflight.backends.of(spec).check_arrival(preflight, spec).await;
    findings.extend(free_space::finding(&preflight.config.state_dir));
    // Neither an older source nor a primary lists these disks.
    findings.extend(preflight.strictness().refusals("", &network_disks::in_arguments(spec)));
    ensure_unblocked(&findings)?;
    if cpu.is_empty() {
        return Ok(());
    }
    ensure_unblocked(&properties(preflight, &spec.needs(), cpu).await)
}

/// The programs, files and networks that a VM would miss now. `optional`: images that need not be
/// here.
pub async fn not_ready(
    preflight: &Preflight,
    spec: &VmSpec,
    optional: &[Source],
) -> Vec<v1::Finding> {
    let mut findings = parts(preflight, spec, optional).await.missing;
    // How its taps are connected where it comes from only a check knows.
    findings.extend(networks(preflight, &spec.needs(), &preflight.down_taps.of(spec.name())).await);
    findings
}

/// What keeps a domain that is shut off from starting here later.
pub async fn lacks(preflight: &Preflight, spec: &VmSpec, optional: &[Source]) -> Vec<v1::Finding> {
    let mut findings = judged(&preflight.vms, spec).await;
    if !findings.iter().any(is_blocker) {
        findings.extend(parts(preflight, spec, optional).await.missing);
    }
    findings
}

async fn networks(
    preflight: &Preflight,
    needs: &Needs<'_>,
    there: &[v1::TapLink],
) -> Vec<v1::Finding> {
    let here = network::links(&needs.taps).await;
    network::findings(&here, there, preflight.config.allow_unconnected_taps)
}

fn is_blocker(finding: &v1::Finding) -> bool {
    finding.severity() == Severity::Blocks
}

/// What of it the host's policy does not allow, or would not if the host had one.
async fn judged(vms: &VmManager, spec: &VmSpec) -> Vec<v1::Finding> {
    let is_enforced = vms.has_policy();
    let finding = |breach: Breach| match is_enforced {
        true => not_allowed(&breach),
        false => warns(FindingCode::Policy, breach.without_policy(), breach.fix()),
    };
    match vms.breaches(spec).await {
        Ok(breaches) => breaches.into_iter().map(finding).collect(),
        Err(Unseen { path, error }) => vec![files::out_of_reach(&path, &error)],
    }
}

/// What this host has for a QEMU of a spec.
struct Parts {
    /// What it would not find.
    missing: Vec<v1::Finding>,
    /// Its program, if that has said what it is. It is asked once: one that is late is waited for
    /// once.
    program: Option<Arc<Program>>,
}

/// `optional`: images that need not be here.
async fn parts(preflight: &Preflight, spec: &VmSpec, optional: &[Source]) -> Parts {
    let mut needs = spec.needs();
    local::take_out(&preflight.vms, spec, &mut needs);
    let is_needed = |path: &Path| !optional.contains(&Source::Path(path.to_owned()));
    needs.files.retain(|(path, _)| is_needed(path));
    needs.images.retain(|path| is_needed(path));
    let confined = match preflight.backends.of(spec).plan_launch(preflight, &mut needs) {
        Ok(confined) => confined,
        Err(finding) => return Parts { missing: vec![finding], program: None },
    };
    let mut findings = Vec::new();
    if confined {
        findings.extend(barriers(preflight, &needs).await);
        if !findings.is_empty() {
            // QEMU would not say its version either.
            return Parts { missing: findings, program: None };
        }
    }
    let qemu = needs.qemu.unwrap_or(&preflight.config.qemu);
    let program = preflight.vms.programs().get(preflight.vms.storage(), &qemu.binary).await;
    match &program {
        Ok(program) if program.machines.contains(needs.machine) => {}
        Ok(program) => {
            let cause = format!(
                "QEMU {} of this host has no machine type {}",
                program.version, needs.machine
            );
            let fix =
                "choose a target whose QEMU is at least as new as the VM's, or update QEMU here";
            findings.push(blocks(FindingCode::MachineType, cause, fix));
        }
        Err(error) => {
            let fix =
                unless_late(error, "install it, or set qemu.binary in this host's agent.toml");
            findings.push(blocks(FindingCode::QemuMissing, format!("{error:#}"), fix));
        }
    }
    if needs.kvm
        && let Err(error) = OpenOptions::new().read(true).write(true).open("/dev/kvm")
    {
        let fix =
            "load kvm_intel or kvm_amd, and enable virtualization in the host's firmware (BIOS)";
        findings.push(blocks(FindingCode::Kvm, format!("/dev/kvm: {error}"), fix));
    }
    findings.extend(files::findings(preflight.vms.storage(), &needs, confined).await);
    for tap in &needs.taps {
        if let Err(error) = network::device(tap) {
            let cause = format!("network device {tap}: {error}");
            let fix = format!(
                "create it: ip tuntap add {tap} mode tap && ip link set {tap} master BRIDGE up (the bridge of the VM's network)"
            );
            findings.push(blocks(FindingCode::Network, cause, fix));
        }
    }
    Parts { missing: findings, program: program.ok() }
}

/// What a QEMU with a uid of its own cannot use, although it is there.
async fn barriers(preflight: &Preflight, needs: &Needs<'_>) -> Vec<v1::Finding> {
    let qemu = needs.qemu.unwrap_or(&preflight.config.qemu);
    let mut findings = Vec::new();
    for path in [&qemu.binary].into_iter().chain(&qemu.firmware) {
        if let Ok(Some(barrier)) = preflight.vms.storage().barred(path, Access::Execute).await {
            let cause = format!("QEMU runs as its own user, which {barrier}");
            let fix =
                format!("chmod o+rx {} and the folders above it (or {OPT_OUT})", path.display());
            findings.push(blocks(FindingCode::QemuMissing, cause, fix));
        }
    }
    if let Some(barrier) = kvm_barrier().filter(|_| needs.kvm) {
        let cause = format!("QEMU runs as its own user: {barrier}");
        let fix = format!("chgrp kvm /dev/kvm; chmod 660 /dev/kvm, as udev does it (or {OPT_OUT})");
        findings.push(blocks(FindingCode::Kvm, cause, fix));
    }
    findings
}

/// A QEMU may be able to take a VM of a newer one, if both have the machine type; its developers do
/// not promise it.
fn older(here: &str, than: &str) -> Option<v1::Finding> {
    if numbers(here) >= numbers(than) {
        return None;
    }
    let cause = format!("QEMU {here} of this host is older than the VM's {than}");
    Some(warns(FindingCode::QemuOlder, cause, "choose a target that is not older, if there is one"))
}

/// `10.0.2` as numbers; the third one does not count.
fn numbers(version: &str) -> Vec<u32> {
    version.split('.').take(2).map_while(|part| part.parse().ok()).collect()
}

/// What of `wanted` is not in `there`; both are sorted.
fn missing<'a>(wanted: &'a [String], there: &[String]) -> Vec<&'a str> {
    let absent = |feature: &&String| there.binary_search(feature).is_err();
    wanted.iter().filter(absent).map(String::as_str).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_are_compared() {
        let few = ["aes".to_owned()];
        let many = ["aes".to_owned(), "avx".to_owned()];
        assert_eq!(missing(&many, &few), ["avx"]);
        assert!(missing(&few, &many).is_empty());
        let names: Vec<String> = (0..10).map(|n| format!("f{n}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        assert_eq!(listed(&names), "f0, f1, f2, f3, f4, f5, f6, f7 and 2 more");
    }

    #[test]
    fn a_numa_node_that_is_not_here_is_named() {
        let spec = |numa| VmSpec::parse(&format!("name = 'a'\nmemory = '2MiB'\n{numa}")).unwrap();
        assert_eq!(no_node(&spec("")), None);
        let found = no_node(&spec("[numa]\nnodes = [0, 1023]")).unwrap();
        assert!(found.cause.contains("1023"), "{}", found.cause);
    }

    #[test]
    fn versions_are_compared_by_number() {
        assert!(numbers("7.2.22") < numbers("10.0.2"));
        assert!(numbers("10.0.2") >= numbers("10.0.9"));
        assert_eq!(older("7.2.22", "10.0.2").unwrap().code(), FindingCode::QemuOlder);
        assert_eq!(older("10.0.2", "10.0.9"), None);
    }
}

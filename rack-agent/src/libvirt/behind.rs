//! Reports definitions that lack a snapshot of their running domain. The next start would boot the
//! image below it, without all that the guest has written since (decision 192).

use std::fs;
use std::time::Duration;

use anyhow::Result;
use rackferry_libvirt::disks::drives;
use rackferry_libvirt::domain::Obstacle;
use rackferry_libvirt::status::live_xml;
use rackferry_libvirt::wire::Domain;
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::definitions::file_of_libvirt;
use super::preflight::off::refuse_other_images;
use super::{Libvirt, status_file};
use crate::host::files::unless_missing;
use crate::vm::VmManager;

const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Runs until the agent ends. The inspection of files would not do, because it waits for storage.
pub async fn watch(vms: VmManager, libvirt: Libvirt) {
    let mut before = Vec::new();
    loop {
        sleep(LOOK_EVERY).await;
        let mut found = Vec::new();
        for vm in vms.all() {
            let Some(domain) = libvirt.driver(&vm).map(|it| it.domain().clone()) else { continue };
            let looked = spawn_blocking(move || look(&domain)).await;
            if let Err(error) = looked.unwrap_or_else(|error| Err(error.into())) {
                found.push(problem(vm.name(), &error));
            }
        }
        // libvirt writes the two files one after the other.
        let lasting = found.iter().filter(|it| before.contains(*it)).cloned().collect();
        vms.supervisor().problems.set("definitions behind", lasting);
        before = found;
    }
}

fn look(domain: &Domain) -> Result<()> {
    let Some(status) = unless_missing(fs::read_to_string(status_file(domain)))? else {
        return Ok(());
    };
    // Parsing takes most of the time, and only a disk with a base can be affected.
    let Some(live) = live_xml(&status).filter(|xml| xml.contains("<backingStore type=")) else {
        return Ok(());
    };
    match unless_missing(fs::read_to_string(file_of_libvirt(domain)))? {
        Some(defined) => compare(live, &defined),
        None => Ok(()),
    }
}

fn compare(live: &str, defined: &str) -> Result<()> {
    let mut live = drives(live)?;
    // libvirt runs such a disk on an overlay that is meant to go.
    live.retain(|drive| !drive.is_transient);
    refuse_other_images(&live, &drives(defined)?)
}

fn problem(vm: &str, error: &anyhow::Error) -> HostProblem {
    let (cause, fix) = match error.downcast_ref::<Obstacle>() {
        Some(Obstacle { cause, .. }) => (
            format!("{cause}, so its next start would lose what it has written since the snapshot"),
            "unless that is intended, replace that whole <disk> in virsh edit with the one that \
             virsh dumpxml shows, because its format may differ too",
        ),
        None => (
            format!("its disks cannot be compared with those of its definition: {error:#}"),
            "compare them with virsh domblklist, with and without --inactive",
        ),
    };
    HostProblem { code: ProblemCode::Libvirt, vm: Some(vm.into()), cause, fix: fix.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_overlay_that_is_to_last_must_be_in_the_definition() {
        let xml = |image: &str, rest: &str| {
            format!(
                "<domain><devices><disk type='file'><source file='/{image}'/>{rest}\
                 <target dev='vda'/></disk></devices></domain>"
            )
        };
        let base = "<backingStore><format type='raw'/><source file='/base'/></backingStore>";
        let (live, defined) = (xml("top", base), xml("base", ""));
        let found = problem("web", &compare(&live, &defined).unwrap_err());
        assert!(found.cause.contains("base of vda"), "{found:?}");
        compare(&live, &live).unwrap();
        let transient = xml("top", &format!("{base}<transient/>"));
        compare(&transient, &xml("base", "<transient/>")).unwrap();
    }
}

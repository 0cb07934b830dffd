//! Reports definitions that lack a snapshot of their running domain. The next start would boot the
//! image below it, without all that the guest has written since (decision 192).

use std::fs;

use anyhow::Result;
use rackferry_libvirt::disks::drives;
use rackferry_libvirt::domain::Obstacle;
use rackferry_libvirt::status::live_xml;
use rackferry_libvirt::wire::Domain;
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;

use super::definitions::file_of_libvirt;
use super::preflight::off::refuse_other_images;
use super::status_file;
use crate::host::files::unless_missing;
use crate::vm::{Vm, identity};

/// Only a finding that lasts counts, because libvirt writes its two files one after the other.
/// Blocks.
pub(crate) fn missing_snapshot(vm: &Vm) -> Option<HostProblem> {
    let looked = || identity::read(vm.dir())?.as_ref().map_or(Ok(()), look);
    looked().err().map(|error| problem(vm.name(), &error))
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

//! Disks that QEMU reaches by the network. Their names may lead to other disks on another host.
//!
//! **Invariant:** each one is either compared by an ID of its storage, or named in a warning, or
//! refused. The target's settings [choose](super::unproved) between the last two, unless its server is
//! known to differ.

use std::path::Path;

use futures::future::join_all;
use rackferry_libvirt::disks::{Remote, remotes};
use rackferry_proto::v1::{self, FindingCode, NetworkDisk};

use super::{
    Preflight, PreflightBackend, Strictness, blocks, disks_refused, ensure_unblocked, warns,
};
use crate::host::storage::{STORAGE_LIMIT, Storage, image};
use crate::spec::VmSpec;
use crate::vm::{Vm, VmManager};

/// Why the others are neither opened nor compared.
const ONLY_XML: &str = "Rackferry compares only disks that a domain's XML names";

fn without_id(label: String) -> NetworkDisk {
    NetworkDisk { label, why_no_id: ONLY_XML.to_owned(), ..Default::default() }
}

/// Those that further arguments of QEMU name.
pub fn in_arguments(spec: &VmSpec) -> Vec<NetworkDisk> {
    let disk = |protocol| without_id(format!("in QEMU's arguments ({protocol})"));
    spec.further_protocols().into_iter().map(disk).collect()
}

/// The bases that the headers of these images name.
pub async fn in_headers(storage: &Storage, images: &[v1::DiskPlace]) -> Vec<NetworkDisk> {
    let one = async |path: &str| {
        let read = storage.ask_within(STORAGE_LIMIT, Path::new(path), image::protocol_of_base);
        // Whoever has listed the images has reported those that cannot be read.
        let protocol = read.await.ok()??;
        Some(without_id(format!("under {path} ({protocol})")))
    };
    join_all(images.iter().map(|image| one(&image.path))).await.into_iter().flatten().collect()
}

/// Lists those of a running VM for its check, and adds what its source has to say of them.
pub(super) async fn check(
    backend: &dyn PreflightBackend,
    vms: &VmManager,
    vm: &Vm,
    files: &[v1::DiskPlace],
    findings: &mut Vec<v1::Finding>,
) -> Vec<NetworkDisk> {
    let listed = backend.list_network_disks(vms, vm, files).await;
    let disks = listed.inspect_err(|error| findings.push(disks_refused(error))).unwrap_or_default();
    findings.extend(warnings(&disks));
    disks
}

/// Opens those of the domain that `xml` describes, and compares them with what its source has `told`.
pub async fn at_target(
    preflight: &Preflight,
    xml: &str,
    told: &[NetworkDisk],
    strictness: Strictness,
) -> Vec<v1::Finding> {
    let mut findings = preflight.backends.libvirt.open_network_disks(xml, strictness).await;
    // Another wait for a silent storage would outlast the coordinator's patience.
    if ensure_unblocked(&findings).is_ok() {
        findings.extend(preflight.compare_network_disks(xml, &mut told.to_vec(), strictness).await);
        findings.extend(unlisted(xml, told));
    }
    findings.extend(strictness.refusals(xml, told));
    findings
}

/// The first disk that a target's samples prove to be another one. A guest may write at any time, so
/// only parts count that its source has read alike `before` and `after` them.
pub(super) fn differing<'a>(
    before: &'a [NetworkDisk],
    theirs: &[NetworkDisk],
    after: &[NetworkDisk],
) -> Option<&'a NetworkDisk> {
    let differs = |((before, theirs), after): &((&NetworkDisk, &NetworkDisk), &NetworkDisk)| {
        let mut parts = before.sample.iter().zip(&theirs.sample).zip(&after.sample);
        before.label == after.label
            && parts.any(|((before, theirs), after)| before == after && before != theirs)
    };
    before.iter().zip(theirs).zip(after).find(differs).map(|((disk, _), _)| disk)
}

/// What a source says of the disks that no target can compare. Those that lead to another server on
/// each host block, and so do those whose names no longer lead to them.
pub fn warnings(disks: &[NetworkDisk]) -> Vec<v1::Finding> {
    let unknown = disks.iter().filter(|disk| disk.image_id.is_empty());
    let finding = |disk: &NetworkDisk| {
        host_relative(disk).unwrap_or_else(|| not_compared(disk, &disk.why_no_id))
    };
    let replaced = disks.iter().filter(|disk| disk.replaced).map(replaced);
    unknown.map(finding).chain(replaced).collect()
}

fn replaced(disk: &NetworkDisk) -> v1::Finding {
    let cause = format!(
        "the name of its network disk {} leads to another image than it runs on",
        disk.label
    );
    blocks(FindingCode::File, cause, "give the image that it runs on that name again")
}

/// Refuses a disk whose server is the VM's own host, unless an ID proves that it is the same.
pub fn host_relative(disk: &NetworkDisk) -> Option<v1::Finding> {
    let cause = format!(
        "its network disk {} is at localhost, a socket or a link-local address, so another host \
         has another server there",
        disk.label
    );
    let fix = "name its server by an address that all hosts share, or move the domain with virsh";
    (disk.host_relative && disk.image_id.is_empty()).then(|| blocks(FindingCode::File, cause, fix))
}

/// The warnings of a target, for the disks in a domain's XML of which it was told nothing.
pub fn unlisted(xml: &str, listed: &[NetworkDisk]) -> Vec<v1::Finding> {
    // Other checks report an XML that is not understood.
    let images = remotes(xml).unwrap_or_default();
    let is_unlisted = |image: &&Remote| listed.iter().all(|disk| disk.label != image.to_string());
    images.iter().filter(is_unlisted).map(without_list).collect()
}

pub(super) fn without_list(image: &Remote) -> v1::Finding {
    let why =
        "this host has no ID of it, as after an older agent or coordinator, or for a kept copy";
    not_compared(&without_id(image.to_string()), why)
}

pub fn not_compared(disk: &NetworkDisk, why: &str) -> v1::Finding {
    let cause = format!("its network disk {} is not compared: {why}", disk.label);
    let fix = "make sure that the new host reaches the same disk under that name, and not a copy";
    warns(FindingCode::File, cause, fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(disks: Vec<NetworkDisk>) -> String {
        assert_eq!(warnings(&disks).len(), disks.len());
        disks.into_iter().map(|disk| disk.label).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn each_way_to_name_a_server_in_arguments_is_found() {
        for (arguments, protocol) in [
            ("'-drive', 'file=rbd:vms/db:key=secret'", Some("rbd")),
            ("'-drive', 'file.driver=iscsi,file.portal=san'", Some("iscsi")),
            ("'-blockdev', 'nbd,node-name=a,server.type=inet'", Some("nbd")),
            (r#"'-blockdev', '{"driver": "raw", "file": {"driver": "ssh"}}'"#, Some("ssh")),
            ("'-cdrom', 'https://example.org/a.iso'", Some("https")),
            ("'-hda', 'nbd+unix:///?socket=/s'", Some("nbd+unix")),
            ("'-drive', 'file=/srv/a:b.img,format=raw', '-cdrom', 'file:/a.iso'", None),
            ("'-blockdev', 'null-co,node-name=a', '-netdev', 'socket,id=n,connect=h:1'", None),
        ] {
            let text = format!("name = 'a'\nmemory = '64MiB'\nextra_args = [{arguments}]");
            let expected = protocol.map(|it| format!("in QEMU's arguments ({it})"));
            let found = in_arguments(&VmSpec::parse(&text).unwrap());
            assert_eq!(labels(found), expected.unwrap_or_default(), "{arguments}");
        }
    }

    #[test]
    fn a_write_of_the_guest_is_not_taken_for_another_disk() {
        let disks =
            |sample: &[u64]| [NetworkDisk { sample: sample.to_vec(), ..Default::default() }];
        let differs = |theirs: &[u64], after: &[u64]| {
            differing(&disks(&[1, 2]), &disks(theirs), &disks(after)).is_some()
        };
        assert!(!differs(&[1, 2], &[1, 2]) && !differs(&[1, 3], &[1, 4]));
        assert!(differs(&[1, 3], &[1, 2]) && differs(&[5, 3], &[1, 3]));
        assert!(!differs(&[], &[1, 2]), "an older target returns no sample");
    }

    #[test]
    fn a_disk_of_which_a_target_is_told_nothing_is_named() {
        let xml = "<domain><devices><disk><source protocol='rbd' name='vms/db'/><target dev='vda'/>
            </disk></devices></domain>";
        let listed = [without_id("vda (rbd vms/db)".to_owned())];
        let found = [unlisted(xml, &[]), unlisted(xml, &listed), unlisted("", &[])];
        assert_eq!(found.map(|findings| findings.len()), [1, 0, 0]);
    }

    #[tokio::test]
    async fn a_base_that_only_a_header_names_is_found() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.qcow2").display().to_string();
        for (base, expected) in [
            ("rbd:vms/base:key=secret", format!("under {path} (rbd)")),
            ("json:{\"driver\": \"nbd\"}", format!("under {path} (json)")),
            ("file:/srv/base", String::new()),
            ("/srv/a:b", String::new()),
        ] {
            let mut header = b"QFI\xfb\0\0\0\x02\0\0\0\0\0\0\x01\0".to_vec();
            header.extend((base.len() as u32).to_be_bytes());
            header.resize(256, 0);
            header.extend(base.as_bytes());
            std::fs::write(&path, header).unwrap();
            let images = [v1::DiskPlace { path: path.clone(), ..Default::default() }];
            assert_eq!(labels(in_headers(&Storage::default(), &images).await), expected);
        }
    }
}

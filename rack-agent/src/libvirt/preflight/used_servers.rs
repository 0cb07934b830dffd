//! The servers that the VMs of this host use, whoever manages them, and what this host may serve
//! itself. From the answers of all hosts, the coordinator learns who needs a source (decision 213).
//!
//! Neither libvirt nor a QEMU is asked, so one that hangs hides nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result};
use futures::future::join_all;
use rackferry_libvirt::disks::remotes;
use rackferry_libvirt::identity;
use rackferry_libvirt::needs::Needs;
use rackferry_proto::v1::{CheckReport, DiskServer, HostServers, UsedServers};
use tracing::warn;

use super::servers::{resolve, without_port};
use crate::host::addresses::own_addresses;
use crate::host::files::unless_missing;
use crate::host::process::Process;
use crate::host::storage::open_files::{self, FileKey};
use crate::libvirt::{PIDS, pid};
use crate::migration::preflight::needs_source;
use crate::vm::VmManager;
use crate::vm::identity::vm_name;

/// With the time for name servers, this is less than the coordinator waits.
const READ_WITHIN: Duration = Duration::from_secs(5);
/// The usual ports of NFS, iSCSI and NBD.
const STORAGE_PORTS: [u16; 3] = [2049, 3260, 10809];

/// Answers the question with the number `check`. Cancel safe.
pub async fn used_servers(vms: VmManager, check: u64) -> CheckReport {
    let qemu = |vm: &crate::vm::Vm| {
        let process = vm.process().filter(|_| !vm.is_dead())?;
        Some((process.id().pid, vm.name().to_owned()))
    };
    let qemus = BTreeMap::from_iter(vms.all().iter().filter_map(|vm| qemu(vm)));
    let read = move |folder: &Path| read(folder, qemus);
    let used = vms.storage().ask_within(READ_WITHIN, Path::new(PIDS), read).await;
    let mut found = used.unwrap_or_else(|why| HostServers {
        doubts: vec![format!("the files of its VMs were not read: {why}")],
        ..Default::default()
    });
    match own_addresses() {
        Ok(own) => found.own_addresses = own.iter().map(ToString::to_string).collect(),
        Err(why) => found.doubts.push(format!("its addresses are unknown: {why}")),
    }
    let lost = locate(&mut found.used, &found.own_addresses).await;
    found.doubts.extend(lost);
    found.may_have_clients = has_clients().unwrap_or_else(|why| {
        warn!(%why, "this host's connections are unknown, so it may have clients of storage");
        true
    });
    CheckReport { check, servers: Some(found), ..Default::default() }
}

/// Gives each server its addresses, and names those that are not found.
async fn locate(disks: &mut [UsedServers], own: &[String]) -> Vec<String> {
    let names = disks.iter().flat_map(|disk| &disk.servers).map(|server| server.name.clone());
    let names: BTreeSet<String> = names.collect();
    let answers = join_all(names.iter().map(|name| resolve(name))).await;
    let found: BTreeMap<String, _> = names.into_iter().zip(answers).collect();
    for server in disks.iter_mut().flat_map(|disk| &mut disk.servers) {
        if let Some(Ok(addresses)) = found.get(&server.name) {
            server.addresses.clone_from(addresses);
            server.own_addresses =
                own.iter().filter(|it| addresses.contains(it)).cloned().collect();
        }
    }
    let lost = found.iter().filter(|(_, answer)| answer.is_err());
    lost.map(|(name, _)| format!("the server {name} is not found")).collect()
}

/// What the domains with status files in `folder` use, and the VMs of these `qemus`. Blocks.
fn read(folder: &Path, mut qemus: BTreeMap<u32, String>) -> io::Result<HostServers> {
    let (mut used, mut doubts) = (Vec::new(), Vec::new());
    for entry in unless_missing(fs::read_dir(folder))?.into_iter().flatten() {
        let file = entry?.path();
        if file.extension().is_none_or(|it| it != "xml") {
            continue;
        }
        let Some(status) = unless_missing(fs::read_to_string(&file))? else { continue };
        match of_domain(&status, &mut qemus) {
            Ok(more) => used.extend(more),
            Err(why) => doubts.push(format!("{} is not understood: {why:#}", file.display())),
        }
    }
    let mounts = Process::own().mounts()?;
    // A host without such mounts need not touch its VMs' files.
    if mounts.contains(",addr=") {
        for (pid, vm) in qemus {
            for file in unless_missing(open_files::of_process(pid))?.unwrap_or_default() {
                let FileKey::File { device, .. } = file.key else { continue };
                let what = format!("its file {}", file.name.display());
                let server = needs_source::server(&mounts, device);
                used.extend(server.map(|address| used_by(&vm, &what, [address.to_string()])));
            }
        }
    }
    Ok(HostServers { used, doubts, ..Default::default() })
}

/// What the XML in a status file names. Its QEMU is added to `qemus`.
fn of_domain(status: &str, qemus: &mut BTreeMap<u32, String>) -> Result<Vec<UsedServers>> {
    let bounds = status.find("<domain ").zip(status.rfind("</domstatus>"));
    let xml = bounds.and_then(|(from, to)| status.get(from..to)).context("it has no domain")?;
    let domain = identity::domain(xml)?;
    let pid = pid(&domain);
    // A status file outlasts its QEMU while libvirt is down.
    if pid.is_some_and(|pid| matches!(unless_missing(Process::of(pid).descriptors()), Ok(None))) {
        return Ok(Vec::new());
    }
    let vm = vm_name(&domain);
    qemus.extend(pid.map(|pid| (pid, vm.clone())));
    let peers = Needs::read(xml)?.peers.into_iter();
    let mut used = Vec::from_iter(peers.map(|it| used_by(&vm, "a port or an interface", [it])));
    for disk in remotes(xml)?.into_iter().filter(|disk| !disk.is_host_relative()) {
        let names = disk.servers.iter().map(|it| without_port(it).to_owned());
        let at_ceph = disk.protocol == "rbd";
        used.push(UsedServers {
            at_ceph,
            ..used_by(&vm, &format!("its network disk {disk}"), names)
        });
    }
    Ok(used)
}

fn used_by(vm: &str, what: &str, names: impl IntoIterator<Item = String>) -> UsedServers {
    let servers = names.into_iter().map(|name| DiskServer { name, ..Default::default() }).collect();
    UsedServers { vm: vm.to_owned(), what: what.to_owned(), servers, at_ceph: false }
}

/// Whether another machine is connected to one of [`STORAGE_PORTS`] here.
fn has_clients() -> io::Result<bool> {
    for table in ["/proc/self/net/tcp", "/proc/self/net/tcp6"] {
        if unless_missing(fs::read_to_string(table))?.is_some_and(|it| it.lines().any(is_client)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_client(line: &str) -> bool {
    const ESTABLISHED: &str = "01";
    let fields = Vec::from_iter(line.split([' ', ':']).filter(|it| !it.is_empty()).take(6));
    let [_, here, port, there, _, ESTABLISHED] = fields[..] else { return false };
    here != there && u16::from_str_radix(port, 16).is_ok_and(|it| STORAGE_PORTS.contains(&it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_servers_of_every_running_domain_are_listed() {
        let folder = tempfile::tempdir().unwrap();
        let status = "<domstatus state='running'><domain type='kvm'><name>used-servers</name>
            <uuid>07070707-0707-0707-0707-070707070707</uuid><devices>
            <disk><source protocol='nbd'><host name='192.0.2.1' port='1'/></source><target dev='vda'/></disk>
            <disk><source protocol='nbd'><host name='localhost'/></source><target dev='vdb'/></disk>
            <serial type='tcp'><source mode='connect' host='192.0.2.2' service='1'/></serial>
            </devices></domain></domstatus>";
        fs::write(folder.path().join("used-servers.xml"), status).unwrap();
        fs::write(folder.path().join("driver.pid"), "1").unwrap();
        let mut used = read(folder.path(), BTreeMap::new()).unwrap().used;
        assert!(locate(&mut used, &["192.0.2.2".to_owned()]).await.is_empty());
        let [port, disk] = &used[..] else { panic!("{used:?}") };
        assert_eq!(port.servers[0].own_addresses, ["192.0.2.2"]);
        assert_eq!((&*disk.vm, &*disk.what), ("used-servers", "its network disk vda (nbd)"));
        assert_eq!(disk.servers[0].addresses, ["192.0.2.1"]);
        assert!(disk.servers[0].own_addresses.is_empty());
        fs::write(folder.path().join("cut.xml"), "<domst").unwrap();
        let found = read(folder.path(), BTreeMap::new()).unwrap();
        assert_eq!((found.used.len(), found.doubts.len()), (2, 1));
    }

    #[test]
    fn only_another_machine_at_a_port_of_storage_is_a_client() {
        for (line, expected) in [
            ("   0: 010200C0:0801 020200C0:03FF 01 00000000:00000000", true),
            ("   1: 010200C0:0801 010200C0:03FF 01 00000000:00000000", false),
            ("   2: 010200C0:0801 00000000:0000 0A 00000000:00000000", false),
            ("   3: 010200C0:03FF 020200C0:0801 01 00000000:00000000", false),
            ("  sl  local_address rem_address   st tx_queue rx_queue", false),
        ] {
            assert_eq!(is_client(line), expected, "{line}");
        }
    }
}

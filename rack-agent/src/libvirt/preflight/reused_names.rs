//! Whether the name of an image or snapshot at Ceph still leads to the one that a running QEMU has
//! open (decision 223). After `rbd rename`, both hosts would find another one.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

use anyhow::{Context, Result};
use futures::future::try_join_all;
use jiff::Timestamp;
use rackferry_libvirt::disks::{Remote, remotes};
use rackferry_libvirt::domain::Obstacle;
use rackferry_proto::v1::{self, FindingCode};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::ceph::ANSWERED_WITHIN;
use crate::host::addresses::own_addresses;
use crate::host::process::Process;
use crate::host::storage::network::rbd::{self, Watcher};
use crate::libvirt::Libvirt;
use crate::migration::preflight::warns;
use crate::vm::{QemuProcess, Vm};

/// A smaller cookie is no address, so it may be any process's.
const LOWEST_ADDRESS: u64 = 1 << 32;
const REMEDY: &str = "if you are sure that its names at Ceph still mean what they meant to the VM, \
    move it with virsh, or set lasting_names = true under [libvirt] in this host's agent.toml";

/// Those of a running domain's images that its QEMU does not have open. Each comes with the ID that its
/// name leads to. Fails with an [`Obstacle`] where Ceph cannot show that. Cancel safe.
pub async fn replaced<'a>(
    libvirt: &Libvirt,
    vm: &Vm,
    ids: &[(&'a Remote, String)],
) -> Result<Vec<&'a Remote>> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let qemu = vm.process().context("its QEMU is not known")?;
    let all = ids.iter().map(|(image, id)| async move {
        let times = times_open(libvirt, qemu, image).await;
        // QEMU opens an image once for each disk that has it.
        let named = ids.iter().filter(|(_, other)| other == id).count();
        let is_replaced = times.with_context(|| format!("the watchers of {image}"))? < named;
        if image.is_base && !image.snapshot.is_empty() && !is_replaced {
            refuse_other_snapshot(libvirt, qemu, image).await?;
        }
        anyhow::Ok(is_replaced.then_some(*image))
    });
    let replaced = try_join_all(all).await?;
    let by_id = BTreeMap::from_iter(ids.iter().map(|(image, id)| (id, *image)));
    refuse_swap(libvirt, qemu, &Vec::from_iter(by_id.into_values())).await?;
    Ok(replaced.into_iter().flatten().collect())
}

/// How often `qemu` has the image of that name open. Cancel safe.
async fn times_open(libvirt: &Libvirt, qemu: &QemuProcess, image: &Remote) -> Result<usize> {
    let process = Process::of(qemu.id().pid);
    let asked = async {
        let watchers = rbd::watchers(image, &libvirt.login(image).await?.0).await?;
        let heaps = spawn_blocking(move || process.heaps()).await??;
        let own = own_addresses()?;
        Ok(watchers.iter().filter(|it| may_be_of(it, &own, &heaps)).count())
    };
    timeout(ANSWERED_WITHIN, asked).await?
}

/// Whether a watcher may be the process with these `heaps`, on a host with these addresses.
fn may_be_of(Watcher { address, cookie }: &Watcher, own: &[IpAddr], heaps: &[Range<u64>]) -> bool {
    let socket = address.split('/').next().and_then(|it| it.parse::<SocketAddr>().ok());
    let host = socket.map(|it| it.ip().to_canonical());
    host.is_none_or(|it| it.is_loopback() || own.contains(&it))
        && (*cookie < LOWEST_ADDRESS || heaps.iter().any(|heap| heap.contains(cookie)))
}

/// Refuses two of these different images if they may have swapped their names: `qemu` then has both
/// open, each for the other's disk. Cancel safe.
async fn refuse_swap(libvirt: &Libvirt, qemu: &QemuProcess, images: &[&Remote]) -> Result<()> {
    if images.len() < 2 || libvirt.settings.lasting_names {
        return Ok(());
    }
    let started = Timestamp::now().checked_sub(qemu.age())?;
    let all = images.iter().map(async |image| {
        let asked =
            async { rbd::was_renamed(image, &libvirt.login(image).await?.0, started).await };
        let is = timeout(ANSWERED_WITHIN, asked).await.map_err(anyhow::Error::from).flatten();
        anyhow::Ok(is.with_context(|| format!("the name of {image}"))?.then_some(image))
    });
    let renamed = Vec::from_iter(try_join_all(all).await?.into_iter().flatten());
    let [one, other, ..] = renamed[..] else { return Ok(()) };
    let cause = format!(
        "its network disks {one} and {other} were both renamed since its QEMU has started, so they \
         may have swapped their names"
    );
    Err(Obstacle { cause, remedy: REMEDY }.into())
}

/// Refuses a base whose snapshot may have got its name since `qemu` has started. Ceph does not tell who
/// has a snapshot open. Cancel safe.
async fn refuse_other_snapshot(libvirt: &Libvirt, qemu: &QemuProcess, base: &Remote) -> Result<()> {
    if libvirt.settings.lasting_names {
        return Ok(());
    }
    let started = Timestamp::now().checked_sub(qemu.age())?;
    let asked = async { rbd::snapshots(base, &libvirt.login(base).await?.0).await };
    let all = timeout(ANSWERED_WITHIN, asked).await.map_err(anyhow::Error::from).flatten();
    if let [only] = &all.with_context(|| format!("the snapshots of {base}"))?[..]
        && only.made()? <= started
    {
        return Ok(());
    }
    let cause = format!(
        "its network disk {base} may be another snapshot than the one that is called {} now, \
         because the image has several, or that one is younger than the VM's QEMU",
        base.snapshot
    );
    Err(Obstacle { cause, remedy: REMEDY }.into())
}

/// Warns of the snapshots that a guest only reads, such as CD-ROMs. They may have been inserted at any
/// time, and no write is lost on another one.
pub fn media(xml: &str) -> Vec<v1::Finding> {
    let is_medium = |it: &Remote| it.protocol == "rbd" && !it.is_base && !it.snapshot.is_empty();
    let finding = |image: Remote| {
        let cause =
            format!("its network disk {image} is not proved to be the snapshot that it has opened");
        let fix = "make sure that no other snapshot has got that name since the VM has started";
        warns(FindingCode::File, cause, fix)
    };
    // Other checks report an XML that is not understood.
    remotes(xml).unwrap_or_default().into_iter().filter(is_medium).map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const COOKIE: u64 = 0x7f00_0000_1000;

    #[test]
    fn only_a_watcher_from_this_host_and_this_process_counts() {
        let own = ["192.0.2.1", "2001:db8::1"].map(|it| it.parse().unwrap());
        let heaps = [COOKIE - 8..COOKIE, COOKIE..COOKIE + 8];
        for (address, cookie, expected) in [
            ("192.0.2.1:0/7", COOKIE, true),
            ("[2001:db8::1]:0/7", COOKIE, true),
            ("127.0.0.1:0/7", COOKIE, true),
            ("another form", COOKIE, true),
            ("192.0.2.1:0/7", 3, true),
            ("192.0.2.1:0/7", COOKIE + 8, false),
            ("192.0.2.2:0/7", COOKIE, false),
            ("[2001:db8::2]:0/7", 3, false),
        ] {
            let watcher = Watcher { address: address.to_owned(), cookie };
            assert_eq!(may_be_of(&watcher, &own, &heaps), expected, "{watcher:?}");
        }
    }
}

//! The network disks of all domains of this host, also those of a manager: for the index of
//! images, and for the coordinator's advice on the inventory.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::disks::{Remote, remotes};
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::wire::{Domain, Event, Lifecycle, call};
use rackferry_model::storage::NetworkStorage;
use rackferry_proto::v1;
use tokio::sync::broadcast::Receiver;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{info, warn};
use uuid::Uuid;

use super::{Libvirt, login, user, xml};
use crate::host::storage::network::{Login, storage_of};
use crate::metrics::Fallback;
use crate::rack::contents::Contents;
use crate::rack::images::{NamedDisks, NetworkDisks};
use crate::vm::identity::vm_name;

const ANSWERED_WITHIN: Duration = Duration::from_secs(10);
/// The pause before a libvirt that has not answered is asked again.
const AGAIN: Duration = Duration::from_secs(5);
/// A domain's XML is read again after this time, because disks can be attached.
const READ_EVERY: Duration = Duration::from_secs(300);

#[async_trait]
impl NetworkDisks for Libvirt {
    async fn of_vm(&self, uuid: &str, entries: &[String]) -> Result<NamedDisks> {
        let found = timeout(ANSWERED_WITHIN, self.named_disks(uuid, entries)).await;
        found.context("libvirt does not answer")?
    }
}

impl Libvirt {
    async fn named_disks(&self, uuid: &str, entries: &[String]) -> Result<NamedDisks> {
        let client = self.connect().await?;
        let domain = client.call(call::lookup_by_uuid(Uuid::parse_str(uuid)?.into_bytes())).await?;
        let xml = xml::live(&client, &domain).await?;
        let images = self.logins(&domain.name, &xml, |storage| storage.is_among(entries)).await?;
        Ok(NamedDisks { memory_bytes: Description::read(&xml)?.memory_bytes, images })
    }

    /// The images of a running domain that can be read, on the storage that is wanted.
    pub(super) async fn logins(
        &self,
        vm: &str,
        xml: &str,
        is_wanted: impl Fn(NetworkStorage) -> bool + Send,
    ) -> Result<Vec<(Remote, Login)>> {
        let mut images = login::images(xml)?;
        images.retain(|image| storage_of(image).is_some_and(&is_wanted));
        let mut all = Vec::new();
        for image in images {
            let user = user::of_running(xml).context("QEMU's user is not known")?;
            let (login, refusal) = self.login_as(user, &image).await?;
            if let Some(refusal) = refusal {
                info!(vm, %image, %refusal, "a network disk is read without its secret");
            }
            all.push((image, login));
        }
        Ok(all)
    }

    /// Tells `contents` which storage the domains use, until the agent ends.
    pub async fn report_storage(self, contents: Arc<Contents>) {
        let mut has_failed = false;
        loop {
            let Err(why) = self.follow_storage(&contents, &mut has_failed).await;
            match (std::mem::replace(&mut has_failed, true), is_absence(&why)) {
                (true, _) => {}
                (false, true) => warn!(%why, "the network storage of domains is not listed"),
                (false, false) => Fallback::StorageNotListed.report("", why),
            }
            sleep(AGAIN).await;
        }
    }

    /// A manager's host has no other task that follows the domains, so this one asks for events.
    async fn follow_storage(&self, contents: &Contents, has_failed: &mut bool) -> Result<!, Error> {
        let client = self.connect().await?;
        let mut events = client.events();
        client.call(call::subscribe()).await?;
        let mut known: HashMap<Domain, Used> = HashMap::new();
        loop {
            let mut before = std::mem::take(&mut known);
            for domain in client.call(call::list_active()).await? {
                let used = match before.remove(&domain).filter(|it| it.at.elapsed() < READ_EVERY) {
                    Some(used) => used,
                    None => Used::read(&client, &domain).await,
                };
                known.insert(domain, used);
            }
            contents.put_storage_uses(by_storage(&known));
            *has_failed = false;
            let due = known.values().map(|it| it.at).min().unwrap_or_else(Instant::now);
            tokio::select! {
                _ = timeout_at(due + READ_EVERY, comes_or_goes(&mut events)) => {}
                _ = client.closed() => {}
            }
        }
    }
}

/// Whether the domain or libvirt itself is gone. Neither is a fallback: domains end, libvirt is
/// restarted, and not every manager uses it.
fn is_absence(error: &Error) -> bool {
    matches!(error, Error::NoDaemon { .. } | Error::Lost { .. }) || error.is_no_domain()
}

/// Waits until the list of running domains may have changed. Cancel safe.
async fn comes_or_goes(events: &mut Receiver<Event>) {
    use Lifecycle::{Defined, Resumed, Suspended};
    while let Ok(Event { what: Defined | Suspended | Resumed, .. }) = events.recv().await {}
}

/// The storage of one domain, as of some time.
struct Used {
    at: Instant,
    memory_bytes: u64,
    storage: BTreeSet<NetworkStorage>,
}

impl Used {
    async fn read(client: &Client, domain: &Domain) -> Self {
        let read = match xml::live(client, domain).await {
            Ok(xml) => Self::of(&xml),
            Err(error) if is_absence(&error) => Ok(Self::none()),
            Err(error) => Err(error.into()),
        };
        read.unwrap_or_else(|why| {
            Fallback::StorageNotListed.report(&vm_name(domain), format!("{why:#}"));
            Self::none()
        })
    }

    fn none() -> Self {
        Self { at: Instant::now(), memory_bytes: 0, storage: BTreeSet::new() }
    }

    fn of(xml: &str) -> Result<Self> {
        let storage: BTreeSet<_> = remotes(xml)?.iter().filter_map(storage_of).collect();
        if storage.is_empty() {
            return Ok(Self::none());
        }
        let memory_bytes = Description::read(xml)?.memory_bytes;
        Ok(Self { at: Instant::now(), memory_bytes, storage })
    }
}

fn by_storage(domains: &HashMap<Domain, Used>) -> Vec<v1::StorageUse> {
    let mut users: BTreeMap<&NetworkStorage, Vec<(String, u64)>> = BTreeMap::new();
    for (domain, used) in domains {
        for storage in &used.storage {
            users.entry(storage).or_default().push((vm_name(domain), used.memory_bytes));
        }
    }
    let message = |(storage, vms): (&NetworkStorage, Vec<(String, u64)>)| {
        let NetworkStorage { protocol, servers, name } = storage.clone();
        v1::StorageUse { protocol, servers, name, memory_bytes: vms.into_iter().collect() }
    };
    users.into_iter().map(message).collect()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use rackferry_libvirt::wire::Fault;

    use super::*;

    fn named(name: &str) -> Domain {
        Domain { name: name.to_owned(), uuid: [0; 16], id: 1 }
    }

    #[test]
    fn domains_are_listed_again_only_when_one_may_have_come_or_gone() {
        let (feed, mut events) = tokio::sync::broadcast::channel(1);
        let mut is_listed_after = |all: &[Lifecycle]| {
            for &what in all {
                feed.send(Event { domain: named("a"), what }).unwrap();
            }
            comes_or_goes(&mut events).now_or_never().is_some()
        };
        assert!(!is_listed_after(&[Lifecycle::Suspended]));
        assert!(is_listed_after(&[Lifecycle::Started]));
        assert!(is_listed_after(&[Lifecycle::Ended]));
        assert!(is_listed_after(&[Lifecycle::Started, Lifecycle::Resumed]), "one was missed");
    }

    #[tokio::test]
    async fn page_cache_is_read_as_the_user_and_the_initiator_that_qemu_is() {
        let uuid = "00000000-0000-4000-8000-000000000007";
        let xml = format!(
            "<domain><name>a</name><uuid>{uuid}</uuid><devices><disk>
             <source protocol='iscsi' name='iqn/1'/><target dev='vda'/></disk></devices>
             <seclabel type='dynamic' model='dac'><label>+42436:+42437</label></seclabel></domain>"
        );
        let (image, login) =
            Libvirt::default().logins("a", &xml, |_| true).await.unwrap().remove(0);
        assert_eq!(image.initiator, format!("iqn.2008-11.org.linux-kvm:{uuid}"));
        assert_eq!((login.user.uid, login.user.gid), (42436, 42437));
    }

    #[test]
    fn a_refusal_is_counted_unless_the_domain_has_ended() {
        let refused = |code| Error::Refused { call: "", fault: Fault { code, message: "".into() } };
        assert!(is_absence(&refused(Fault::NO_DOMAIN)));
        assert!(!is_absence(&refused(Fault::NO_TURN[0])));
    }

    #[test]
    fn a_domain_counts_once_for_each_pool() {
        let domain = |images: &[&str]| {
            let disk = |name: &&str| {
                format!(
                    "<disk type='network'><source protocol='rbd' name='{name}'/><target dev='vda'/></disk>"
                )
            };
            Used::of(&format!(
                "<domain type='qemu'><name>a</name><memory unit='KiB'>1024</memory><vcpu>1</vcpu>
                <os><type machine='pc'>hvm</type></os><devices><emulator>/q</emulator>{}</devices></domain>",
                images.iter().map(disk).collect::<String>()
            ))
            .unwrap()
        };
        let domains = HashMap::from([
            (named("a"), domain(&["vms/a", "vms/b", "data/a"])),
            (named("b"), domain(&["vms/c"])),
            (named("c"), domain(&[])),
        ]);
        let sum = |it: v1::StorageUse| {
            (it.name, it.memory_bytes.len(), it.memory_bytes.values().sum::<u64>())
        };
        let sums = by_storage(&domains).into_iter().map(sum);
        let expected = [("data".to_owned(), 1, 1 << 20), ("vms".to_owned(), 2, 2 << 20)];
        assert_eq!(Vec::from_iter(sums), expected);
    }
}

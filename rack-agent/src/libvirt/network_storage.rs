//! The network disks of all domains of this host, also those of a manager: for the index of
//! images, and for the coordinator's advice on the inventory.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use rackferry_libvirt::client::Client;
use rackferry_libvirt::disks::{Remote, remotes};
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::wire::{Domain, call};
use rackferry_model::storage::NetworkStorage;
use rackferry_proto::v1;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info};
use uuid::Uuid;

use super::{Libvirt, xml};
use crate::host::storage::network::{Login, storage_of};
use crate::rack::contents::Contents;
use crate::rack::images::{NamedDisks, NetworkDisks};

const ANSWERED_WITHIN: Duration = Duration::from_secs(10);
const LIST_EVERY: Duration = Duration::from_secs(3);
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

    /// The images of a domain that can be read, on the storage that is wanted.
    pub(super) async fn logins(
        &self,
        vm: &str,
        xml: &str,
        is_wanted: impl Fn(NetworkStorage) -> bool + Send,
    ) -> Result<Vec<(Remote, Login)>> {
        let mut images = remotes(xml)?;
        images.retain(|image| storage_of(image).is_some_and(&is_wanted));
        let mut all = Vec::new();
        for image in images {
            let (login, refusal) = self.login(&image).await?;
            if let Some(refusal) = refusal {
                info!(vm, %image, %refusal, "a network disk is read without its secret");
            }
            all.push((image, login));
        }
        Ok(all)
    }

    /// Tells `contents` which storage the domains use, until the agent ends.
    pub async fn report_storage(self, contents: Arc<Contents>) {
        loop {
            // Advice can wait, and other tasks report a libvirt that is down.
            let Err(why) = self.follow_storage(&contents).await;
            debug!("the network disks of domains are not listed: {why:#}");
            sleep(LIST_EVERY).await;
        }
    }

    async fn follow_storage(&self, contents: &Contents) -> Result<std::convert::Infallible> {
        let client = self.connect().await?;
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
            contents.put_storage_uses(summed(known.values()));
            sleep(LIST_EVERY).await;
        }
    }
}

/// The storage of one domain, as of some time.
struct Used {
    at: Instant,
    memory_bytes: u64,
    storage: BTreeSet<NetworkStorage>,
}

impl Used {
    async fn read(client: &Client, domain: &Domain) -> Self {
        let read = async { Self::of(&xml::live(client, domain).await?) };
        read.await.unwrap_or_else(|why| {
            debug!(vm = domain.name, "its network disks are not listed: {why:#}");
            Self { at: Instant::now(), memory_bytes: 0, storage: BTreeSet::new() }
        })
    }

    fn of(xml: &str) -> Result<Self> {
        let storage = remotes(xml)?.iter().filter_map(storage_of).collect();
        let memory_bytes = Description::read(xml)?.memory_bytes;
        Ok(Self { at: Instant::now(), memory_bytes, storage })
    }
}

fn summed<'a>(domains: impl Iterator<Item = &'a Used>) -> Vec<v1::StorageUse> {
    let mut sums: BTreeMap<&NetworkStorage, (u32, u64)> = BTreeMap::new();
    for domain in domains {
        for storage in &domain.storage {
            let (vms, bytes) = sums.entry(storage).or_default();
            (*vms, *bytes) = (*vms + 1, *bytes + domain.memory_bytes);
        }
    }
    let message = |(storage, (vms, memory_bytes)): (&NetworkStorage, (u32, u64))| {
        let NetworkStorage { protocol, servers, name } = storage.clone();
        v1::StorageUse { protocol, servers, name, vms, memory_bytes }
    };
    sums.into_iter().map(message).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let domains = [domain(&["vms/a", "vms/b", "data/a"]), domain(&["vms/c"]), domain(&[])];
        let sums = summed(domains.iter()).into_iter().map(|it| (it.name, it.vms, it.memory_bytes));
        let expected = [("data".to_owned(), 1, 1 << 20), ("vms".to_owned(), 2, 2 << 20)];
        assert_eq!(Vec::from_iter(sums), expected);
    }
}

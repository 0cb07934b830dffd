//! The local disks and bases of a round (decision 181). Each image has a connection of its own:
//!
//! | from | what |
//! |---|---|
//! | source | an [`Offer`] |
//! | target | `wait` while another VM's round brings the image; then `skip`, `send` or a refusal |
//! | source | a carried NBD connection: writes of its data in ascending order, and a flush |

mod list;
mod receive;
mod send;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use rackferry_agent_core::sharing;
use rackferry_model::preparation::{HeldFigures, HoldOrder, PreparedVm};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::disks::prepared::Hold;
use crate::host::storage::Storage;
use crate::host::storage::version::Version;
use crate::libvirt::Domains;
use crate::migration::moves::AgentContext;
use crate::rack::scan::lower_priority;
use crate::rack::solitary;

/// The most blocks of one write.
const PIECE_BLOCKS: usize = 256;
/// The buffer between an image and its carrier.
const BUFFER_BYTES: usize = 2 << 20;
/// Storage reads, writes or syncs within this, or counts as hung.
const STORED_WITHIN: Duration = Duration::from_secs(120);
/// The other agent takes its next step within this.
const SILENCE: Duration = Duration::from_secs(600);

const WAIT: &[u8] = b"wait";
const SKIP: &[u8] = b"skip";
const SEND: &[u8] = b"send";

/// How an image crosses when its VM moves. Its blocks are sent ahead in the same order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Crosses {
    /// QEMU mirrors the blocks that the guest sees.
    Mirrored,
    /// The file is copied.
    AsFile,
    /// The file is copied, unless the target has one at its path.
    IfLacked,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Offer {
    path: PathBuf,
    crosses: Crosses,
    version: Version,
    /// With the last image of a round: all images that the VM has now.
    all: Option<Vec<(PathBuf, Crosses)>>,
}

/// Sends the disks of this host's VMs ahead, and holds those of VMs that are to come.
#[derive(Debug)]
pub struct Disks {
    context: AgentContext,
    domains: Arc<Domains>,
    /// With threads of its own: checks of migrations must not wait for these.
    storage: Storage,
    /// The agent's own, for [`Self::outside`].
    runtime: Handle,
}

impl Disks {
    pub fn new(context: &AgentContext, domains: Arc<Domains>) -> Self {
        let limit = context.config.scan.prepared_disks_mib.saturating_mul(1 << 20);
        context.vms.prepared().set_limit(limit);
        let (storage, runtime) = (Storage::default(), Handle::current());
        Self { context: context.clone(), domains, storage, runtime }
    }

    /// Does `work` outside the threads of rounds. A thread for storage that these started would
    /// wait for idle CPUs and idle disks, while migrations and guests may wait for its call.
    async fn outside<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        AbortOnDropHandle::new(self.runtime.spawn(work)).await?
    }

    /// Makes a call that blocks on the storage of `path`.
    async fn ask<T: Send + 'static>(
        &self,
        path: &Path,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (storage, path) = (self.storage.clone(), path.to_owned());
        let call = |_: &Path| {
            lower_priority();
            call()
        };
        self.outside(async move { Ok(storage.ask_within(STORED_WITHIN, &path, call).await?) }).await
    }

    /// Has the blocks of all VMs deleted that these orders do not name.
    pub fn keep(&self, holds: &[HoldOrder]) {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.context.vms.prepared().keep(by_vm(holds, now));
    }

    /// What this host holds of a VM's disks.
    pub fn held(&self, vm: &str) -> HeldFigures {
        let prepared = self.context.vms.prepared();
        let (disk_bytes, taken_storage_bytes) = (prepared.taken_by(vm), prepared.share_of(vm));
        HeldFigures { disk_bytes, taken_storage_bytes, ..HeldFigures::default() }
    }

    /// Why blocks of a VM were given up since its last round began.
    pub fn loss(&self, vm: &str) -> Option<String> {
        self.context.vms.prepared().loss(vm)
    }
}

/// `now` counts from the Unix epoch.
fn by_vm(orders: &[HoldOrder], now: Duration) -> BTreeMap<String, Hold> {
    // In whole minutes, so that a repeated order changes no note.
    let until = |lasts_ms: u64| (now.as_secs() + lasts_ms / 1000 + 1).next_multiple_of(60);
    let hold = |order: &HoldOrder| {
        let PreparedVm { name, domain, .. } = &order.vm;
        let hold = Hold {
            // Without a hold, its blocks would serve its former domain while other VMs move.
            domain: domain.clone().map_or_else(|| solitary(name.as_str()), sharing::id),
            until: order.lasts_ms.map(until),
            round: order.session.map(|session| session.0),
        };
        (name.to_string(), hold)
    };
    orders.iter().map(hold).collect()
}

#[cfg(test)]
mod tests {
    use rackferry_model::DedupDomain;
    use rackferry_model::preparation::PreparedKind;

    use super::*;
    use crate::disks::prepared::{Origin, Prepared};

    #[test]
    fn blocks_go_at_once_when_their_vm_is_to_share_nothing() {
        let state = tempfile::tempdir().unwrap();
        let prepared = Prepared::open(state.path());
        prepared.set_limit(1 << 30);
        let order = |domain| {
            let vm =
                PreparedVm { name: "web".into(), kind: PreparedKind::Live, uuid: None, domain };
            let source = "a1".into();
            let order = HoldOrder { vm, source, memory_bytes: 0, lasts_ms: None, session: None };
            prepared.keep(by_vm(&[order], Duration::ZERO));
        };
        let red = || DedupDomain::named("red");
        order(Some(red()));
        let origin = Origin { path: "/a".into(), domain: sharing::id(red()), is_by_file: false };
        let content = prepared.content_for("web", &origin, None).unwrap();
        order(None);
        prepared.tidy(SystemTime::UNIX_EPOCH, true).unwrap();
        assert!(!content.path.exists());
    }
}

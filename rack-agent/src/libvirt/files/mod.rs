//! Image files that are copied byte for byte: bases and other read-only files that a target lacks,
//! and the local disks of shut-off domains (decision 91).
//!
//! Invariant: a copy gets its name only when it is complete and durable, and its original has not
//! changed meanwhile. It replaces no file. An unfinished copy of a disk stays under a hidden name
//! until a whole one is here, or its source has shown that it still has that disk (decision 190).

mod arrived;
mod dialogue;
mod job;
mod original;
mod receive;
mod send;
mod unnamed;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_agent_core::{HostName, MigrationId};
use rackferry_migrator::conn::Peer;
use rackferry_proto::v1;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::host::storage::Storage;
use crate::host::storage::access::Access;
pub use crate::host::storage::version::Version;
pub use arrived::Arrived;
pub use original::{Original, lock_originals, mark_bases, refuse_written};
pub use receive::receive_file;
pub use send::FileRoute;

/// The most bytes of one write.
const PIECE_BYTES: usize = 1 << 20;
/// Storage reads, writes or syncs within this, or counts as hung.
const STORED_WITHIN: Duration = Duration::from_secs(120);
/// A call whose permit has ended closes its file within this, unless its storage is slow.
const CLOSED_WITHIN: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// The other agent takes its next step within this.
const SILENCE: Duration = Duration::from_secs(600);

/// What a target needs to make a file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Header {
    pub version: Version,
    /// Bytes on storage.
    pub takes: u64,
    access: Option<Access>,
}

/// What a source may send.
#[derive(Debug)]
pub struct Permit {
    pub vm: String,
    pub source: Option<HostName>,
    pub xml: String,
    /// The images of a shut-off domain, and the record of their copies. Other domains send only
    /// bases.
    pub disks: Option<(Vec<v1::DiskPlace>, Arrived)>,
}

impl Permit {
    pub fn new(
        vm: String,
        source: Option<HostName>,
        xml: String,
        disks: Option<(Vec<v1::DiskPlace>, Arrived)>,
    ) -> Self {
        Self { vm, source, xml, disks }
    }
}

/// The copies from and to this host. The locks are held for look-ups only.
#[derive(Debug, Default)]
pub struct Files {
    /// With threads of its own: checks must not wait for these.
    storage: Storage,
    permits: Mutex<BTreeMap<MigrationId, (Arc<Permit>, CancellationToken)>>,
    /// Paths that a call is about.
    claims: Mutex<Vec<Weak<str>>>,
    jobs: Mutex<BTreeMap<MigrationId, job::Job>>,
}

impl Files {
    pub fn permit(&self, copy: MigrationId, permit: Permit) {
        self.end(copy);
        self.permits.lock().insert(copy, (Arc::new(permit), CancellationToken::new()));
    }

    /// As [`Self::end`], and gives its calls time to stop writing. A file that is still being written
    /// afterwards fails its proof, and stays.
    pub async fn close(&self, copy: MigrationId) {
        let calls = self.permits.lock().get(&copy).map(|(permit, _)| Arc::downgrade(permit));
        self.end(copy);
        let deadline = Instant::now() + CLOSED_WITHIN;
        while calls.as_ref().is_some_and(|it| it.strong_count() > 0) && Instant::now() < deadline {
            sleep(LOOK_AGAIN).await;
        }
    }

    /// Stops sending and receiving.
    pub fn end(&self, copy: MigrationId) {
        self.jobs.lock().remove(&copy);
        if let Some((_, ended)) = self.permits.lock().remove(&copy) {
            ended.cancel();
        }
    }

    fn permit_of(
        &self,
        copy: MigrationId,
        caller: &Peer,
    ) -> Option<(Arc<Permit>, CancellationToken)> {
        let (permit, ended) = self.permits.lock().get(&copy)?.clone();
        let is_source = caller.name().is_none_or(|name| Some(name) == permit.source);
        is_source.then_some((permit, ended))
    }

    /// Keeps other calls from a path until the result is dropped. None while another one has it.
    fn claim(&self, path: &str) -> Option<Arc<str>> {
        let mut claims = self.claims.lock();
        claims.retain(|claim| claim.strong_count() > 0);
        if claims.iter().filter_map(Weak::upgrade).any(|claim| *claim == *path) {
            return None;
        }
        let claim = Arc::from(path);
        claims.push(Arc::downgrade(&claim));
        Some(claim)
    }
}

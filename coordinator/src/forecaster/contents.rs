//! Latest measurements of each VM and host, from agents. Not persisted: they improve plans, and
//! nothing depends on them. Agents send them again on every new stream.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rackferry_dedup_index::{DirtyWindow, Sketch, VmContent};
use rackferry_fleet::{HostName, Leaving, VmName};
use rackferry_forecast::{Measurements, UnreadBase, windows};
use rackferry_model::sample::{Cpus, MemorySample};
use rackferry_model::storage::StorageUse;
use tokio::time::{Instant, sleep};

use super::storage::StorageUses;

/// Most bytes of all VMs together: 50,000 VMs of 8 GiB take half of it. Beyond it those heard of
/// longest ago are dropped.
const BYTES_MAX: usize = 1 << 30;
/// Bytes of a sample.
const SAMPLE: usize = 9;
/// Bytes of a VM beside its samples: names, sums, entries of maps.
const ENTRY: usize = 512;
/// A plan waits so long at most for agents that are scanning new VMs.
const SCANS_WAIT: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Contents of VMs, shared by the streams of agents and those who plan.
#[derive(Clone, Debug, Default)]
pub struct Contents(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    vms: HashMap<VmName, Heard>,
    /// VMs by the turn in which they were last heard of.
    order: BTreeMap<u64, VmName>,
    /// The hosts whose agents are connected.
    hosts: HashMap<HostName, Host>,
    images: HashMap<HostName, Vec<Arc<VmContent>>>,
    unread_bases: HashMap<HostName, Arc<[UnreadBase]>>,
    storage_uses: StorageUses,
    turn: u64,
    bytes: usize,
}

#[derive(Debug)]
struct Host {
    cpus: Option<Cpus>,
    /// Measurements of new VMs follow within seconds.
    is_pending: bool,
}

#[derive(Debug, Default)]
struct Heard {
    turn: u64,
    content: Option<Arc<VmContent>>,
    sample: Option<MemorySample>,
    /// In `content`, the windows of the sample replace it.
    between_scans: Option<DirtyWindow>,
    /// They outlast a migration, until the new host has read its copies.
    disks: Option<Arc<VmContent>>,
}

impl Heard {
    fn bytes(&self) -> usize {
        let contents = self.content.iter().chain(&self.disks);
        ENTRY + contents.map(|content| content.sketch.len() * SAMPLE).sum::<usize>()
    }
}

impl Measurements for Contents {
    fn sample(&self, vm: &VmName) -> Option<MemorySample> {
        self.0.lock().vms.get(vm)?.sample.clone()
    }

    fn between_scans(&self, vm: &VmName) -> Option<DirtyWindow> {
        self.0.lock().vms.get(vm)?.between_scans
    }

    fn unread_bases(&self, host: &HostName) -> Arc<[UnreadBase]> {
        self.0.lock().unread_bases.get(host).cloned().unwrap_or_default()
    }

    fn cpus(&self, host: &HostName) -> Option<Cpus> {
        self.0.lock().hosts.get(host)?.cpus.clone()
    }
}

impl rackferry_planner::Memories for Contents {
    fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        Self::vm(self, vm)
    }

    fn disks(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        self.0.lock().vms.get(vm)?.disks.clone()
    }

    fn images(&self, host: &HostName) -> Vec<Arc<VmContent>> {
        self.0.lock().images.get(host).cloned().unwrap_or_default()
    }
}

impl Contents {
    /// Notes what a VM's memory holds.
    pub fn put_vm(&self, vm: VmName, content: VmContent) {
        let note = |heard: &mut Heard| {
            heard.between_scans = content.dirty_windows.last().copied();
            heard.content = Some(Arc::new(content));
        };
        self.0.lock().put(vm, note, BYTES_MAX);
    }

    pub fn put_sample(&self, vm: VmName, sample: MemorySample) {
        self.0.lock().put(vm, |heard| heard.sample = Some(sample), BYTES_MAX);
    }

    pub fn put_disks(&self, vm: VmName, disks: VmContent) {
        self.0.lock().put(vm, |heard| heard.disks = Some(Arc::new(disks)), BYTES_MAX);
    }

    pub fn put_images(&self, host: &HostName, images: Vec<Sketch>) {
        let content = |sketch| Arc::new(VmContent { sketch, ..VmContent::default() });
        self.0.lock().images.insert(host.clone(), images.into_iter().map(content).collect());
    }

    pub fn put_unread_bases(&self, host: &HostName, bases: Arc<[UnreadBase]>) {
        self.0.lock().unread_bases.insert(host.clone(), bases);
    }

    pub fn put_storage_uses(&self, host: &HostName, uses: Vec<StorageUse>) {
        let all = &mut self.0.lock().storage_uses;
        if uses.is_empty() {
            all.remove(host)
        } else {
            all.insert(host.clone(), uses)
        };
    }

    pub fn storage_uses(&self) -> StorageUses {
        self.0.lock().storage_uses.clone()
    }

    pub fn put_host(&self, host: &HostName, cpus: Option<Cpus>, is_pending: bool) {
        self.0.lock().hosts.insert(host.clone(), Host { cpus, is_pending });
    }

    pub fn forget_host(&self, host: &HostName) {
        let mut state = self.0.lock();
        state.hosts.remove(host);
        state.images.remove(host);
        state.unread_bases.remove(host);
        state.storage_uses.remove(host);
    }

    /// Whether any agent is about to report on new VMs.
    pub fn is_pending(&self) -> bool {
        self.0.lock().hosts.values().any(|host| host.is_pending)
    }

    /// Waits a little while the host of one of these VMs is. Cancel safe.
    pub async fn wait_for(&self, vms: &[Leaving]) {
        let deadline = Instant::now() + SCANS_WAIT;
        let is_pending = |host| self.0.lock().hosts.get(host).is_some_and(|host| host.is_pending);
        for vm in vms {
            while is_pending(&vm.source) && Instant::now() < deadline {
                sleep(LOOK_EVERY).await;
            }
        }
    }

    /// What a VM's memory holds, if that is known.
    pub fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        self.0.lock().vms.get(vm)?.content.clone()
    }
}

impl State {
    fn put(&mut self, vm: VmName, change: impl FnOnce(&mut Heard), bytes_max: usize) {
        self.turn += 1;
        let mut heard = Heard { turn: self.turn, ..self.remove(&vm).unwrap_or_default() };
        change(&mut heard);
        if let Heard { content: Some(content), sample: Some(sample), .. } = &mut heard
            && !sample.written.is_empty()
        {
            Arc::make_mut(content).dirty_windows = windows(sample);
        }
        self.bytes += heard.bytes();
        self.order.insert(self.turn, vm.clone());
        self.vms.insert(vm, heard);
        while self.bytes > bytes_max
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.remove(&oldest);
        }
    }

    fn remove(&mut self, vm: &VmName) -> Option<Heard> {
        let heard = self.vms.remove(vm)?;
        self.order.remove(&heard.turn);
        self.bytes -= heard.bytes();
        Some(heard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_windows_of_a_sample_replace_those_of_scans_before_and_after_it() {
        let contents = Contents::default();
        let sample = |written| MemorySample { pages: 10, written, ..MemorySample::default() };
        let scan = || VmContent {
            dirty_windows: windows(&sample(vec![(600_000, 9)])),
            ..Default::default()
        };
        let first = || contents.vm(&"a".into()).unwrap().dirty_windows[0].milliseconds;
        contents.put_sample("a".into(), sample(Vec::new()));
        contents.put_vm("a".into(), scan());
        assert_eq!(first(), 600_000);
        contents.put_sample("a".into(), sample(vec![(1000, 1), (4000, 2)]));
        assert_eq!(first(), 1000);
        contents.put_vm("a".into(), scan());
        assert_eq!(first(), 1000);
        assert_eq!(contents.between_scans(&"a".into()), scan().dirty_windows.pop());
    }

    #[test]
    fn what_was_heard_of_longest_ago_makes_room() {
        let mut state = State::default();
        for vm in ["a", "b", "a", "c"] {
            state.put(vm.into(), |_| {}, 2 * ENTRY);
        }
        let mut names: Vec<_> = state.vms.keys().map(VmName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["a", "c"]);
        assert_eq!((state.bytes, state.order.len()), (2 * ENTRY, 2));
        state.put("huge".into(), |_| {}, ENTRY - 1);
        assert_eq!((state.bytes, state.vms.len(), state.order.len()), (0, 0, 0));
    }
}

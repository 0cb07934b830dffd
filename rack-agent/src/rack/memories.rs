//! Guest memories of this host in which contents are looked up: running, arriving and departed VMs.

use std::collections::HashSet;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use dashmap::mapref::entry::Entry;
use parking_lot::Mutex;
use rackferry_dedup_index::DomainId;
use rackferry_migrator::memory::GuestMemory;
use rackferry_migrator::rack::{Rack, SCANNED};
use rackferry_migrator::receiver::Placed;
use rackferry_text::causes;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::{debug, error, info};

use super::tenancy::solitary;
use super::traffic::Traffic;
use super::{Guest, Peers};
use crate::metrics::Fallback;
use crate::vm::foreign::ForeignQemu;
use crate::vm::{QemuProcess, Role, Vm, VmManager, VmState};

/// A VM that has not come back after so long is not expected any more.
const LEFT_LIMIT: Duration = Duration::from_secs(24 * 3600);

/// A session may bring contents under a dedup domain that its VM has just left.
const SEPARATE_EVERY: Duration = Duration::from_secs(1);

/// The memories that this host's content store has.
#[derive(Debug)]
pub struct Memories {
    vms: VmManager,
    peers: Peers,
    /// Most bytes that are kept of VMs that have moved away.
    left_ceiling: u64,
    /// By VM.
    known: DashMap<String, Known>,
    /// The memories of QEMUs that a manager runs, by process.
    foreign: DashMap<u32, Foreign>,
    left: Mutex<Vec<Left>>,
    /// Memories whose VMs had a dedup domain at the last look. Locked during a look.
    listed: Mutex<HashSet<u32>>,
    pub traffic: Arc<Traffic>,
}

/// A memory of a VM that runs here or arrives.
#[derive(Debug, Clone, Copy)]
struct Known {
    /// Its number in the store.
    id: u32,
    /// The session that brought the VM here; [`SCANNED`] if it was started here.
    session: u64,
}

#[derive(Debug)]
struct Foreign {
    vm: Guest,
    /// None if it cannot be read.
    placed: Option<Placed>,
    /// Those that brought its contents.
    sessions: Vec<u64>,
}

/// The memory of a VM that has moved away, as it was when the VM stopped; or the part of a memory
/// that a failed migration has brought.
#[derive(Debug)]
struct Left {
    vm: String,
    id: u32,
    memory: Arc<GuestMemory>,
    since: Instant,
    domain: Option<DomainId>,
}

/// A memory in the store.
#[derive(Debug)]
pub struct Offered {
    /// Its number there.
    pub id: u32,
    pub vm: String,
    /// Itself, unless its VM has ended or moved away since: whoever scans must not keep its bytes.
    pub memory: Weak<GuestMemory>,
    pub pages: u64,
    /// The VM runs here; else it has moved away.
    pub runs: bool,
    /// None: it is only sketched.
    pub domain: Option<DomainId>,
}

impl Offered {
    fn of(
        id: u32,
        vm: String,
        memory: &Arc<GuestMemory>,
        runs: bool,
        domain: Option<DomainId>,
    ) -> Self {
        Self { id, vm, memory: Arc::downgrade(memory), pages: memory.pages(), runs, domain }
    }
}

impl Memories {
    pub fn new(vms: VmManager, peers: Peers, left_ceiling: u64) -> Arc<Self> {
        Arc::new(Self {
            vms,
            peers,
            left_ceiling,
            known: DashMap::new(),
            foreign: DashMap::new(),
            left: Mutex::default(),
            listed: Mutex::default(),
            traffic: Arc::default(),
        })
    }

    /// The memory that a session places the pages of an arriving VM in.
    pub fn placed(&self, rack: &Rack, vm: &Vm, session: u64) -> Option<Placed> {
        Some(self.place(rack, vm.name(), vm.memory()?, session))
    }

    /// Like [`Self::placed`], for a VM that may not be adopted yet.
    pub fn place(&self, rack: &Rack, vm: &str, memory: Arc<GuestMemory>, session: u64) -> Placed {
        let id = rack.store.add_memory(memory.clone());
        self.memory_added(vm, id, session);
        Placed { memory, id }
    }

    /// Has the memory of a manager's QEMU in the content store until that ends. Blocks.
    pub fn of_foreign(self: &Arc<Self>, qemu: ForeignQemu, session: Option<u64>) -> Option<Placed> {
        let rack = self.peers.rack()?.clone();
        let memories = self.clone();
        let mut entry = self.foreign.entry(qemu.pid()).or_insert_with(|| {
            let vm = qemu.name.clone();
            let guest = Guest::foreign(&vm, &qemu.uuid);
            let memory = qemu
                .memory()
                .inspect_err(|why| Fallback::CarriedMemoryUnread.report(&vm, format!("{why:#}")));
            let placed = memory
                .ok()
                .map(Arc::new)
                .map(|memory| Placed { id: rack.store.add_memory(memory.clone()), memory });
            tokio::spawn(async move {
                // If it cannot be watched, the next look for QEMUs finds it again.
                let _ = qemu.ended().await;
                spawn_blocking(move || {
                    let Some((_, gone)) = memories.foreign.remove(&qemu.pid()) else { return };
                    gone.placed.into_iter().for_each(|placed| memories.drop_memory(placed.id));
                    gone.sessions.into_iter().for_each(|session| rack.revoke(session));
                });
            });
            Foreign { vm: guest, placed, sessions: Vec::new() }
        });
        entry.sessions.extend(session);
        entry.placed.clone()
    }

    /// Notes that a VM's memory is in the content store under this number, and which session brings
    /// its contents.
    fn memory_added(&self, vm: &str, id: u32, session: u64) {
        if let Some(old) = self.known.insert(vm.to_owned(), Known { id, session }) {
            self.drop_memory(old.id);
        }
    }

    /// Drops a VM's memory from the content store: its contents are no longer on offer, and nothing
    /// keeps its bytes.
    pub fn memory_gone(&self, vm: &str) {
        let Some((_, Known { id, session })) = self.known.remove(vm) else { return };
        self.drop_memory(id);
        if let Some(rack) = self.peers.rack().filter(|_| session != SCANNED) {
            // The rack still takes this host for the holder of what the session has brought.
            rack.revoke(session);
        }
    }

    fn drop_memory(&self, id: u32) {
        let Some(rack) = self.peers.rack().cloned() else { return };
        rack.store.close_memory(id);
        // Other VMs' sessions, which may be stopped, need this thread.
        spawn_blocking(move || {
            rack.withdraw(id);
            rack.store.remove_memory(id);
        });
    }

    /// Drops a VM's memory as soon as its QEMU is gone.
    pub fn watch_memory(self: &Arc<Self>, vm: &Arc<Vm>) {
        let memories = self.clone();
        let vm = vm.clone();
        tokio::spawn(async move {
            vm.died().await;
            memories.memory_gone(vm.name());
        });
    }

    fn running(&self) -> impl Iterator<Item = Arc<Vm>> {
        self.vms.all().into_iter().filter(|vm| {
            let facts = vm.last_facts();
            // Whoever reads a missing page waits for it.
            facts.standing.role == Role::Run
                && facts.state == VmState::Running
                && facts.post_copy.is_none()
        })
    }

    /// The running VMs whose memory scans can read.
    pub fn readable(&self) -> Vec<String> {
        let own = self.running().filter(|vm| vm.memory().is_some()).map(|vm| vm.name().to_owned());
        let foreign = self.foreign.iter().filter(|it| it.placed.is_some());
        own.chain(foreign.map(|it| it.vm.name.clone())).collect()
    }

    /// Puts the memories of guests that run here into the content store. All that are there to be
    /// scanned, and the names of VMs whose memory this agent cannot read. Must be called inside a
    /// tokio runtime.
    pub fn offer_memories(self: &Arc<Self>, rack: &Rack) -> (Vec<Offered>, Vec<String>) {
        let tenancy = self.peers.tenancy();
        let mut offered = Vec::new();
        let mut hidden = Vec::new();
        for vm in self.running() {
            let name = vm.name().to_owned();
            let Some(memory) = vm.memory() else {
                hidden.push(name);
                continue;
            };
            let id = match self.known.entry(name.clone()) {
                Entry::Occupied(known) => known.get().id,
                Entry::Vacant(new) => {
                    let id = rack.store.add_memory(memory.clone());
                    new.insert(Known { id, session: SCANNED });
                    self.watch_memory(&vm);
                    id
                }
            };
            let domain = tenancy.of(&Guest::own(&name));
            offered.push(Offered::of(id, name, &memory, true, domain));
        }
        for it in self.foreign.iter().filter(|it| !self.known.contains_key(&it.vm.name)) {
            match &it.placed {
                Some(Placed { id, memory }) => offered.push(Offered::of(
                    *id,
                    it.vm.name.clone(),
                    memory,
                    true,
                    tenancy.of(&it.vm),
                )),
                None => hidden.push(it.vm.name.clone()),
            }
        }
        self.drop_left(|left| left.since.elapsed() >= LEFT_LIMIT);
        self.separate(rack);
        let left = self.left.lock();
        let offer =
            |left: &Left| Offered::of(left.id, left.vm.clone(), &left.memory, false, left.domain);
        offered.extend(left.iter().map(offer));
        (offered, hidden)
    }

    /// Follows the dedup domains of VMs, also while scans rest, until the agent ends.
    pub async fn keep_separate(self: Arc<Self>) {
        let mut changes = self.peers.tenancy().changes();
        loop {
            let _ = timeout(SEPARATE_EVERY, changes.changed()).await;
            let Some(rack) = self.peers.rack().cloned() else { continue };
            let memories = self.clone();
            if let Err(error) = spawn_blocking(move || memories.separate(&rack)).await {
                error!(%error, "cannot withdraw contents from dedup domains");
            }
        }
    }

    /// Withdraws what memories offer to a domain that is not their VM's. Blocks.
    fn separate(&self, rack: &Rack) {
        let tenancy = self.peers.tenancy();
        self.drop_left(|left| tenancy.of_remains(&left.vm, left.domain) != left.domain);
        let mut listed = self.listed.lock();
        let before = std::mem::take(&mut *listed);
        let mut all: Vec<_> =
            self.known.iter().map(|it| (it.id, Guest::own(it.key()), vec![it.session])).collect();
        all.extend(
            self.foreign.iter().filter_map(|it| {
                Some((it.placed.as_ref()?.id, it.vm.clone(), it.sessions.clone()))
            }),
        );
        for (id, guest, sessions) in all {
            let offered = rack.store.domain(id);
            let domain = tenancy.of(&guest);
            listed.extend(domain.map(|_| id));
            // A manager's VM arrives before the table has it. Until then its source's word holds.
            let unlisted =
                || tenancy.of_remains(&guest.name, offered.filter(|_| !before.contains(&id)));
            let domain = domain.or_else(unlisted).unwrap_or_else(|| solitary(&guest.name));
            if offered.is_some_and(|offered| offered != domain) {
                rack.store.change_domain(id, domain);
                rack.withdraw(id);
                sessions.into_iter().filter(|it| *it != SCANNED).for_each(|it| rack.bar(it));
                info!(vm = guest.name, "its contents are withdrawn from its last dedup domain");
            }
        }
    }

    /// The memory of a VM that is about to be released, if it is to be kept. Ordinary memory ends
    /// with its QEMU, and is copied.
    pub async fn outliving(&self, name: &str) -> Option<Arc<GuestMemory>> {
        let vm = self.vms.get(name).ok()?;
        let memory = vm.memory().filter(|memory| self.may_keep(memory))?;
        if memory.file().is_some() {
            return Some(memory);
        }
        let memfd = format!("rackferry-{name}");
        match spawn_blocking(move || memory.copy(&memfd)).await.ok()? {
            Ok(copy) => return Some(Arc::new(copy)),
            // libvirt ends a domain's QEMU by itself.
            Err(_) if vm.process().is_none_or(QemuProcess::has_ended) => {}
            Err(error) => Fallback::MemoryNotKept.report(name, causes(&error)),
        }
        None
    }

    /// Huge pages are not kept: the host has set them aside for VMs, and counts those that are
    /// free.
    fn may_keep(&self, memory: &GuestMemory) -> bool {
        memory.bytes() <= self.left_ceiling && !memory.is_huge()
    }

    /// Keeps the memory of a VM that has moved away, if the settings allow it.
    pub fn keep_left(&self, vm: &str, memory: Arc<GuestMemory>) {
        let Some(rack) = self.peers.rack() else { return };
        let tenancy = self.peers.tenancy();
        let domain = tenancy.of_remains(vm, tenancy.take_left(vm));
        if domain.is_none() || !self.may_keep(&memory) {
            return;
        }
        // A new number: what it holds has changed since it was scanned, and is scanned next.
        let id = rack.store.add_memory(memory.clone());
        debug!(vm, "its memory is kept in case it returns");
        self.add_left(vm, id, memory, domain);
    }

    /// Keeps what has arrived of a VM that is about to be discarded, if the settings allow it, so
    /// that the next attempt sends only the rest (decision 195).
    pub async fn keep_failed(&self, vm: &Vm) {
        let Some(id) = self.known.get(vm.name()).map(|known| known.id) else { return };
        // Until its QEMU has ended, the host has the memory twice.
        let fits = vm.memory().is_some_and(|it| it.bytes() <= self.vms.memory_free_bytes());
        if fits
            && self.domain_of_remains(vm.name(), id).is_some()
            && let Some(copy) = self.outliving(vm.name()).await
        {
            self.keep_arrived(vm.name(), id, copy);
        }
    }

    /// None if a memory has no contents, or may offer them to nobody once its VM is gone.
    fn domain_of_remains(&self, vm: &str, id: u32) -> Option<DomainId> {
        let domain = self.peers.rack()?.store.domain(id);
        domain.filter(|_| self.peers.tenancy().of_remains(vm, domain) == domain)
    }

    /// The copy takes the memory's number: the retry comes before any scan, and the store knows
    /// the contents under that number.
    fn keep_arrived(&self, vm: &str, id: u32, copy: Arc<GuestMemory>) {
        let Some(rack) = self.peers.rack() else { return };
        let domain = self.domain_of_remains(vm, id);
        if domain.is_some() && self.known.remove_if(vm, |_, known| known.id == id).is_some() {
            rack.store.keep_failed(id, copy.clone());
            info!(vm, "what has arrived of its memory serves the next attempt");
            self.add_left(vm, id, copy, domain);
        }
    }

    fn add_left(&self, vm: &str, id: u32, memory: Arc<GuestMemory>, domain: Option<DomainId>) {
        self.left.lock().push(Left {
            vm: vm.to_owned(),
            id,
            memory,
            since: Instant::now(),
            domain,
        });
        self.make_room(0);
    }

    /// Gives up what is kept of VMs that have moved away where a VM of so many bytes needs the
    /// room.
    pub fn make_room(&self, bytes: u64) {
        if let Some(rack) = self.peers.rack() {
            rack.bases.let_go(true);
        }
        let free = self.vms.memory_free_bytes().saturating_sub(bytes);
        self.shrink_left(self.left_ceiling.min(free));
    }

    /// The VM is here again, or was ended for good: its old memory goes.
    pub fn forget_left(&self, vm: &str) {
        self.drop_left(|left| left.vm == vm);
    }

    fn drop_left(&self, goes: impl FnMut(&mut Left) -> bool) {
        self.left.lock().extract_if(.., goes).for_each(|left| self.drop_memory(left.id));
    }

    /// Bytes kept of VMs that have moved away.
    pub fn left_bytes(&self) -> u64 {
        self.left.lock().iter().map(|left| left.memory.bytes()).sum()
    }

    /// Drops the oldest until the rest takes no more than `ceiling` bytes.
    fn shrink_left(&self, ceiling: u64) {
        let mut left = self.left.lock();
        while left.iter().map(|left| left.memory.bytes()).sum::<u64>() > ceiling {
            let oldest = left.remove(0);
            info!(vm = oldest.vm, "its kept memory is released: other VMs need the room");
            self.drop_memory(oldest.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use rackferry_migrator::memory::HugePages;

    use super::*;
    use crate::policy::Policy;
    use crate::vm::ManagerConfig;

    const ROOM: u64 = 4 << 20;

    /// Those of a host that keeps 4 MiB of memory that VMs have left.
    async fn memories(folder: &tempfile::TempDir) -> Arc<Memories> {
        let config = ManagerConfig {
            state_dir: folder.path().to_owned(),
            memory_ceiling_bytes: ROOM,
            qemu: Default::default(),
            preallocate: None,
            policy: Policy::default(),
            qemu_uids: Default::default(),
            devices: Default::default(),
        };
        Memories::new(VmManager::open(config).await.unwrap().0, Peers::welcomed(), ROOM)
    }

    fn memory(bytes: u64) -> Arc<GuestMemory> {
        Arc::new(GuestMemory::create("rackferry-left", bytes, None).unwrap())
    }

    #[tokio::test]
    async fn a_memory_offers_only_to_the_present_domain_of_its_vm() {
        let folder = tempfile::tempdir().unwrap();
        let memories = memories(&folder).await;
        let (rack, tenancy) = (memories.peers.rack().unwrap(), memories.peers.tenancy());
        let id = rack.store.add_memory(memory(ROOM));
        memories.memory_added("web", id, 3);
        let offers = |domain: &str| {
            let domain = DomainId::named(domain);
            let digest = rackferry_dedup_index::Digest(domain.0);
            rack.store.insert(id, domain, &[(digest, 0)]);
            memories.separate(rack);
            rack.store.knows(&[digest])[0]
        };
        memories.keep_left("old", memory(ROOM));
        tenancy.separate(&[]);
        assert!(offers("a"), "as its source has said");
        assert_eq!(memories.left_bytes(), 0, "its tenant is unknown");
        tenancy.separate(&[("web", "b")]);
        assert_eq!(["a", "b", "a"].map(offers), [false, true, false]);
        tenancy.leaves(&Guest::own("web"), rackferry_model::Dedup::Rack).await;
        tenancy.separate(&[]);
        assert_eq!(["b", "b"].map(offers), [false; 2]);
        memories.keep_left("web", memory(ROOM));
        assert_eq!(memories.offer_memories(rack).0[0].domain, Some(DomainId::named("b")));
    }

    #[tokio::test]
    async fn the_memory_of_a_failed_attempt_serves_without_a_scan_until_its_vm_is_here() {
        let folder = tempfile::tempdir().unwrap();
        let memories = memories(&folder).await;
        let rack = memories.peers.rack().unwrap();
        let Placed { memory: arriving, id } = memories.place(rack, "web", memory(ROOM), 3);
        let content = [7; rackferry_dedup_index::PAGE_SIZE];
        let digest = rack.hasher.digest(&content);
        arriving.write_page(5, &content).unwrap();
        rack.store.insert(id, DomainId::SITE, &[(digest, 5)]);
        memories.keep_arrived("web", id, Arc::new(arriving.copy("rackferry-copy").unwrap()));
        arriving.zero_pages(5..6).unwrap();
        memories.memory_gone("web");
        let mut reader = rackferry_migrator::rack::StoreReader::default();
        rack.store.read(&rack.hasher, &[digest], &mut reader);
        assert!(reader.pages() == [content] && reader.has_prepared());
        assert_eq!(memories.left_bytes(), ROOM);
        memories.forget_left("web");
        rack.store.read(&rack.hasher, &[digest], &mut reader);
        assert_eq!((reader.pages().len(), memories.left_bytes()), (0, 0));
    }

    /// VMs move for hours while a rack is emptied, and scans rest as long.
    #[tokio::test]
    async fn scans_that_rest_keep_no_memory_that_its_vm_has_left() {
        let folder = tempfile::tempdir().unwrap();
        let memories = memories(&folder).await;
        let left = memory(ROOM);
        let is_kept = Arc::downgrade(&left);
        memories.keep_left("web", left);
        let (offered, _) = memories.offer_memories(memories.peers.rack().unwrap());
        assert_eq!((offered.len(), memories.left_bytes()), (1, ROOM));
        assert!(is_kept.upgrade().is_some());
        memories.make_room(ROOM);
        assert!(is_kept.upgrade().is_none(), "a VM needs the room");
        assert_eq!(offered[0].vm, "web");
    }

    #[tokio::test]
    async fn no_more_is_kept_than_the_settings_allow_and_no_huge_pages() {
        let folder = tempfile::tempdir().unwrap();
        let memories = memories(&folder).await;
        memories.keep_left("large", memory(2 * ROOM));
        assert_eq!(memories.left_bytes(), 0);
        (0..3).for_each(|n| memories.keep_left(&format!("vm-{n}"), memory(ROOM / 2)));
        assert_eq!(memories.left_bytes(), ROOM);
        memories.forget_left("vm-2");
        assert_eq!(memories.left_bytes(), ROOM / 2);
        match GuestMemory::create("rackferry-huge", 2 << 20, Some(HugePages::TwoMiB)) {
            Ok(huge) => {
                memories.forget_left("vm-1");
                memories.keep_left("huge", Arc::new(huge));
                assert_eq!(memories.left_bytes(), 0);
            }
            Err(error) => println!("skipped: this kernel has no huge pages: {error}"),
        }
    }
}

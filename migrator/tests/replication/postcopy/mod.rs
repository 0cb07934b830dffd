//! Post-copy, which shares the userfaultfd and these QEMUs with replication.

mod guests;

use std::future::pending;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_dedup_index::{DomainId, DomainKey};
use rackferry_migrator::conn;
use rackferry_migrator::memory::{GuestMemory, MemoryFile, ProcessMemory};
use rackferry_migrator::pace::Pace;
use rackferry_migrator::postcopy::{Figures, Lender, Puller};
use rackferry_migrator::qemu::{ArrivingQemu, LeavingQemu};
use rackferry_migrator::rack::{Member, PRESENT, Rack, SCANNED, Scope, StoreReader};
use rackferry_migrator::receiver::Placed;
use rackferry_migrator::socket::StreamSocket;
use rackferry_migrator::source::{self, Command, Notice, SourceParts, SourceSpec};
use rackferry_migrator::target::{self, TargetParts, TargetSpec};
use rackferry_migrator_protocol::frame::{
    ClaimReply, ClaimRequest, FETCH_ABSENT, FETCH_PRESENT, FetchReplyHead, FetchRequest, Holder,
    Kind, Role,
};
use rackferry_migrator_protocol::session::source::Outcome;
use rackferry_model::{Compress, HostId, MoveOptions};
use rackferry_tests::image;
use rackferry_tls::Admission;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::qemu::{Contents, HugePages, MIB, Machine, NOBODY, PAGE, Qemu};

const SESSION: u64 = 2;
const DOMAIN: DomainId = DomainId([3; 16]);
const HOT: Range<u64> = 4096..10_240;
const DIMM: u64 = 8 * MIB;
const LIMIT: Duration = Duration::from_secs(90);

/// With gaps of many lengths.
fn rewritten() -> impl Iterator<Item = u64> {
    HOT.filter(|page| page % 7 != 3 && page % 200 >= page / 200)
}

fn rack(host: u32) -> Arc<Rack> {
    let rack = Rack::new(host, &DomainKey([7; 32]), 8 << 20, 8 << 20, None);
    Arc::new(rack.with_scans(8 << 20, 8 << 20))
}

struct Host {
    qemu: Qemu,
    rack: Arc<Rack>,
    memory: Arc<GuestMemory>,
}

impl Host {
    async fn start(machine: &Machine, id: u32) -> Self {
        let qemu = machine.start().await;
        let (pid, pidfd) = qemu.process();
        let dimms =
            machine.more.iter().filter(|it| it.starts_with("memory-backend")).count() as u64;
        let bytes = qemu.bytes + dimms * DIMM;
        let memory = match MemoryFile::open_of_process(pid, "memory-backend-memfd", bytes) {
            Ok(file) if !machine.backend.contains("share=off") => file.into(),
            _ => GuestMemory::Process(ProcessMemory::open(pid, pidfd, bytes).unwrap()),
        };
        Self { qemu, rack: rack(id), memory: Arc::new(memory) }
    }

    fn placed(&self) -> Placed {
        Placed { memory: self.memory.clone(), id: self.rack.store.add_memory(self.memory.clone()) }
    }

    fn puller(&self) -> Arc<Puller> {
        let (pid, pidfd) = self.qemu.process();
        Puller::new(self.qemu.path("note"), self.rack.clone(), self.placed(), SESSION, pid, pidfd)
    }

    fn lender(&self, pace: Arc<Pace>) -> Arc<Lender> {
        let pid = self.qemu.process().0;
        Lender::new(self.qemu.path("note"), self.rack.clone(), pace, self.memory.clone(), pid, None)
    }
}

struct Pair {
    source: Host,
    target: Host,
    addr: String,
    leaving: Arc<LeavingQemu>,
    /// The lender's. It lets nothing through at first.
    pace: Arc<Pace>,
    lender: Arc<Lender>,
    /// Without one, the target hangs up like an older agent.
    puller: Arc<Mutex<Option<Arc<Puller>>>>,
}

impl Pair {
    async fn start(machine: Machine) -> Self {
        // Only `hlt`: no firmware writes to memory.
        let pair = Self::with_firmware(machine, &[], false).await;
        pair.source.qemu.write(HOT, 1).await;
        pair
    }

    /// Its CPU runs these up to 48 bytes.
    async fn with_firmware(machine: Machine, code: &[u8], is_paused: bool) -> Self {
        let mut image = vec![0xf4; 128 << 10];
        image[0x1_ffc0..][..code.len()].copy_from_slice(code);
        image[0x1_fff0..][..2].copy_from_slice(&[0xeb, 0xce]);
        let bios = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&bios, image).unwrap();
        std::os::unix::fs::chown(&bios, Some(NOBODY), None).unwrap();
        Self::of(machine.with(&format!("-bios {}", bios.path().display())), is_paused).await
    }

    /// `is_paused`: the target does not resume the VM.
    async fn of(machine: Machine, is_paused: bool) -> Self {
        let source = Host::start(&machine, 1).await;
        let target = Host::start(&machine.with("-S -incoming defer"), 2).await;
        let (qmp, socket) = (target.qemu.qmp.clone(), StreamSocket::shared(target.qemu.path("in")));
        qmp.prepare_target().await.unwrap();
        qmp.incoming(&socket.path).await.unwrap();
        let (log, let_run, is_off) = Default::default();
        let vm = Arc::new(ArrivingQemu { qmp, socket, log, let_run, is_off, is_paused });
        let spec = TargetSpec {
            session: SESSION,
            migration_id: "m-2".into(),
            verify: false,
            placed: Some(target.placed()),
            has_devices: false,
            notes_early: true,
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let puller = Arc::new(Mutex::new(Some(target.puller())));
        let (current, rack) = (puller.clone(), target.rack.clone());
        tokio::spawn(async move {
            loop {
                let (stream, _, ticket) = Admission::default().accept(&listener).await;
                let Ok((hello, _, mut framed)) = conn::greeting(stream, None, ticket).await else {
                    continue;
                };
                let puller = current.lock().clone();
                if matches!(hello.role, Role::Session { .. }) {
                    conn::accept(&mut framed.1, 2).await.unwrap();
                    let (precedence, lane, pipelines) = Default::default();
                    let parts = TargetParts {
                        vm: vm.clone(),
                        rack: rack.clone(),
                        precedence,
                        lane,
                        pipelines,
                        puller,
                    };
                    tokio::spawn(target::run(
                        spec.clone(),
                        parts,
                        framed,
                        pending(),
                        async { Ok(()) },
                        async {},
                        mpsc::channel(1).1,
                    ));
                } else if let Some(puller) = puller
                    && conn::accept(&mut framed.1, 2).await.is_ok()
                {
                    puller.connected(framed);
                }
            }
        });
        let pace = Arc::<Pace>::default();
        pace.set(1);
        let leaving = Arc::new(LeavingQemu::new(source.qemu.qmp.clone(), None));
        Self { lender: source.lender(pace.clone()), source, target, addr, leaving, pace, puller }
    }

    /// Forces the switchover. `on` hears the session before it gets its answer.
    async fn migrate(&self, pace: Arc<Pace>, mut on: impl AsyncFnMut(&Notice)) -> Outcome {
        let spec = SourceSpec {
            session: SESSION,
            migration_id: "m-2".into(),
            generation: 1,
            crossing: 1,
            target_host: 2,
            target_name: "target".into(),
            target_addr: self.addr.clone(),
            options: MoveOptions {
                compress: if pace.get().is_some() { Compress::Off } else { Compress::Zstd },
                ..MoveOptions::default()
            },
            domain: Some(DOMAIN),
            dscp: Default::default(),
            has_devices: false,
            free_pages: Default::default(),
            written_disks: Vec::new(),
        };
        let parts = SourceParts {
            vm: self.leaving.clone(),
            memory: Some(self.source.memory.clone()),
            rack: self.source.rack.clone(),
            pace,
            precedence: Default::default(),
            shut: Arc::default(),
            lane: None,
            seed: None,
            pipelines: Vec::new(),
            last_look: None,
            finish_disks: None,
            lender: Some(self.lender.clone()),
        };
        let (commands, queue) = mpsc::channel(64);
        let (notices, mut heard) = mpsc::channel(4096);
        commands.send(Command::ForceSwitchover).await.unwrap();
        // `on` may wait for a guest to boot, which has such a limit by itself.
        let session = tokio::spawn(timeout(
            crate::qemu::LIMIT * 2,
            source::run(spec, parts, pending(), queue, notices),
        ));
        while let Some(notice) = heard.recv().await {
            on(&notice).await;
            let _ = commands.try_send(match notice {
                Notice::AskSlot => Command::SlotGranted,
                Notice::AskCommit => Command::Decision { granted: true, reason: String::new() },
                _ => continue,
            });
        }
        let report = session.await.unwrap().unwrap();
        println!("downtime {:?}", report.blackout);
        report.outcome
    }

    async fn rewrite(&self) {
        self.source.qemu.write(rewritten(), 2).await;
        self.source.qemu.qtest([format!("memset {} {} 0", HOT.start * PAGE, 40 * PAGE)]).await;
    }

    async fn switch(&self) {
        let on = async |notice: &Notice| match notice {
            Notice::Postcopy => self.rewrite().await,
            Notice::NoPostcopy(why) => panic!("{why}"),
            _ => {}
        };
        assert_eq!(self.migrate(Arc::default(), on).await, Outcome::Moved);
    }

    /// QEMU's main thread waits for a page while both agents are gone.
    async fn restart_during_a_fault(&mut self) {
        assert!(self.lender.lends() && self.target.puller().is_incomplete());
        let page = rewritten().last().unwrap();
        let mut read = pin!(self.target.qemu.qtest([format!("readq {}", page * PAGE)]));
        for _ in 0..2 {
            assert!(timeout(Duration::from_millis(100), &mut read).await.is_err());
            self.puller.lock().take();
            self.lender = self.source.lender(self.pace.clone());
        }
        self.pace.set(4 * MIB);
        self.lender.resume().unwrap();
        for _ in 0..2 {
            self.puller.lock().insert(self.target.puller()).resume().unwrap();
            sleep(Duration::from_millis(10)).await;
        }
        let read = timeout(LIMIT, read).await.unwrap();
        assert_eq!(read.trim(), format!("OK {:#018x}", 2 << 32 | page));
        let waited_us = self.puller.lock().as_ref().unwrap().figures().waited_us;
        assert_eq!(waited_us, 0, "nobody has measured the wait before the restart");
    }

    async fn complete(&self) -> Figures {
        self.pace.set(0);
        let figures = timeout(LIMIT, self.lender.complete()).await.unwrap();
        println!("{figures:?}");
        self.assert_whole().await;
        figures
    }

    async fn assert_whole(&self) {
        assert!(!self.lender.lends() && !self.target.puller().is_incomplete());
        let mut contents = Contents::default();
        self.source.qemu.copy(&mut contents).await;
        assert_eq!(self.target.qemu.differences(&contents).await, (0, 0));
        for fd in std::fs::read_dir(self.target.qemu.proc("fd")).unwrap() {
            let file = std::fs::read_link(fd.unwrap().path()).unwrap_or_default();
            assert!(!file.to_string_lossy().contains("userfaultfd"), "QEMU keeps {file:?}");
        }
    }
}

async fn survives_restarts(machine: Machine) {
    if crate::runs_here() {
        let mut pair = Pair::start(machine).await;
        pair.switch().await;
        // As the content store does, for a neighbour.
        pair.target.memory.read_present(HOT.start, &mut vec![0; 8 << 20]).unwrap();
        pair.restart_during_a_fault().await;
        assert!(pair.complete().await.pages_source > 0);
    }
}

/// Video memory has the size of main memory.
#[tokio::test]
async fn a_fault_waits_for_the_next_agents() {
    survives_restarts(Machine::default().with("-device VGA,vgamem_mb=64")).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn reading_shared_memory_hides_no_missing_page() {
    survives_restarts(Machine { backend: "memfd", ..Machine::default() }).await;
}

#[test]
#[ignore = "lets the host make huge pages"]
fn huge_pages_are_filled_whole() {
    let _allowed = HugePages::allow();
    for backend in ["memfd,hugetlb=on", "memfd,hugetlb=on,share=off,prealloc=on"] {
        // Its end frees the huge pages.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(survives_restarts(Machine { backend, ..Machine::default() }));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn equal_dimms_are_told_apart_by_an_agent_that_numbers_them_anew() {
    let dimm =
        |id| format!("-object memory-backend-ram,id={id},size={DIMM} -device pc-dimm,memdev={id}");
    let machine =
        Machine::default().with("-m 64,slots=2,maxmem=1G").with(&dimm("a")).with(&dimm("b"));
    // They lie at 4 GiB.
    further_blocks_move(machine, 1 << 20).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn numa_nodes_of_shared_memory_move() {
    let node =
        |id| format!("-object memory-backend-memfd,id={id},size={DIMM} -numa node,memdev={id}");
    let machine =
        Machine { backend: "memfd", ..Machine::default() }.with("-m 80 -numa node,memdev=pc.ram");
    further_blocks_move(machine.with(&node("a")).with(&node("b")), 64 * MIB / PAGE).await;
}

async fn further_blocks_move(machine: Machine, first_page: u64) {
    let mut pair = Pair::start(machine).await;
    let pages = || (0..2 * DIMM / PAGE).step_by(89).map(|page| first_page + page);
    pair.source.qemu.write(pages(), 1).await;
    let on = async |notice: &Notice| {
        if *notice == Notice::Postcopy {
            pair.source.qemu.write(pages(), 2).await;
            pair.rewrite().await;
        }
    };
    assert_eq!(pair.migrate(Arc::default(), on).await, Outcome::Moved);
    let missing = pair.puller.lock().as_ref().unwrap().figures().missing_pages;
    assert!(missing >= rewritten().chain(pages()).count() as u64, "{missing}");
    let (pid, pidfd) = pair.source.qemu.process();
    pair.source.memory =
        Arc::new(GuestMemory::Process(ProcessMemory::open_all(pid, pidfd).unwrap()));
    pair.restart_during_a_fault().await;
    pair.complete().await;
    for page in pages() {
        let read = pair.target.qemu.qtest([format!("readq {}", page * PAGE)]).await;
        assert_eq!(read.trim(), format!("OK {:#018x}", 2 << 32 | page));
    }
}

/// Answers claims and fetches as an agent does.
async fn neighbour(rack: Arc<Rack>, listener: TcpListener) {
    let (stream, _, ticket) = Admission::default().accept(&listener).await;
    let (_, _peer, (mut reader, mut writer)) = conn::greeting(stream, None, ticket).await.unwrap();
    conn::accept(&mut writer, rack.own_host).await.unwrap();
    let (mut payload, mut read) = (Vec::new(), StoreReader::default());
    while let Ok(kind) = reader.next(&mut payload).await {
        let mut out = Vec::new();
        if kind == Kind::Claim {
            let claim = ClaimRequest::decode(&payload).unwrap();
            let answers = rack.claim_here(claim.crossing, claim.claimant, &claim.tokens);
            ClaimReply { request: claim.request, answers }.encode(&mut out);
            writer.send(Kind::ClaimReply, &[&out]).await.unwrap();
        } else if kind == Kind::Fetch {
            let FetchRequest { request, wanted } = FetchRequest::decode(&payload).unwrap();
            rack.store.read(&rack.hasher, &Vec::from_iter(wanted.iter().map(|it| it.0)), &mut read);
            let mut states = vec![FETCH_ABSENT; wanted.len()];
            read.found().iter().for_each(|at| states[*at] = FETCH_PRESENT);
            FetchReplyHead { request, states }.encode(&mut out);
            writer.send(Kind::FetchReply, &[&out, read.pages().as_flattened()]).await.unwrap();
        }
    }
}

#[tokio::test]
async fn the_target_rack_serves_pages_of_the_same_dedup_domain_only() {
    if !crate::runs_here() {
        return;
    }
    let pair = Pair::start(Machine::default()).await;
    pair.switch().await;
    let (own, other) = (&pair.target.rack, &rack(3));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let page_addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(neighbour(other.clone(), listener));
    own.set_members(&[Member { id: HostId(3), host: "h3".into(), page_addr, receives: false }]);
    let holders = [DOMAIN, DomainId([4; 16])].into_iter().flat_map(|it| [(own, it), (other, it)]);
    let pages = Vec::from_iter(rewritten().skip(100));
    for (some, (rack, domain)) in pages.chunks(500).zip(holders) {
        let twin = rack.store.add_memory(pair.source.memory.clone());
        for page in some {
            let mut content = [0; PAGE as usize];
            pair.source.memory.read_page(*page, &mut content).unwrap();
            let mut digest = [rack.hasher.digest(&content)];
            rack.name(domain, &mut digest);
            assert!(rack.store.insert_scanned(twin, domain, &[(digest[0], *page as u32)]));
            let holder = Holder { host: rack.own_host, session: SCANNED };
            own.claim(Scope::Rack, PRESENT, holder, &digest).await.finish().await;
        }
    }
    let figures = pair.complete().await;
    assert!(figures.pages_host >= 500 && figures.pages_rack > 0);
    assert!(figures.pages_source >= pages.len() as u64 - 1000);
    let (totals, left) = pair.lender.totals();
    assert!(left == 0 && totals.deduplication_bytes() > 0, "{totals:?}");
    assert!(totals.stock_bytes() > totals.wire_bytes, "{totals:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_refusal_leaves_a_pre_copy() {
    for (more, reason) in [("", "too old"), ("-overcommit mem-lock=on", "locked")] {
        // No limit applies to root, even where it may not raise one.
        if !more.is_empty() && !rustix::process::geteuid().is_root() {
            return rackferry_test_support::skip("only root may lock a guest's memory");
        }
        let pair = Pair::start(Machine::default().with(more)).await;
        pair.puller.lock().take_if(|_| more.is_empty());
        let mut said = String::new();
        let on = async |notice: &Notice| {
            if let Notice::NoPostcopy(why) = notice {
                said.clone_from(why);
                pair.rewrite().await;
            }
        };
        assert_eq!(pair.migrate(Arc::default(), on).await, Outcome::Moved);
        assert!(said.contains(reason), "{said}");
        pair.assert_whole().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_target_that_cannot_discard_never_loads() {
    let pair = Pair::start(Machine::default()).await;
    let on = async |notice: &Notice| {
        if *notice == Notice::Postcopy {
            pair.puller.lock().take();
            pair.rewrite().await;
        }
    };
    let outcome = pair.migrate(Arc::default(), on).await;
    assert!(
        matches!(&outcome, Outcome::RolledBack(why) if why.contains("post-copy")),
        "{outcome:?}"
    );
    assert!(pair.source.qemu.qmp.run_state().await.unwrap().is_live() && !pair.lender.lends());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_paused_vm_moves_whole() {
    let pair = Pair::with_firmware(Machine::default(), &[], true).await;
    pair.source.qemu.write(HOT, 1).await;
    pair.source.qemu.human("stop").await;
    pair.leaving.is_paused.store(true, SeqCst);
    pair.pace.set(0);
    assert_eq!(pair.migrate(Arc::default(), async |_| {}).await, Outcome::Moved);
    // QEMU usually ends its stream before the turn to post-copy.
    if pair.lender.lends() {
        pair.complete().await;
    }
    pair.assert_whole().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_vm_that_is_paused_while_its_pages_are_dropped_stays() {
    let pair = Pair::start(Machine::default()).await;
    let on = async |notice: &Notice| {
        if *notice == Notice::Postcopy {
            pair.rewrite().await;
            pair.source.qemu.human("stop").await;
        }
    };
    let outcome = pair.migrate(Arc::default(), on).await;
    assert!(matches!(outcome, Outcome::RolledBack(_)) && !pair.lender.lends(), "{outcome:?}");
}

/// It stops as soon as nothing is dirty, so the pages are rewritten in a slow first pass.
#[tokio::test]
#[ignore = "slow"]
async fn qemu_7_2_needs_no_support() {
    let mut pair = Pair::start(Machine { qemu: image::Qemu::V7_2, ..Machine::default() }).await;
    let pace = Arc::<Pace>::default();
    pace.set(6 * MIB);
    let mut is_due = true;
    let on = async |notice: &Notice| {
        if matches!(notice, Notice::Progress(it) if it.totals.raw_bytes > 12 * MIB)
            && std::mem::take(&mut is_due)
        {
            pace.set(1);
            pair.rewrite().await;
            pace.set(6 * MIB);
        }
    };
    assert_eq!(pair.migrate(pace.clone(), on).await, Outcome::Moved);
    pair.restart_during_a_fault().await;
    pair.complete().await;
}

//! Access to contents by digest.

use rackferry_dedup_index::{DomainKey, PAGE_SIZE};
use rackferry_migrator::conn::{FrameReader, PageRead};
use rackferry_migrator::rack::Member;
use rackferry_migrator::uplink::{Priority, STOP_MAX};
use rackferry_migrator_protocol::frame::FetchReplyView;
use rackferry_migrator_protocol::frame::Hello;
use rackferry_model::HostId;
use rackferry_tls::Admission;
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::*;

const CALLER: u32 = 7;
const PAGE: [u8; PAGE_SIZE] = [9; PAGE_SIZE];

fn member(host_id: u32, receives: bool) -> Member {
    Member {
        id: HostId(host_id),
        host: rackferry_model::HostName::new(format!("h{host_id}")),
        page_addr: "127.0.0.1:1".into(),
        receives,
    }
}

/// What a neighbour gets that asks for the page.
struct Caller {
    reader: FrameReader<PageRead>,
    writer: FrameWriter<PageWrite>,
    digest: Digest,
}

/// Serves one neighbour of a rack's own host; gives the address.
async fn serve(rack: Arc<Rack>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (stream, _, ticket) = Admission::default().accept(&listener).await;
        let (hello, _peer, (reader, mut writer)) =
            conn::greeting(stream, None, ticket).await.unwrap();
        conn::accept(&mut writer, rack.own_host).await.unwrap();
        super::neighbour(rack, hello.host_id, (reader, writer)).await
    });
    addr
}

impl Caller {
    async fn of(rack: &Arc<Rack>) -> Self {
        let addr = serve(rack.clone()).await;
        let hello = Hello { host_id: CALLER, role: Role::Neighbour };
        let (reader, writer) = conn::dial(&addr, "called", &hello, None).await.unwrap();
        Self { reader, writer, digest: rack.hasher.digest(&PAGE) }
    }

    async fn gets(&mut self) -> (u8, usize) {
        let mut payload = Vec::new();
        FetchRequest { request: 1, wanted: vec![(self.digest, 3)] }.encode(&mut payload);
        self.writer.send(Kind::Fetch, &[&payload]).await.unwrap();
        assert_eq!(self.reader.next(&mut payload).await.unwrap(), Kind::FetchReply);
        let view = FetchReplyView::decode(&payload).unwrap();
        (view.states[0], view.pages.len())
    }
}

/// From the session whose VM stops, over the link between the hosts, to a session of the neighbour.
/// Time is virtual.
#[tokio::test(start_paused = true)]
async fn a_neighbours_sessions_hold_back_while_a_vm_is_stopped() {
    let rack = |host| Arc::new(Rack::new(host, &DomainKey([7; 32]), 1 << 20, 1 << 20, None));
    let (here, there) = (rack(1), rack(2));
    let page_addr = serve(there.clone()).await;
    here.set_members(&[Member { page_addr, ..member(2, false) }]);
    assert!(here.fetch(2, Vec::new()).await.is_some(), "the connection is made");
    let mut session = Priority::new(there).yielding();
    assert!(!session.holds_back(false));
    let stops = Priority::new(here);
    for (stopped, change) in [(true, Priority::begin as fn(&Priority)), (false, Priority::end)] {
        let said = Instant::now();
        change(&stops);
        while session.holds_back(false) != stopped {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(said.elapsed() < STOP_MAX / 2, "by the neighbour's word, not by time");
    }
}

/// Else VMs that come to a rack that was emptied are told that all is there already, and each page
/// costs a round trip.
#[tokio::test]
async fn the_rack_forgets_what_a_memory_had_that_is_gone() {
    let rack = |host| {
        let rack = Rack::new(host, &DomainKey([7; 32]), 1 << 20, 1 << 20, None);
        Arc::new(rack.with_scans(1 << 20, 1 << 20))
    };
    let (here, there) = (rack(1), rack(2));
    let page_addr = serve(there.clone()).await;
    here.set_members(&[Member { page_addr, ..member(2, false) }]);
    let contents: Vec<Digest> = (0..64).map(|n| Digest([n; 16])).collect();
    here.announce(5, &contents[..32]).await;
    here.announce(6, &contents[32..]).await;
    assert!(!there.present.is_empty(), "both shards have some");
    assert_eq!(here.present.len() + there.present.len(), 64);
    here.withdraw(5);
    tokio::time::timeout(Duration::from_secs(10), async {
        while here.present.len() + there.present.len() != 32 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await
    .expect("of the other memory all is there");
}

#[tokio::test]
async fn only_a_member_that_vms_are_on_their_way_to_gets_contents() {
    let rack = Arc::new(Rack::new(1, &DomainKey([7; 32]), 1 << 20, 1 << 20, None));
    rack.store.keep(&[rack.hasher.digest(&PAGE)], &[PAGE]).unwrap();
    // The session that brings it is still under way, which a stranger is not told either.
    rack.session_opened(3);
    let mut caller = Caller::of(&rack).await;
    assert_eq!(caller.gets().await, (FETCH_ABSENT, 0), "no member of the rack");
    rack.set_members(&[member(2, true)]);
    assert_eq!(caller.gets().await, (FETCH_ABSENT, 0), "a member of another rack");
    rack.set_members(&[member(2, false), member(CALLER, true)]);
    assert_eq!(caller.gets().await, (FETCH_PRESENT, PAGE_SIZE));
    rack.set_members(&[member(2, true), member(CALLER, false)]);
    assert_eq!(caller.gets().await, (FETCH_ABSENT, 0), "no VM is on its way to it");
    rack.set_members(&[member(2, true), member(CALLER, true)]);
    assert_eq!(caller.gets().await, (FETCH_PRESENT, PAGE_SIZE), "the view was late");
    rack.set_members(&[member(2, true)]);
    assert_eq!(caller.gets().await, (FETCH_ABSENT, 0), "it has left, on an earlier connection");
}

/// Set in a network namespace of this test's own.
const ALONE: &str = "RACKFERRY_TEST_ALONE";

#[tokio::test]
async fn an_address_that_comes_up_late_is_waited_for() {
    if !rustix::process::geteuid().is_root() {
        rackferry_test_support::skip("only root makes a network namespace");
        return;
    }
    if std::env::var_os(ALONE).is_none() {
        let mut alone = std::process::Command::new("unshare");
        alone.arg("--net").arg(std::env::current_exe().unwrap()).env(ALONE, "1");
        alone.args([
            "--exact",
            "daemon::server::tests::an_address_that_comes_up_late_is_waited_for",
        ]);
        let ended = alone.output().unwrap();
        let said = String::from_utf8_lossy(&ended.stdout);
        assert!(ended.status.success() && said.contains("1 passed"), "{said}");
        return;
    }
    let ip = |args: &str| {
        let done = std::process::Command::new("ip").args(args.split(' ')).status();
        assert!(done.unwrap().success(), "{args}");
    };
    ip("link set lo up");
    let listening = tokio::spawn(listen("10.9.8.7:0".parse().unwrap()));
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!listening.is_finished());
    ip("addr add 10.9.8.7/32 dev lo");
    timeout(Duration::from_secs(10), listening).await.unwrap().unwrap().unwrap();
}

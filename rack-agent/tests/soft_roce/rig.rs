//! Hosts of one rack as their agents make them, without coordinator and VMs: page server, contents,
//! RDMA.

use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rackferry_agent::daemon::server;
use rackferry_agent::rack::rdma::{Fabric, Rdma, Settings};
use rackferry_dedup_index::{Digest, DomainId, DomainKey, PAGE_SIZE};
use rackferry_migrator::conn::{self, ConnError};
use rackferry_migrator::memory::GuestMemory;
use rackferry_migrator::rack::{Fetched, Member, Rack};
use rackferry_migrator_protocol::frame::{FETCH_PRESENT, MAX_FETCH_DIGESTS, Role};
use rackferry_model::{HostId, HostName};
use rackferry_tls::Admission;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

/// The device of Lab B.
const DEVICE: &str = "rxe0";
/// Contents that one request asks for.
pub const BATCH: u32 = MAX_FETCH_DIGESTS as u32;

/// Whether this is Lab B.
pub fn is_inside() -> bool {
    std::env::var_os(super::INSIDE).is_some()
}

/// A page that no other number has.
pub fn page(number: u32) -> [u8; PAGE_SIZE] {
    let mut page = [0; PAGE_SIZE];
    for (at, word) in page.as_chunks_mut::<8>().0.iter_mut().enumerate() {
        let value = (u64::from(number) << 32 | at as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        word.copy_from_slice(&(value + 1).to_le_bytes());
    }
    page
}

/// A counter of the device.
pub fn counter(name: &str) -> u64 {
    let path = format!("/sys/class/infiniband/{DEVICE}/ports/1/hw_counters/{name}");
    fs::read_to_string(path).unwrap().trim().parse().unwrap()
}

/// An agent's page path. Its tasks end with it, as those of a killed agent do.
pub struct Host {
    pub rack: Arc<Rack>,
    pub rdma: Arc<Rdma>,
    number: u32,
    address: String,
    server: AbortHandle,
}

impl Drop for Host {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Host {
    /// A host with a device that is open. `knows_readers`: whether its agent lets neighbours in
    /// that read.
    pub async fn start(number: u32, knows_readers: bool) -> Self {
        let settings = Settings {
            fabric: Fabric::Trusted,
            core: Fabric::Off,
            core_disks: false,
            device: Some(DEVICE.to_owned()),
            arena_mib: 16,
            landing_mib: 4,
            dscp: 0,
        };
        let rack = Rack::new(number, &DomainKey([7; 32]), 1 << 20, 16 << 20, None);
        let rack = Arc::new(rack.with_arena(settings.arena_pages()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let rdma = Rdma::begin(&settings, address.ip(), &rack).unwrap();
        timeout(Duration::from_secs(60), rdma.ready()).await.unwrap();
        let own = knows_readers.then(|| rdma.clone());
        let server = tokio::spawn(serve(rack.clone(), own, listener)).abort_handle();
        Self { rack, rdma, number, address: address.to_string(), server }
    }

    /// Its connections break, as if it had died; its device is let go of with them.
    pub fn dies(&self) {
        self.server.abort();
    }

    fn member(&self) -> Member {
        Member {
            id: HostId(self.number),
            host: HostName::new(format!("h{}", self.number)),
            page_addr: self.address.clone(),
            receives: true,
        }
    }

    /// Takes over the list of the rack's members, and whether VMs are on their way to them.
    pub fn sees(&self, hosts: &[&Self], receives: bool) {
        let member = |host: &&Self| Member { receives, ..host.member() };
        self.rack.set_members(&hosts.iter().map(member).collect::<Vec<_>>());
    }

    /// A guest whose memory has these pages, in their order.
    pub fn guest(&self, numbers: Range<u32>) -> Arc<GuestMemory> {
        let bytes = numbers.len() as u64 * PAGE_SIZE as u64;
        let memory = Arc::new(GuestMemory::create("rackferry-test", bytes, None).unwrap());
        let id = self.rack.store.add_memory(memory.clone());
        let mut entries = Vec::new();
        for (at, number) in numbers.enumerate() {
            let page = page(number);
            memory.write_page(at as u64, &page).unwrap();
            entries.push((self.rack.hasher.digest(&page), at as u32));
        }
        self.rack.store.insert(id, DomainId::SITE, &entries);
        memory
    }

    /// How a request names these pages.
    pub fn wanted(&self, numbers: Range<u32>) -> Vec<(Digest, u64)> {
        numbers.map(|number| (self.rack.hasher.digest(&page(number)), 1)).collect()
    }

    /// Gets pages of another host the way a session does; how many have come, each compared.
    pub async fn fetch(&self, holder: &Self, numbers: Range<u32>) -> u32 {
        let wanted = self.wanted(numbers.clone());
        let fetched =
            self.rack.contents(&Default::default(), holder.number, DomainId::SITE, wanted).await;
        assert_eq!(fetched.wanted.len(), numbers.len(), "each has an answer");
        self.compare(&fetched)
    }

    /// Reads pages of another host by RDMA alone; how many have come, each compared.
    pub async fn read(&self, holder: &Self, numbers: Range<u32>) -> u32 {
        let mut wanted = self.wanted(numbers);
        self.compare(&self.rack.read(holder.number, DomainId::SITE, &mut wanted).await)
    }

    fn compare(&self, fetched: &Fetched) -> u32 {
        let present = fetched.states.iter().zip(&fetched.wanted);
        let present = present.filter(|(state, _)| **state == FETCH_PRESENT);
        let (pages, _) = fetched.pages.as_chunks::<PAGE_SIZE>();
        let mut count = 0;
        for ((_, digest), page) in present.zip(pages) {
            assert!(self.rack.hasher.digest(page) == *digest, "a page is another");
            count += 1;
        }
        assert_eq!(count as usize, pages.len());
        count
    }

    /// Reads until there is a connection by which that works.
    pub async fn connect(&self, holder: &Self, numbers: Range<u32>) {
        let works = async {
            while self.read(holder, numbers.clone()).await == 0 {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(Duration::from_secs(60), works).await.expect("nothing was read within 60 s");
    }
}

/// Makes hosts members of one rack, VMs being on their way to each.
pub fn rack_of(hosts: &[&Host]) {
    hosts.iter().for_each(|host| host.sees(hosts, true));
}

/// A page server without TLS. One that knows nothing of readers refuses them as older agents do.
async fn serve(rack: Arc<Rack>, rdma: Option<Arc<Rdma>>, listener: TcpListener) {
    let admission = Admission::default();
    let mut connections = JoinSet::new();
    loop {
        let (stream, _, ticket) = admission.accept(&listener).await;
        connections.spawn(connection(rack.clone(), rdma.clone(), stream, ticket));
    }
}

async fn connection(
    rack: Arc<Rack>,
    rdma: Option<Arc<Rdma>>,
    stream: TcpStream,
    ticket: rackferry_tls::admission::Ticket,
) -> Result<(), ConnError> {
    let (hello, _, (reader, mut writer)) = conn::greeting(stream, None, ticket).await?;
    match (hello.role, rdma) {
        (Role::Neighbour, _) => {
            conn::accept(&mut writer, rack.own_host).await?;
            server::neighbour(rack, hello.host_id, (reader, writer)).await
        }
        (Role::Reader, Some(rdma)) => {
            conn::accept(&mut writer, rack.own_host).await?;
            rdma.serve(rack, hello.host_id, (reader, writer)).await
        }
        _ => Ok(()),
    }
}

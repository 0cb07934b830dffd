use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use rackferry_dedup_index::{DomainKey, PAGE_SIZE, Page};
use tokio::time::sleep;

use super::*;
use crate::rack::StoreReader;

/// Hangs while it is locked.
type Disk = tokio::sync::Mutex<Vec<Page>>;

impl BlockReader for Disk {
    fn read(&self, numbers: Vec<u32>, _: Vec<Page>) -> BoxFuture<'_, io::Result<Vec<Page>>> {
        Box::pin(async move {
            let blocks = self.lock().await;
            let read = numbers.iter().map(|at| blocks.get(*at as usize).copied());
            read.collect::<Option<_>>().ok_or(io::ErrorKind::UnexpectedEof.into())
        })
    }
}

fn content(number: u32) -> Page {
    let mut block = [1; PAGE_SIZE];
    block[..4].copy_from_slice(&number.to_le_bytes());
    block
}

struct Host(Arc<Rack>);

impl Host {
    /// With room for 3,072 hooks.
    fn new() -> Self {
        Self(Arc::new(Rack::new(1, &DomainKey([7; 32]), 0, 0, None).with_images(256 << 10)))
    }

    fn digests(&self, numbers: impl IntoIterator<Item = u32>) -> Vec<Digest> {
        numbers.into_iter().map(|number| self.0.hasher.digest(&content(number))).collect()
    }

    fn image(&self, blocks: u32) -> (StoredImage, Arc<Disk>) {
        let disk = Arc::new(Disk::new((0..blocks).map(content).collect()));
        let file = DigestFile(tempfile::tempfile().unwrap());
        let prints = self.0.hasher.fingerprints(&self.digests(0..blocks));
        file.write(&(0..).zip(prints).collect::<Vec<_>>()).unwrap();
        let image = StoredImage::new(self.0.clone(), file.into(), disk.clone());
        image.enter(DomainId::SITE).unwrap();
        (image, disk)
    }

    async fn offered(&self, numbers: impl IntoIterator<Item = u32>) -> usize {
        self.0.in_images(&self.digests(numbers)).await.iter().flatten().count()
    }

    async fn read(&self, numbers: impl IntoIterator<Item = u32>) -> Vec<Page> {
        let wanted = self.digests(numbers);
        let mut reader = StoreReader::default();
        loop {
            self.0.store.read(&self.0.hasher, &wanted, &mut reader);
            if !reader.states().contains(&Found::Coming) {
                return reader.pages().to_vec();
            }
            sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn blocks_that_are_no_hooks_are_found_by_their_neighbours() {
    let host = Host::new();
    let _image = host.image(10_000);
    assert!(host.read(5000..5200).await.len() < 100, "the index has a sample");
    assert_eq!(host.offered(5000..5200).await, 200);
    assert!(host.read(5000..5200).await.into_iter().eq((5000..5200).map(content)));
}

#[tokio::test]
async fn a_changed_or_unreadable_block_is_never_served_and_offered_only_once() {
    let host = Host::new();
    let (_image, disk) = host.image(4);
    disk.lock().await[1][99] ^= 1;
    disk.lock().await.pop();
    assert!(host.read(0..3).await == [content(0), content(2)]);
    assert!(host.read([3]).await.is_empty());
    assert_eq!(host.offered(0..4).await, 2);
    assert_eq!(host.0.store.images.figures(), ImageFigures { read: 2, stale: 2, skipped: 0 });
}

#[tokio::test]
async fn one_read_serves_two_sessions_and_only_a_neighbour_has_it_kept() {
    for neighbour in [vec![], vec![5]] {
        let host = Host::new();
        let _image = host.image(8);
        let inboxes = [(); 2].map(|()| Arc::<Inbox>::default());
        let Rack { store, hasher, .. } = &*host.0;
        for (inbox, numbers) in [(0, [2, 1]), (1, [0, 1]), (0, [3, 3])] {
            let mut reader = StoreReader::with_inbox(inboxes[inbox].clone());
            store.read(hasher, &host.digests(numbers), &mut reader);
            assert_eq!(reader.states(), [Found::Coming; 2]);
        }
        let mut reader = StoreReader::default();
        store.read(hasher, &host.digests(neighbour.clone()), &mut reader);
        let numbers = Vec::from_iter((0..4).chain(neighbour.clone()));
        for inbox in &inboxes {
            inbox.filled().await;
            let loads = inbox.take();
            assert_eq!(loads.len(), 1);
            assert_eq!(loads[0].digests, host.digests(numbers.clone()));
            assert!(loads[0].blocks.iter().copied().eq(numbers.iter().copied().map(content)));
        }
        assert_eq!(store.images.figures().read, numbers.len() as u64);
        store.read(hasher, &host.digests([0]), &mut reader);
        assert_eq!(reader.found().len(), neighbour.len());
    }
}

#[tokio::test]
async fn hung_storage_offers_nothing_until_it_answers() {
    let host = Host::new();
    let (_image, disk) = host.image(4);
    let hung = disk.lock().await;
    assert!(tokio::time::timeout(SLOW_IMAGE * 2, host.read([0])).await.is_err());
    assert_eq!(host.offered(0..4).await, 0);
    drop(hung);
    assert_eq!(host.read([0]).await.len(), 1);
    assert_eq!(host.offered(0..4).await, 4);
}

#[tokio::test]
async fn the_search_is_turned_off_and_on() {
    let host = Host::new();
    let _image = host.image(4);
    for (is_on, offered) in [(false, 0), (true, 4)] {
        host.0.search_images(is_on);
        assert_eq!(host.offered(0..4).await, offered);
    }
}

#[tokio::test]
async fn a_second_copy_replaces_a_removed_image() {
    let host = Host::new();
    let first = host.image(8);
    let _second = host.image(4);
    drop(first);
    host.0.store.images.tidy().unwrap();
    assert_eq!(host.read(0..8).await.len(), 4);
}

#[test]
fn all_hosts_get_their_turn_and_a_useful_one_every_question() {
    let mut search = Search::default();
    search.was_useful(7);
    let asked: Vec<_> = (0..13).map(|_| search.next_hosts((0..40).collect())).collect();
    assert!(asked.iter().all(|hosts| hosts.len() == 4 && hosts[0] == 7));
    assert_eq!(asked.concat().into_iter().collect::<BTreeSet<_>>().len(), 40);
    assert!(search.next_hosts(Vec::new()).is_empty());
}

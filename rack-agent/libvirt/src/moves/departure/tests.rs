use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;

use super::*;
use crate::wire::{Header, Kind, Packet, Packets};

/// A new daemon that resumes the domain only after a call has timed out behind its recovery.
async fn recover_slowly(listener: UnixListener) {
    let mut stream = listener.accept().await.unwrap().0;
    let (mut packets, mut waits) = (Packets::default(), 0);
    while let Ok(byte) = stream.read_u8().await {
        packets.push(&[byte]);
        let Some(Packet { header, .. }) = packets.next_packet().unwrap() else { continue };
        waits += u32::from(header.procedure == 159);
        let (failed, words): (bool, &[i32]) = match (header.procedure, waits) {
            // DomainMemoryStats, DomainGetState, DomainLookupByUUID, ConnectOpen.
            (159, 1) => (true, &[68, 0, 0]),
            (212, 1) => (false, &[3, 2]),
            (212, _) => (false, &[1, 0]),
            (24, _) => (false, &[0; 6]),
            (1, _) => (false, &[]),
            _ => (false, &[0]),
        };
        let header = Header { kind: Kind::Reply, failed, ..header };
        let payload = words.iter().flat_map(|word| word.to_be_bytes()).collect();
        stream.write_all(&Packet { header, payload }.encode()).await.unwrap();
    }
}

#[tokio::test]
async fn a_source_is_not_stopped_while_a_new_daemon_may_resume_it() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("libvirt");
    tokio::spawn(recover_slowly(UnixListener::bind(&socket).unwrap()));
    let client = Client::connect(&socket).await.unwrap();
    let mut rules = Source::default();
    rules.handle(SourceEvent::Shut);
    rules.handle(SourceEvent::Lost);
    let mut departure = Departure::new(client, Domain::new("web".into(), [0; 16]), 0, rules);
    assert_eq!(departure.settle().await, Copy::Runs);
}

#[derive(Debug)]
struct Sent(Option<bool>);

impl SentProbe for Sent {
    fn is_sent(&self) -> Pin<Box<dyn Future<Output = Option<bool>> + Send + '_>> {
        Box::pin(async { self.0 })
    }
}

/// A daemon whose domain is paused by a migration. Gives whether it was told to resume that.
async fn keep_paused(listener: Arc<UnixListener>) -> bool {
    let mut stream = listener.accept().await.unwrap().0;
    let mut packets = Packets::default();
    while let Ok(byte) = stream.read_u8().await {
        packets.push(&[byte]);
        let Some(Packet { header, .. }) = packets.next_packet().unwrap() else { continue };
        let words: &[i32] = match header.procedure {
            // DomainResume, DomainGetState, DomainLookupByUUID, ConnectOpen, and Begin.
            28 => return true,
            212 => &[3, 2],
            24 => &[0; 6],
            1 => &[],
            302 => &[0, 0],
            _ => &[0],
        };
        let header = Header { kind: Kind::Reply, ..header };
        let payload = words.iter().flat_map(|word| word.to_be_bytes()).collect();
        stream.write_all(&Packet { header, payload }.encode()).await.unwrap();
    }
    false
}

#[tokio::test]
async fn a_rollback_does_not_resume_a_domain_that_somebody_else_has_migrated() {
    for has_probe in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("libvirt");
        let daemon = tokio::spawn(keep_paused(UnixListener::bind(&socket).unwrap().into()));
        let client = Client::connect(&socket).await.unwrap();
        let mut rules = Source::default();
        rules.handle(SourceEvent::Lost);
        let mut departure = Departure::new(client, Domain::new("web".into(), [0; 16]), 0, rules);
        if has_probe {
            departure.use_probe(Box::new(Sent(Some(true))));
        }
        let rollback = tokio::spawn(async move { departure.settle().await });
        assert_eq!(daemon.await.unwrap(), !has_probe);
        rollback.abort();
    }
}

#[tokio::test]
async fn a_source_that_was_between_two_locks_may_be_reset_unless_qemu_denies_it() {
    for answer in [Some(true), Some(false), None] {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("libvirt");
        let listener = Arc::new(UnixListener::bind(&socket).unwrap());
        for _ in 0..2 {
            tokio::spawn(keep_paused(listener.clone()));
        }
        let client = Client::connect(&socket).await.unwrap();
        let domain = client.call(call::lookup_by_uuid([0; 16])).await.unwrap();
        let mut departure = Departure::new(client, domain, 0, Source::left(true));
        departure.use_probe(Box::new(Sent(answer)));
        departure.lock_again().await.unwrap();
        assert!(!departure.may_be_reset().await, "its first lock has held");
        departure.rules = Source::left(false);
        departure.lock_again().await.unwrap();
        assert_eq!(departure.may_be_reset().await, answer != Some(true), "{answer:?}");
    }
}

#[tokio::test]
async fn a_shared_connection_outlives_its_client() {
    for is_shared in [true, false] {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("libvirt");
        let daemon = tokio::spawn(recover_slowly(UnixListener::bind(&socket).unwrap()));
        let client = Client::connect(&socket).await.unwrap();
        let kept = std::os::unix::net::UnixStream::from(client.share().unwrap());
        if !is_shared {
            client.unshare();
            drop(client);
            daemon.await.unwrap();
            continue;
        }
        drop(client);
        sleep(AGAIN).await;
        let mut kept = tokio::net::UnixStream::from_std(kept).unwrap();
        kept.write_all(&Packet::ping().encode()).await.unwrap();
        kept.read_u8().await.unwrap();
    }
}

#[test]
fn a_guest_may_eject_a_medium_during_its_migration() {
    let closed = || fixed_lines("<target dev='sda' bus='sata'/>");
    assert!(closed().eq(fixed_lines("<target dev='sda' bus='sata' tray='open'/>")));
    assert!(closed().ne(fixed_lines("<target dev='sdb' bus='sata'/>")));
}

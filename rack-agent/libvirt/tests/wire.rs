//! The codec against what a real libvirt 9.0 has said (`examples/move_domain.rs`), and against
//! everything else.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

use proptest::prelude::*;
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::wire::{
    Event, Fault, Header, Kind, LENGTH_MAX, Packet, Packets, Program, Reader, WireError, call,
};

/// Both directions of a connection.
const SOURCE: [&[u8]; 2] =
    [include_bytes!("captures/source.calls"), include_bytes!("captures/source.answers")];
const TARGET: [&[u8]; 2] =
    [include_bytes!("captures/target.calls"), include_bytes!("captures/target.answers")];

/// All packets, read in pieces of this many bytes.
fn packets(bytes: &[u8], piece: usize) -> Vec<Packet> {
    let (mut packets, mut found) = (Packets::default(), Vec::new());
    for piece in bytes.chunks(piece) {
        packets.push(piece);
        while let Some(packet) = packets.next_packet().unwrap() {
            found.push(packet);
        }
    }
    found
}

/// The answers to the calls of a procedure, in order.
fn answers([calls, answers]: [&[u8]; 2], procedure: i32) -> Vec<Packet> {
    let calls = packets(calls, 4096).into_iter().map(|packet| packet.header);
    let calls: Vec<u32> = calls
        .filter(|header| header.kind == Kind::Call && header.procedure == procedure)
        .map(|header| header.serial)
        .collect();
    let mut found = packets(answers, 4096);
    found.retain(|packet| {
        packet.header.kind == Kind::Reply && calls.contains(&packet.header.serial)
    });
    found
}

#[test]
fn packets_are_the_same_whatever_the_pieces_they_come_in() {
    for bytes in SOURCE.into_iter().chain(TARGET) {
        let whole = packets(bytes, usize::MAX);
        assert!(whole.len() > 4);
        for piece in [1, 7, 28, 4096] {
            assert_eq!(packets(bytes, piece), whole, "pieces of {piece}");
        }
        let again: Vec<u8> = whole.iter().flat_map(Packet::encode).collect();
        assert!(again == bytes, "written as they were read");
    }
}

#[test]
fn answers_of_a_real_daemon_are_understood() {
    let ask = call::list_active();
    let domains = ask.answer(&answers(SOURCE, ask.procedure)[0].payload).unwrap();
    let [domain] = &domains[..] else { panic!("one domain ran: {domains:?}") };
    let begin = call::begin(domain, &[], 0);
    let (cookie, xml) = begin.answer(&answers(SOURCE, begin.procedure)[0].payload).unwrap();
    assert!(cookie.starts_with(b"<qemu-migration>"));
    assert_eq!(Description::read(&xml).unwrap().name, domain.name);
    let finish = call::finish(&("x".into(), rackferry_libvirt::wire::Value::Int(0)), &[], 0, false);
    let (there, _) = finish.answer(&answers(TARGET, finish.procedure)[0].payload).unwrap();
    assert_eq!((there.name, there.uuid), (domain.name.clone(), domain.uuid));
}

#[test]
fn an_error_of_a_real_daemon_is_understood() {
    let lookup = call::lookup("");
    let failed = answers(SOURCE, lookup.procedure).into_iter().find(|one| one.header.failed);
    let fault = Fault::read(&failed.unwrap().payload).unwrap();
    assert_eq!(fault.code, Fault::NO_DOMAIN);
    assert!(fault.message.contains("no such domain"), "{fault}");
}

#[test]
fn events_of_a_real_daemon_are_understood() {
    let all = packets(SOURCE[1], 4096).into_iter();
    let events = all.filter(|packet| packet.header.procedure == Event::LIFECYCLE);
    let events: Vec<Event> = events.map(|packet| Event::read(&packet.payload).unwrap()).collect();
    assert!(!events.is_empty());
}

#[test]
fn lengths_have_limits() {
    let refused = |length: usize| {
        let mut packets = Packets::default();
        packets.push(&(length as u32).to_be_bytes());
        packets.next_packet().unwrap_err()
    };
    let too_long = WireError::TooLong { what: "packet", length: LENGTH_MAX as u64 + 1 };
    assert_eq!(refused(LENGTH_MAX + 1), too_long);
    assert_eq!(refused(27), WireError::Short);
    let mut value = Reader::new(&[0xff; 8]);
    assert!(matches!(value.bytes(), Err(WireError::TooLong { what: "value", .. })));
    let mut list = Reader::new(&[0, 0, 0, 9]);
    assert!(matches!(list.list(8, Reader::u32), Err(WireError::TooLong { what: "list", .. })));
}

#[test]
fn a_question_for_life_is_answered() {
    let (program, kind) = (Program::KeepAlive, Kind::Event);
    let header = Header { program, procedure: 1, kind, serial: 0, failed: false };
    let pong = Packet { header, payload: Vec::new() }.pong().unwrap();
    assert_eq!(pong.header.procedure, 2);
    assert_eq!(pong.pong(), None);
}

proptest! {
    #[test]
    fn garbage_is_refused_or_waited_for(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let mut packets = Packets::default();
        packets.push(&bytes);
        while let Ok(Some(_)) = packets.next_packet() {}
        let _ = (Fault::read(&bytes), Event::read(&bytes));
        let _ = call::list_active().answer(&bytes);
        let _ = call::lookup("a").answer(&bytes).map(|domain| call::job_statistics(&domain).answer(&bytes));
    }

    /// A payload that was cut says so, wherever that is.
    #[test]
    fn short_answers_are_errors(cut in 0.0..1.0f64) {
        let ask = call::list_active();
        let payload = &answers(SOURCE, ask.procedure)[0].payload;
        let end = (payload.len() as f64 * cut) as usize;
        prop_assert!(ask.answer(&payload[..end]).is_err());
    }
}

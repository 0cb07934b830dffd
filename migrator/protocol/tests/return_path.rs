//! Return path messages.

use proptest::prelude::*;
use rackferry_migrator_protocol::stream::return_path::{
    Message, ReturnPathError, ReturnPathParser,
};

fn message() -> impl Strategy<Value = Message> {
    prop_oneof![
        any::<u32>().prop_map(Message::Shut),
        any::<u32>().prop_map(Message::Pong),
        Just(Message::SwitchoverAck),
    ]
}

proptest! {
    #[test]
    fn what_is_written_is_read_again(
        messages in prop::collection::vec(message(), 0..8),
        piece in 1..700usize,
    ) {
        let mut bytes = Vec::new();
        messages.iter().for_each(|message| message.encode(&mut bytes));
        let mut parser = ReturnPathParser::default();
        let mut read = Vec::new();
        for piece in bytes.chunks(piece) {
            parser.push(piece, &mut read).expect("good messages");
        }
        prop_assert_eq!(read, messages);
    }

    #[test]
    fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        let mut events = Vec::new();
        let _ = ReturnPathParser::default().push(&bytes, &mut events);
    }

    #[test]
    fn damaged_messages_are_safe(
        messages in prop::collection::vec(message(), 1..4),
        at in any::<prop::sample::Index>(),
        bit in 0..8u32,
    ) {
        let mut bytes = Vec::new();
        messages.iter().for_each(|message| message.encode(&mut bytes));
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        let _ = ReturnPathParser::default().push(&bytes, &mut Vec::new());
    }
}

#[test]
fn the_wire_form_is_qemus() {
    let mut bytes = Vec::new();
    Message::SwitchoverAck.encode(&mut bytes);
    Message::Shut(0).encode(&mut bytes);
    Message::Pong(0x0102_0304).encode(&mut bytes);
    let expected = [&[0, 7, 0, 0][..], &[0, 1, 0, 4, 0, 0, 0, 0], &[0, 2, 0, 4, 1, 2, 3, 4]];
    assert_eq!(bytes, expected.concat());
}

#[test]
fn wrong_lengths_and_other_types_are_errors_for_good() {
    for (kind, len) in [(2, 513), (2, 1), (1, 0), (7, 4), (8, 0), (257, 4), (4, 12), (5, 2)] {
        let mut parser = ReturnPathParser::default();
        let mut messages = Vec::new();
        let bytes = [7, 0, kind, len].map(u16::to_be_bytes).concat();
        let error = Err(ReturnPathError { kind, len });
        assert_eq!(parser.push(&bytes, &mut messages), error);
        assert_eq!(parser.push(&[0, 7, 0, 0], &mut messages), error);
        assert_eq!(messages, [Message::SwitchoverAck]);
    }
}

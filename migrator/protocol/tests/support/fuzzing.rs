//! Properties of the stream parsers for any input. Shared by the fuzz targets and the tests over
//! damaged captures.

use rackferry_migrator_protocol::carried::{LAYOUT_BYTES, PIECE_BYTES, Reassembly, Splitter};
use rackferry_migrator_protocol::stream::return_path::{Message, ReturnPathParser};
use rackferry_migrator_protocol::stream::{Item, MAX_LOOKAHEAD, StreamError, StreamParser};

use super::{Loaded, rewrite};

/// A size of pieces that depends on the input, so that a failure can be repeated.
fn piece(data: &[u8]) -> usize {
    1 + data.iter().step_by(97).fold(data.len(), |sum, byte| sum * 31 % 8191 + usize::from(*byte))
}

/// The main channel: cuts do not matter, and a rewritten stream loads the same.
pub fn qemu_stream(data: &[u8]) {
    let (whole, opaque) = load(data, data.len());
    let (pieces, _) = load(data, piece(data));
    assert!(whole == pieces, "cuts matter");
    if let (Ok(expected), false) = (whole, opaque) {
        let again = Loaded::from_stream(&rewrite(data, piece(data) + 70_000, |_| {}));
        let again = again.expect("the writer's streams are good");
        assert!(again.pages == expected.pages && again.other == expected.other);
    }
}

/// What a stream loads, and whether the parser fell back.
fn load(data: &[u8], piece: usize) -> (Result<Loaded, StreamError>, bool) {
    let (mut parser, mut loaded) = (StreamParser::new(), Loaded::default());
    let (mut done, mut end) = (0, 0);
    let mut fell_back = false;
    while end < data.len() {
        end = data.len().min(end + piece);
        let mut items = Vec::new();
        match parser.parse(&data[done..end], &mut items) {
            Ok(consumed) => {
                loaded.apply(&parser, &data[done..end], &items);
                done += consumed;
            }
            Err(error) => return (Err(error), fell_back),
        }
        fell_back |= items.iter().any(|item| matches!(item, Item::Fallback { .. }));
    }
    (parser.finish().map(|()| loaded), fell_back)
}

/// The return path: cuts do not matter, and what was read is written the same way.
pub fn return_path(data: &[u8]) {
    let whole = messages(data, data.len().max(1));
    assert!(whole == messages(data, piece(data)), "cuts matter");
    let mut bytes = Vec::new();
    whole.0.iter().for_each(|message| message.encode(&mut bytes));
    assert!(messages(&bytes, 512) == (whole.0, true));
}

fn messages(data: &[u8], piece: usize) -> (Vec<Message>, bool) {
    let (mut parser, mut messages) = (ReturnPathParser::default(), Vec::new());
    let good = data.chunks(piece).all(|piece| parser.push(piece, &mut messages).is_ok());
    (messages, good)
}

/// A carried connection: the output equals the input, wherever that is cut and flushed. Returns the
/// pages that were found, and the bytes of all layouts.
pub fn carry(data: &[u8], cuts: impl Iterator<Item = (usize, bool)>) -> (usize, usize) {
    let (mut splitter, mut reassembly) = (Splitter::default(), Reassembly::default());
    let (mut layout, mut output) = (Vec::new(), Vec::new());
    let (mut start, mut end, mut pages, mut layouts) = (0, 0, 0, 0);
    for (more, flush) in cuts {
        end = data.len().min(end + more).min(start + PIECE_BYTES);
        let (buf, flush) = (&data[start..end], flush || end == data.len());
        let cut = splitter.cut(buf, flush, &mut layout);
        if cut.bytes > 0 {
            assert!(layout.len() <= LAYOUT_BYTES);
            reassembly.open(&layout).expect("a valid layout");
            for item in cut.pages.iter().rev() {
                let (block, page, content) = match *item {
                    Item::Page { block, page, at } => {
                        (block, page, buf[at..].first_chunk().expect("a whole page"))
                    }
                    Item::Zero { block, page } => (block, page, &[0; _]),
                    _ => panic!("{item:?}"),
                };
                assert!(matches!(reassembly.take(), Ok(None)), "it is not whole yet");
                reassembly.fill(block, page, content);
            }
            let piece = reassembly.take().expect("its checksum").expect("it is whole");
            output.extend_from_slice(&piece.bytes);
            reassembly.give_back(piece);
            (pages, layouts) = (pages + cut.pages.len(), layouts + layout.len());
        }
        start += cut.consumed;
        assert!(
            end - start < MAX_LOOKAHEAD && (!flush || output.len() == end),
            "bytes are held back"
        );
        if end == data.len() {
            break;
        }
    }
    assert!(output == data && splitter.checksum() == reassembly.checksum());
    (pages, layouts)
}

/// Like [`carry`], with cuts that depend on the input, which is also tried as a layout.
pub fn carried(data: &[u8]) {
    carry(
        data,
        [(piece(data), false), (3, true), (70_000, false), (piece(data), true)].into_iter().cycle(),
    );
    let _ = Reassembly::default().open(data);
}

//! Cuts a connection of any kind into pieces.

use rackferry_dedup_index::is_zero;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::block_of;
use super::layout::Writer;
use super::mirror::{Mirror, Writes};
use crate::nbd;
use crate::stream::multifd::{self, ChannelParser};
use crate::stream::wire::STREAM_MAGIC;
use crate::stream::{Blocks, Item, PageId, StreamParser};

/// The first bytes of a TLS client: a record of the handshake, and the major version.
const TLS_HELLO: [u8; 2] = [0x16, 3];

#[derive(Debug, Default)]
enum Parser {
    #[default]
    Unknown,
    Main(Box<StreamParser>),
    Multifd(Box<ChannelParser>),
    Nbd(Mirror),
    Tls,
    Other,
}

/// What QEMU's main channel has shown so far.
#[derive(Clone, Copy, Debug)]
pub struct Traits<'a> {
    pub blocks: &'a Blocks,
    pub has_return_path: bool,
    pub allows_postcopy: bool,
    pub has_paused: bool,
    pub is_in_postcopy: bool,
}

/// One piece.
#[derive(Debug, PartialEq, Eq)]
pub struct Cut {
    /// The next call must begin with the bytes from here on.
    pub consumed: usize,
    /// 0: there is no piece.
    pub bytes: usize,
    /// Pages that the layout leaves out, named as [`Reassembly`](super::Reassembly) expects them.
    pub pages: Vec<Item>,
    pub zeros: usize,
    pub writes: Writes,
}

#[derive(Debug, Default)]
pub struct Splitter {
    parser: Parser,
    /// Blocks of disks stay in the layouts.
    leaves_blocks: bool,
    /// Why the rest is copied.
    lost: Option<String>,
    items: Vec<Item>,
    /// Bytes of an incomplete record that were sent already.
    flushed: usize,
    pieces: u64,
    checksum: u64,
}

impl Splitter {
    pub fn new(finds_blocks: bool) -> Self {
        Self { leaves_blocks: !finds_blocks, ..Self::default() }
    }

    /// Makes a piece of `buf`, which has at most [`PIECE_BYTES`](super::PIECE_BYTES). An incomplete
    /// record at its end is held back, unless `flush` is set.
    pub fn cut(&mut self, buf: &[u8], flush: bool, layout: &mut Vec<u8>) -> Cut {
        self.items.clear();
        let mut writes = Writes::default();
        let consumed = self.parse(buf, &mut writes);
        let range = self.flushed..if flush { buf.len() } else { consumed.max(self.flushed) };
        self.flushed = range.end - consumed;
        let mut cut = Cut { consumed, bytes: range.len(), pages: Vec::new(), zeros: 0, writes };
        if range.is_empty() {
            return cut;
        }
        self.checksum = xxh3_64_with_seed(&buf[range.clone()], self.checksum);
        let mut writer = Writer::new(buf, range, self.checksum, layout);
        for item in &self.items {
            match *item {
                Item::Page { block, page, at } if writer.page(PageId { block, page }, at) => {
                    let block = block_of(self.pieces);
                    let page = cut.pages.len() as u32;
                    // QEMU finds the zeros of memory itself.
                    cut.pages.push(
                        match self.is_disk() && buf[at..].first_chunk().is_some_and(is_zero) {
                            true => Item::Zero { block, page },
                            false => Item::Page { block, page, at },
                        },
                    );
                }
                // A packet has no records of zeros.
                Item::Zero { .. } if matches!(self.parser, Parser::Multifd(_)) => cut.zeros += 1,
                Item::Zero { block, page } => {
                    writer.zero(PageId { block, page });
                    cut.zeros += 1;
                }
                Item::Page { at, .. } => writer.pass(at + crate::stream::PAGE_SIZE),
                Item::Bytes { ref range, .. } | Item::RamStart { head: ref range, .. } => {
                    writer.pass(range.end)
                }
                _ => {}
            }
        }
        writer.finish();
        self.pieces += 1;
        cut
    }

    /// Whether the unconsumed bytes of the last call include some that no piece has.
    pub fn holds_back(&self, unconsumed: &[u8]) -> bool {
        unconsumed.len() > self.flushed
    }

    /// The checksum of all pieces so far.
    pub fn checksum(&self) -> u64 {
        self.checksum
    }

    /// None for other connections, and before the list of blocks.
    pub fn traits(&self) -> Option<Traits<'_>> {
        let Parser::Main(parser) = &self.parser else { return None };
        (!parser.blocks().is_empty()).then(|| Traits {
            blocks: parser.blocks(),
            has_return_path: parser.has_return_path(),
            allows_postcopy: parser.postcopy_advised(),
            has_paused: parser.has_paused(),
            is_in_postcopy: parser.is_in_postcopy(),
        })
    }

    /// The name of the block and the number of the latest page, while pages are found.
    pub fn last_page(&self) -> Option<(&[u8], u32)> {
        match &self.parser {
            _ if self.lost.is_some() => None,
            Parser::Main(parser) => {
                let PageId { block, page } = parser.last_page()?;
                Some((parser.blocks().get(block)?.name.as_bytes(), page))
            }
            Parser::Multifd(channel) => channel.last_page(),
            Parser::Unknown | Parser::Nbd(_) | Parser::Tls | Parser::Other => None,
        }
    }

    /// Whether the connection copies a disk.
    pub fn is_disk(&self) -> bool {
        matches!(self.parser, Parser::Nbd(_))
    }

    /// Whether the connection has begun with TLS.
    pub fn is_encrypted(&self) -> bool {
        matches!(self.parser, Parser::Tls)
    }

    /// Why pages are no longer found in a connection that has some.
    pub fn lost(&self) -> Option<&str> {
        self.lost.as_deref()
    }

    fn parse(&mut self, buf: &[u8], writes: &mut Writes) -> usize {
        if let (Parser::Unknown, Some(magic)) = (&self.parser, buf.first_chunk()) {
            self.parser = match u32::from_be_bytes(*magic) {
                STREAM_MAGIC => Parser::Main(Box::new(StreamParser::onlooker())),
                multifd::MAGIC => Parser::Multifd(Box::new(ChannelParser::onlooker())),
                _ if nbd::is_client(magic) => Parser::Nbd(Mirror::default()),
                _ if magic.starts_with(&TLS_HELLO) => Parser::Tls,
                _ => Parser::Other,
            };
        }
        let parsed = match &mut self.parser {
            _ if self.lost.is_some() => Ok(buf.len()),
            Parser::Unknown => Ok(0),
            Parser::Main(parser) => {
                parser.parse(buf, &mut self.items).map_err(|error| error.to_string())
            }
            Parser::Multifd(channel) => channel.parse(buf, &mut self.items).map_err(|error| {
                format!("a multifd packet is compressed, or of an unknown kind: {error}")
            }),
            Parser::Nbd(_) if self.leaves_blocks => Ok(buf.len()),
            Parser::Nbd(mirror) => mirror
                .parse(buf, &mut self.items, writes)
                .ok_or_else(|| "an NBD message is of an unknown kind".to_owned()),
            Parser::Tls | Parser::Other => Ok(buf.len()),
        };
        // Only the rest of the buffer can follow it.
        for item in self.items.iter().rev().take(2) {
            if let Item::Fallback { reason, .. } = item {
                self.lost = Some(reason.to_string());
            }
        }
        parsed.unwrap_or_else(|why| {
            self.lost = Some(why);
            buf.len()
        })
    }
}

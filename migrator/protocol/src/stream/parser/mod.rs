//! Parser of the main channel: dispatch by section.

mod opaque;
mod ram;
mod setup;

use super::blocks::{Blocks, MAX_HEAD, RamHead, Rest, SectionHead};
use super::error::{Malformed, Problem, Refusal, StreamError};
use super::item::{Chunk, FallbackReason, Item};
use super::wire::{
    Cursor, Halt, PAGE_SIZE, RAM, SECTION_COMMAND, SECTION_END, SECTION_EOF, SECTION_FOOTER,
    SECTION_FULL, SECTION_PART, SECTION_START, Step,
};
use opaque::{Body, Opaque};
use ram::RamReader;

/// Most bytes of a page record: word, name, content.
pub const MAX_RECORD: usize = 8 + 1 + 255 + PAGE_SIZE;
/// Fewer bytes than this are left unconsumed by a call of [`StreamParser::parse`]. Only the head of
/// the memory section can leave so many; in all other places it is fewer than [`MAX_RECORD`].
pub const MAX_LOOKAHEAD: usize = MAX_HEAD;
/// Most iterable sections.
const MAX_SECTIONS: usize = 256;

/// Takes the main channel of a source QEMU apart, as its bytes arrive.
///
/// Written for QEMU 7.2 to 10.0 with 4 KiB target pages. It never copies page content, allocates
/// nothing per page and keeps no bytes: what a call does not consume the caller gives again.
#[derive(Clone, Debug, Default)]
pub struct StreamParser {
    /// Bytes consumed by earlier calls.
    offset: u64,
    state: State,
    sections: Vec<(u32, Iterable)>,
    ram: RamReader,
    machine: Option<Box<str>>,
    postcopy_advised: bool,
    has_return_path: bool,
    has_paused: bool,
    is_in_postcopy: bool,
    failed: Option<StreamError>,
}

/// What comes next in the stream.
#[derive(Clone, Copy, Debug, Default)]
enum State {
    /// Magic and version.
    #[default]
    Header,
    /// Machine name.
    Configuration,
    /// Subsections of the configuration, if any.
    Subsections,
    /// A section or a command.
    Between,
    /// The rest of a command.
    Command { left: u64 },
    /// A memory record.
    Records { end: bool },
    /// The footer of a memory section.
    RamFooter { end: bool },
    /// The body of another section.
    Opaque(Opaque),
    /// Anything at all.
    Verbatim,
}

/// Kind of an iterable section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Iterable {
    Ram,
    Opaque(Body),
}

impl StreamParser {
    /// A parser at the first byte of a stream.
    pub fn new() -> Self {
        Self::default()
    }

    /// A parser for a QEMU that also sends by multifd channels.
    pub fn with_channels() -> Self {
        Self { ram: RamReader { interval: Some(0), ..RamReader::default() }, ..Self::default() }
    }

    /// A parser that also passes over deltas and barriers. No stream can be rebuilt from its items.
    pub(crate) fn onlooker() -> Self {
        Self { ram: RamReader { is_onlooker: true, ..RamReader::default() }, ..Self::default() }
    }

    pub(crate) fn has_return_path(&self) -> bool {
        self.has_return_path
    }

    /// The stream has shown that the source has paused its guest.
    pub(crate) fn has_paused(&self) -> bool {
        self.has_paused || self.is_in_postcopy
    }

    pub(crate) fn is_in_postcopy(&self) -> bool {
        self.is_in_postcopy
    }

    pub(crate) fn last_page(&self) -> Option<super::PageId> {
        self.ram.last
    }

    /// Reads as much of `buf` as is complete and appends what it finds to `items`. Returns how many
    /// bytes that were: the rest (less than [`MAX_LOOKAHEAD`]) must be given again, with more bytes
    /// behind it, at the start of the next buffer.
    pub fn parse(&mut self, buf: &[u8], items: &mut Vec<Item>) -> Result<usize, StreamError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        items.extend(self.ram.interval.map(Item::Interval));
        let mut chunk = Chunk::new(buf, items);
        loop {
            match self.step(&mut chunk) {
                Ok(()) => {}
                Err(Halt::More) => break,
                Err(Halt::Stop(problem)) => return Err(self.fail(problem, chunk.at)),
            }
        }
        self.offset += chunk.at as u64;
        Ok(chunk.at)
    }

    /// To be called at the end of the source's connection.
    pub fn finish(&self) -> Result<(), StreamError> {
        match (&self.failed, self.state) {
            (Some(error), _) => Err(error.clone()),
            (None, State::Verbatim) => Ok(()),
            (None, _) => Err(StreamError::at(Problem::Malformed(Malformed::EarlyEnd), self.offset)),
        }
    }

    /// The memory blocks; empty before [`Item::RamStart`].
    pub fn blocks(&self) -> &Blocks {
        &self.ram.blocks
    }

    /// The source's machine type, e.g. `pc-q35-7.2`, once the stream has said it.
    pub fn machine(&self) -> Option<&str> {
        self.machine.as_deref()
    }

    /// Whether the source announced that it may go over to postcopy. The destination QEMU then
    /// discards all memory when it reads that, so nothing may be placed in it before.
    pub fn postcopy_advised(&self) -> bool {
        self.postcopy_advised
    }

    fn fail(&mut self, problem: Problem, at: usize) -> StreamError {
        let error = StreamError::at(problem, self.offset + at as u64);
        self.failed = Some(error.clone());
        error
    }

    /// Reads one thing; it is consumed only if it was complete.
    fn step(&mut self, chunk: &mut Chunk<'_>) -> Step<()> {
        match self.state {
            State::Header => self.header(chunk),
            State::Configuration => self.configuration(chunk),
            State::Subsections => self.subsection(chunk),
            State::Between => self.section(chunk),
            State::Command { left } => {
                let left = forward_some(left, chunk, true)?;
                self.state = if left == 0 { State::Between } else { State::Command { left } };
                Ok(())
            }
            State::Records { end } => {
                self.ram.records(chunk)?;
                chunk.push(Item::SectionEnd);
                self.state = State::RamFooter { end };
                Ok(())
            }
            State::RamFooter { end } => self.ram_footer(end, chunk),
            State::Opaque(opaque) => {
                self.state = match opaque.step(chunk)? {
                    Some(opaque) => State::Opaque(opaque),
                    None => State::Between,
                };
                Ok(())
            }
            State::Verbatim if chunk.at < chunk.buf.len() => {
                chunk.forward(chunk.buf.len(), false);
                Ok(())
            }
            State::Verbatim => Err(Halt::More),
        }
    }

    fn section(&mut self, chunk: &mut Chunk<'_>) -> Step<()> {
        let mut cursor = chunk.cursor();
        match cursor.peek_u8()? {
            SECTION_COMMAND => self.command(chunk),
            SECTION_START => self.start(chunk),
            SECTION_FULL => self.full(chunk),
            kind @ (SECTION_PART | SECTION_END) => {
                cursor.u8()?;
                let id = cursor.be32()?;
                let iterable = self.iterable(id)?;
                self.has_paused |= kind == SECTION_END;
                self.state = match iterable {
                    Iterable::Ram => State::Records { end: kind == SECTION_END },
                    Iterable::Opaque(body) => State::Opaque(Opaque::new(id, body)),
                };
                if iterable != Iterable::Ram {
                    chunk.forward(cursor.at, false);
                }
                chunk.at = cursor.at;
                Ok(())
            }
            SECTION_EOF => Err(Malformed::EarlyEnd.into()),
            other => Err(Malformed::SectionType(other).into()),
        }
    }

    fn iterable(&self, id: u32) -> Step<Iterable> {
        let known = self.sections.iter().find(|(section, _)| *section == id);
        Ok(known.ok_or(Malformed::UnknownSection(id))?.1)
    }

    fn start(&mut self, chunk: &mut Chunk<'_>) -> Step<()> {
        let mut cursor = chunk.cursor();
        let head = SectionHead::read(&mut cursor)?;
        let iterable = match head.name {
            RAM => Iterable::Ram,
            b"dirty-bitmap" => Iterable::Opaque(Body::DirtyBitmap),
            b"block" => return Err(Refusal::BlockMigration.into()),
            name if name == b"vfio" || name.ends_with(b"/vfio") => Iterable::Opaque(Body::Vfio),
            name if name.starts_with(b"s390-") || name == b"spapr/htab" => {
                return Err(Refusal::Architecture(lossy(name)).into());
            }
            name => {
                self.fall_back(FallbackReason::Iterable(lossy(name)), chunk);
                return Ok(());
            }
        };
        if self.sections.iter().any(|(section, _)| *section == head.id) {
            return Err(Malformed::DuplicateSection(head.id).into());
        }
        if self.sections.len() == MAX_SECTIONS {
            return Err(Refusal::TooMany { what: "iterable sections", limit: MAX_SECTIONS }.into());
        }
        let Iterable::Opaque(body) = iterable else { return self.ram_start(&head, cursor, chunk) };
        self.state = State::Opaque(Opaque::new(head.id, body));
        self.sections.push((head.id, iterable));
        chunk.forward(cursor.at, false);
        Ok(())
    }

    fn ram_start(
        &mut self,
        section: &SectionHead<'_>,
        mut cursor: Cursor<'_>,
        chunk: &mut Chunk<'_>,
    ) -> Step<()> {
        if self.ram.started {
            return Err(Malformed::BlockList.into());
        }
        let head = RamHead::read(section, &mut cursor, Rest::Records)?;
        self.ram.start(head.blocks);
        self.sections.push((head.section_id, Iterable::Ram));
        chunk.push(Item::RamStart { section_id: head.section_id, head: chunk.at..cursor.at });
        chunk.at = cursor.at;
        self.state = State::Records { end: false };
        Ok(())
    }

    fn full(&mut self, chunk: &mut Chunk<'_>) -> Step<()> {
        let mut cursor = chunk.cursor();
        let head = SectionHead::read(&mut cursor)?;
        if !head.name.ends_with(b"virtio-mem-device-early") {
            self.fall_back(FallbackReason::Device(lossy(head.name)), chunk);
            return Ok(());
        }
        chunk.forward(cursor.at, false);
        self.state = State::Opaque(Opaque::new(head.id, Body::VirtioMem));
        Ok(())
    }

    fn ram_footer(&mut self, end: bool, chunk: &mut Chunk<'_>) -> Step<()> {
        let ram = self.sections.iter().find(|(_, iterable)| *iterable == Iterable::Ram);
        let (id, _) = *ram.ok_or(Malformed::BlockList)?;
        chunk.at = read_footer(id, chunk.cursor())?;
        self.state = State::Between;
        if end {
            chunk.push(Item::RamEnd);
            self.state = State::Verbatim;
        }
        Ok(())
    }

    fn fall_back(&mut self, reason: FallbackReason, chunk: &mut Chunk<'_>) {
        chunk.push(Item::Fallback { reason, last: self.ram.last });
        self.state = State::Verbatim;
    }
}

/// Checks the footer at the cursor; returns where it ends.
fn read_footer(expected: u32, mut cursor: Cursor<'_>) -> Step<usize> {
    if cursor.u8()? != SECTION_FOOTER {
        return Err(Refusal::NoFooter.into());
    }
    let found = cursor.be32()?;
    if found != expected {
        return Err(Malformed::Footer { expected, found }.into());
    }
    Ok(cursor.at)
}

/// Forwards as many of `left` bytes as there are; returns how many are still left.
fn forward_some(left: u64, chunk: &mut Chunk<'_>, boundary: bool) -> Step<u64> {
    let here = (chunk.buf.len() - chunk.at) as u64;
    if here == 0 && left > 0 {
        return Err(Halt::More);
    }
    let some = left.min(here);
    let to = chunk.at + some as usize;
    chunk.forward(to, boundary && some == left);
    Ok(left - some)
}

fn lossy(name: &[u8]) -> Box<str> {
    String::from_utf8_lossy(name).into()
}

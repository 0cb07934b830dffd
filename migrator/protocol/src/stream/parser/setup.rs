//! Everything outside sections: header, configuration, commands.

use super::{State, StreamParser, lossy};
use crate::stream::blocks::read_name;
use crate::stream::error::{Malformed, Refusal};
use crate::stream::item::{Chunk, FallbackReason};
use crate::stream::wire::{
    COMMAND_ENABLE_COLO, COMMAND_OPEN_RETURN_PATH, COMMAND_PACKAGED, COMMAND_POSTCOPY_ADVISE,
    COMMAND_POSTCOPY_LISTEN, COMMAND_POSTCOPY_RESUME, COMMAND_RECV_BITMAP, Cursor, PAGE_SIZE,
    SECTION_CONFIGURATION, STREAM_MAGIC, STREAM_VERSION, SUBSECTION, Step,
};

/// Longest machine name.
const MAX_MACHINE_NAME: usize = 256;
/// Most capabilities in the configuration; QEMU 11 has about 25 in all.
const MAX_CAPABILITIES: usize = 8;
/// Bytes of the longest configuration subsection.
const UUID: usize = 16;

impl StreamParser {
    pub(super) fn header(&mut self, chunk: &mut Chunk<'_>) -> Step<()> {
        let mut cursor = chunk.cursor();
        let magic = cursor.be32()?;
        if magic != STREAM_MAGIC {
            return Err(Malformed::Magic(magic).into());
        }
        let version = cursor.be32()?;
        if version != STREAM_VERSION {
            return Err(Malformed::Version(version).into());
        }
        chunk.forward(cursor.at, false);
        self.state = State::Configuration;
        Ok(())
    }

    pub(super) fn configuration(&mut self, chunk: &mut Chunk<'_>) -> Step<()> {
        let mut cursor = chunk.cursor();
        if cursor.u8()? != SECTION_CONFIGURATION {
            return Err(Refusal::NoConfiguration.into());
        }
        let len = cursor.be32()? as usize;
        if len > MAX_MACHINE_NAME {
            return Err(Malformed::Length { what: "machine name", len: len as u64 }.into());
        }
        self.machine = Some(lossy(cursor.take(len)?));
        chunk.forward(cursor.at, false);
        self.state = State::Subsections;
        Ok(())
    }

    /// The configuration has no footer: it is over where no subsection follows.
    pub(super) fn subsection(&mut self, chunk: &mut Chunk<'_>) -> Step<()> {
        let mut cursor = chunk.cursor();
        if cursor.peek_u8()? != SUBSECTION {
            self.state = State::Between;
            return Ok(());
        }
        cursor.u8()?;
        let name = cursor.counted()?;
        let _version = cursor.be32()?;
        match name {
            b"configuration/target-page-bits" => {
                let bits = cursor.be32()?;
                if bits != PAGE_SIZE.trailing_zeros() {
                    return Err(Refusal::PageSize(bits).into());
                }
            }
            b"configuration/uuid" => {
                cursor.take(UUID)?;
            }
            b"configuration/capabilities" => {
                if let Some(unknown) = read_capabilities(&mut cursor)? {
                    self.fall_back(FallbackReason::Configuration(unknown), chunk);
                    return Ok(());
                }
            }
            _ => {
                self.fall_back(FallbackReason::Configuration(lossy(name)), chunk);
                return Ok(());
            }
        }
        chunk.forward(cursor.at, false);
        Ok(())
    }

    pub(super) fn command(&mut self, chunk: &mut Chunk<'_>) -> Step<()> {
        let mut cursor = chunk.cursor();
        let _section = cursor.u8()?;
        let command = cursor.be16()?;
        let len = cursor.be16()?;
        match command {
            COMMAND_OPEN_RETURN_PATH => self.has_return_path = true,
            // An empty one only announces dirty bitmaps.
            COMMAND_POSTCOPY_ADVISE => self.postcopy_advised |= len > 0,
            COMMAND_POSTCOPY_LISTEN..=COMMAND_PACKAGED => {
                self.is_in_postcopy = true;
                return Err(Refusal::Postcopy { command }.into());
            }
            COMMAND_ENABLE_COLO => return Err(Refusal::Colo.into()),
            COMMAND_POSTCOPY_RESUME | COMMAND_RECV_BITMAP => {
                return Err(Refusal::PostcopyRecovery.into());
            }
            _ => {}
        }
        chunk.forward(cursor.at, len == 0);
        self.state = State::Command { left: u64::from(len) };
        Ok(())
    }
}

/// Capabilities that change the form of the stream. Returns the first that is not known.
fn read_capabilities(cursor: &mut Cursor<'_>) -> Step<Option<Box<str>>> {
    let count = cursor.be32()? as usize;
    if count > MAX_CAPABILITIES {
        return Err(Refusal::TooMany { what: "capabilities", limit: MAX_CAPABILITIES }.into());
    }
    let mut unknown = None;
    for _ in 0..count {
        let name = read_name(cursor)?;
        match &*name {
            "x-ignore-shared" => return Err(Refusal::IgnoreShared.into()),
            "mapped-ram" => return Err(Refusal::MappedRam.into()),
            _ => unknown = unknown.or(Some(name)),
        }
    }
    Ok(unknown)
}

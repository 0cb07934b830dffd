//! The beginning of a round, in which the target says what it holds.

use rackferry_dedup_index::Digest;
use rackferry_migrator_protocol::frame::{FromTarget, Kind, Put, Reader};

use super::RoundError;
use crate::conn::Framed;
use crate::rack::PreparedMemory;

/// A frame has the prints of so many pages. Frames without any content are left out.
const FRAME_PAGES: u32 = 1 << 14;

/// The print of a page without content.
pub(super) const EMPTY: u32 = 0;

/// A part of a digest. If two contents have the same, a page is left to the migration. It is even,
/// so that a history has a bit of its own.
pub(super) fn print(digest: Option<Digest>) -> u32 {
    digest.map_or(EMPTY, |digest| (u128::from_be_bytes(digest.0) as u32 & !1).max(2))
}

/// Names the size of the memory, and returns the print of each page at the target.
pub(super) async fn ask((reader, writer): &mut Framed, pages: u32) -> Result<Vec<u32>, RoundError> {
    let mut payload = Vec::new();
    payload.put_u32(pages);
    writer.send(Kind::Prepare, &[&payload]).await?;
    let mut prints = vec![EMPTY; pages as usize];
    loop {
        match reader.next(&mut payload).await? {
            Kind::Prepare if payload.is_empty() => return Ok(prints),
            Kind::Prepare => {
                let mut fields = Reader::new(&payload);
                for print in prints.iter_mut().skip(fields.u32()? as usize) {
                    if fields.is_empty() {
                        break;
                    }
                    *print = fields.u32()?;
                }
                fields.finish()?;
            }
            kind => {
                return Err(match FromTarget::decode(kind, &payload)? {
                    FromTarget::Abort(why) => RoundError::Refused(why),
                    _ => RoundError::unexpected(),
                });
            }
        }
    }
}

/// The number of pages that the source names.
pub(super) async fn asked((reader, _): &mut Framed) -> Result<u32, RoundError> {
    let mut payload = Vec::new();
    match reader.next(&mut payload).await? {
        Kind::Prepare => Ok(Reader::new(&payload).u32()?),
        _ => Err(RoundError::unexpected()),
    }
}

pub(super) async fn answer(
    (_, writer): &mut Framed,
    memory: Option<&PreparedMemory>,
) -> Result<(), RoundError> {
    if let Some(memory) = memory {
        for first in (0..memory.pages()).step_by(FRAME_PAGES as usize) {
            if let Some(payload) = frame(memory, first) {
                writer.send(Kind::Prepare, &[&payload]).await?;
            }
        }
    }
    writer.send(Kind::Prepare, &[]).await?;
    Ok(())
}

fn frame(memory: &PreparedMemory, first: u32) -> Option<Vec<u8>> {
    let digests = memory.table.read();
    let pages = first..memory.pages().min(first.saturating_add(FRAME_PAGES));
    let last = pages.rev().find(|page| digests.get(*page).is_some())?;
    let mut payload = Vec::new();
    payload.put_u32(first);
    (first..=last).for_each(|page| payload.put_u32(print(digests.get(page))));
    Some(payload)
}

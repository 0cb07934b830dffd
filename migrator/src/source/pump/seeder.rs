//! Reads guest memory into pieces like those of QEMU's stream.

use std::sync::Arc;

use rackferry_dedup_index::{PAGE_SIZE, is_zero};
use rackferry_migrator_protocol::frame::SEED_BLOCK;
use rackferry_migrator_protocol::stream::Item;

use super::intake::Intake;
use super::{Claiming, Parsed};
use crate::limits::READ_BYTES;
use crate::memory::{GuestMemory, MemoryError};
use crate::source::flow::Flow;
use crate::stats::{Counters, CpuMoment, add, lap};

/// Makes the pieces that seed a target.
#[derive(Debug)]
pub struct Seeder(Intake);

impl Seeder {
    /// `flow` says when pieces may be taken in.
    pub fn new(flow: Arc<Flow>, claiming: Option<Claiming>, counters: Arc<Counters>) -> Self {
        let (reading, recording, pool) = Default::default();
        Self(Intake { flow, claiming, counters, reading, recording, pool })
    }

    /// The piece from page `next` on, its digests claimed. It leaves out zeros: the target has
    /// them.
    pub async fn piece(&self, memory: &GuestMemory, next: &mut u64) -> Result<Parsed, MemoryError> {
        let Self(intake) = self;
        intake.flow.may_take().await;
        let (start, first) = (CpuMoment::now(), *next);
        let count =
            (memory.bytes() / PAGE_SIZE as u64 - first).min((READ_BYTES / PAGE_SIZE) as u64);
        let mut buf = intake.pool.take(&[]);
        if !memory.is_hole(first..first + count) {
            buf.bytes.resize(count as usize * PAGE_SIZE, 0);
            memory.read_stored(first, &mut buf.bytes)?;
        }
        let places = (first as u32..).zip((0..buf.bytes.len()).step_by(PAGE_SIZE));
        let filled = places.filter(|(_, at)| !is_zero(buf.page(*at)));
        let items: Vec<_> =
            filled.map(|(page, at)| Item::Page { block: SEED_BLOCK, page, at }).collect();
        lap(&intake.counters.read_ns, start);
        add(&intake.counters.seeded_bytes, items.len() * PAGE_SIZE);
        *next += count;
        let mut parsed = intake.hash(Arc::new(buf), items);
        intake.claim(&mut parsed).await;
        Ok(parsed)
    }
}

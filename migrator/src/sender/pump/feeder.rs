//! Makes pieces like those of QEMU's stream, of pages that are read from guest memory.

use std::sync::Arc;

use rackferry_dedup_index::Digest;
use rackferry_migrator_protocol::stream::Item;

use super::intake::Intake;
use super::{Claiming, Parsed};
use crate::sender::flow::Flow;
use crate::stats::{Counters, CpuMoment, lap};

#[derive(Debug)]
pub struct Feeder(Intake);

impl Feeder {
    pub fn new(flow: Arc<Flow>, claiming: Option<Claiming>, counters: Arc<Counters>) -> Self {
        let (reading, recording, pool) = Default::default();
        Self(Intake { flow, claiming, counters, reading, recording, pool })
    }

    /// Waits for room on the link, has `fill` put pages into an empty buffer, and claims them.
    pub async fn piece<E>(
        &self,
        fill: impl FnOnce(&mut Vec<u8>) -> Result<Vec<Item>, E>,
    ) -> Result<Parsed, E> {
        let mut parsed = self.unclaimed(fill).await?;
        self.claim(&mut parsed).await;
        Ok(parsed)
    }

    /// Like [`Self::piece`], for pages whose digests are known. It exchanges `contents` for an empty
    /// buffer.
    pub async fn hashed(
        &self,
        contents: &mut Vec<u8>,
        items: Vec<Item>,
        digests: Vec<Digest>,
        public: Vec<bool>,
    ) -> Parsed {
        let Self(intake) = self;
        intake.flow.may_take().await;
        let mut buf = intake.pool.take(&[]);
        std::mem::swap(&mut buf.bytes, contents);
        let mut parsed = Parsed { digests, public, ..intake.take(Arc::new(buf), items) };
        self.claim(&mut parsed).await;
        parsed
    }

    pub async fn claim(&self, parsed: &mut Parsed) {
        self.0.claim(parsed).await;
    }

    pub async fn unclaimed<E>(
        &self,
        fill: impl FnOnce(&mut Vec<u8>) -> Result<Vec<Item>, E>,
    ) -> Result<Parsed, E> {
        let Self(intake) = self;
        intake.flow.may_take().await;
        let start = CpuMoment::now();
        let mut buf = intake.pool.take(&[]);
        let items = fill(&mut buf.bytes)?;
        lap(&intake.counters.read_ns, start);
        Ok(intake.hash(Arc::new(buf), items))
    }
}

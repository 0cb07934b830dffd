//! Contents of references that the target cannot resolve, or that a paused VM must not wait for.

use rackferry_dedup_index::{Digest, PAGE_SIZE};
use rackferry_migrator_protocol::frame::{Holder, Kind, Lost, MAX_BATCH_PAGES, encode_supply};
use tokio::io::AsyncWrite;

use super::{Emitter, Rung};
use crate::compress::{compress, is_worth_it};
use crate::conn::ConnError;
use crate::sender::flow::{Kept, KeptPage};
use crate::stats::add;

impl<W: AsyncWrite + Unpin> Emitter<W> {
    /// Sends contents of references again. `stale`: their claims are to be forgotten.
    pub(super) async fn supply_all(&mut self, lost: &[Lost], stale: bool) -> Result<(), ConnError> {
        for some in lost.chunks(MAX_BATCH_PAGES) {
            self.supply(some, stale).await?;
        }
        Ok(())
    }

    /// Sends contents of references that are kept still. `stale`: their claims are to be forgotten.
    async fn supply(&mut self, lost: &[Lost], stale: bool) -> Result<(), ConnError> {
        let mut kept: Vec<(Lost, Kept, KeptPage)> = lost
            .iter()
            .filter_map(|l| {
                let kept = self.flow.kept(l.seq)?;
                let page = *kept.pages.get(l.index as usize)?;
                Some((*l, kept, page))
            })
            .collect();
        if let (true, Some(claiming)) = (stale && !kept.is_empty(), &self.claiming) {
            let similar = kept.iter().filter(|(_, _, page)| page.change.is_some());
            let own =
                similar.clone().filter(|(_, _, page)| page.holder == claiming.claimant).count();
            self.versions.iter().for_each(|versions| versions.lock().missed(own));
            claiming.rack.bases.lost(similar.map(|(_, _, page)| page.holder));
            let stale: Vec<(Digest, Holder)> =
                kept.iter().map(|(_, _, p)| (p.digest, p.holder)).collect();
            claiming.rack.forget(claiming.scope, claiming.crossing, &stale);
            claiming.rack.missed_ahead(claiming.claimant.host, &stale);
        }
        // Without pipelines, a target asks at once for what this session has sent and it lacks.
        if let Some(claiming) = &self.claiming
            && !stale
            && self.interval == 0
            && self.versions.is_some()
        {
            kept.retain(|(_, _, page)| page.holder != claiming.claimant);
        }
        // A batch stays open while a supply is on its way, and so falls due near the pause.
        kept.retain(|(lost, kept, _)| kept.supplied.lock().insert(lost.index));
        if kept.is_empty() {
            return Ok(());
        }
        let pages: Vec<[u8; PAGE_SIZE]> = kept.iter().map(|(_, k, p)| k.content(p)).collect();
        let mut packed = Vec::new();
        let mut is_packed = false;
        if self.compression.is_on() && self.compression.known.is_tried() {
            compress(pages.iter(), Rung::Zstd1, &mut packed)?;
            is_packed = is_worth_it(packed.len(), pages.len());
            self.compression.known.note(is_packed);
        }
        let lost: Vec<Lost> = kept.iter().map(|(l, ..)| *l).collect();
        let mut meta = Vec::new();
        let raw_len = lost.len() * PAGE_SIZE;
        let data = if is_packed { &packed } else { pages.as_flattened() };
        encode_supply(&lost, is_packed, data.len(), &mut meta);
        self.writer.send(Kind::Supply, &[&meta, data]).await?;
        add(&self.counters.supplied_bytes, raw_len);
        add(&self.counters.compression_bytes, raw_len.saturating_sub(data.len()));
        Ok(())
    }
}

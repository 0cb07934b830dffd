//! Samples the progress of running evacuations for their countdowns.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use rackferry_fleet::{EvacuationId, LinkName, LinkView, Published};
use rackferry_forecast::{Countdown, Transfer};

use super::Forecaster;
use crate::{driver::Handle, gate::Away};

const EVERY: Duration = Duration::from_millis(500);
/// Timetables of thousands of VMs take long: each evacuation gets at most one part in so many of a
/// core.
const REST: u32 = 10;

/// Each with the time of its next sample.
type Countdowns = BTreeMap<EvacuationId, (Countdown, Instant)>;

/// Keeps the time left up to date for as long as the program runs. Cancel safe.
pub async fn count_down(forecaster: Forecaster, handle: Handle) {
    let began = Instant::now();
    let mut countdowns = Countdowns::new();
    loop {
        tokio::time::sleep(EVERY).await;
        if countdowns.is_empty() && forecaster.kept.lock().left.is_empty() {
            continue;
        }
        let Ok((published, links)) = snapshot(&handle).await else {
            forecaster.kept.lock().left.clear();
            continue;
        };
        tokio::task::block_in_place(|| {
            forecaster.estimate(&mut countdowns, &published, &links, began);
        });
    }
}

async fn snapshot(handle: &Handle) -> Result<(Arc<Published>, Vec<LinkView>), Away> {
    let links = handle.ask(|fleet, _| fleet.links()).await?;
    Ok((handle.published().await?, links))
}

impl Forecaster {
    fn estimate(
        &self,
        countdowns: &mut Countdowns,
        published: &Published,
        links: &[LinkView],
        began: Instant,
    ) {
        let now = Instant::now();
        let begun: Vec<_> = self.kept.lock().left.keys().copied().collect();
        for (id, forecast) in begun.into_iter().filter_map(|id| Some((id, self.forecast(id)?))) {
            countdowns.entry(id).or_insert_with(|| (Countdown::new(forecast), now));
        }
        let links: BTreeMap<_, _> = links.iter().map(|one| (&one.name, one)).collect();
        countdowns.retain(|&id, (countdown, due)| {
            if now < *due {
                return true;
            }
            let start = Instant::now();
            // The evacuation may have begun after the snapshot.
            let Some(view) = published.evacuation(id) else { return false };
            countdown.set_rates(|name: &LinkName| {
                let LinkView { link, limit, .. } = links.get(name)?;
                let rate = link.as_ref()?.rate;
                let limits =
                    limit.iter().chain(view.record.evacuation_options.link_limits.get(name));
                Some(limits.map(|limit| limit.of(rate)).fold(rate, u64::min))
            });
            let vms = view.migrations.iter().map(|one| (&one.record.vm, Transfer::from(one)));
            let runs = view.record.ended.is_none();
            match countdown.observe((now - began).as_secs_f64(), &vms.collect()).filter(|_| runs) {
                Some(left) => self.kept.lock().left.insert(id, (now, Arc::new(left))),
                None => self.kept.lock().left.remove(&id),
            };
            *due = start + start.elapsed() * REST;
            runs
        });
    }
}

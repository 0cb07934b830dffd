//! A domain that leaves, as its session drives it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{BoxFuture, FutureExt, OptionFuture};
use futures::stream::{self, BoxStream, StreamExt};
use rackferry_dedup_index::PAGE_SIZE;
use rackferry_libvirt::wire::{Lifecycle, Parameter, call};
use rackferry_migrator::qmp::RunState;
use rackferry_migrator::vm::{
    LeavingVm, Left, Pages, Perform, Performing, Sent, Stop, Stopped, VmFailure,
};
use tokio::time::{sleep, timeout};

use super::super::guards::definition::Bar;
use super::super::limits;
use super::super::stopped::is_alive;
use super::{ANSWER_LIMIT, Leaving, Stage, figure};
use crate::libvirt::bar;
use crate::metrics::Fallback;
use crate::vm::state_dir::note;

/// libvirt connects within this when it has no disks to copy first.
const CONNECT_LIMIT: Duration = Duration::from_secs(30);
/// libvirt reports within this why QEMU has closed its stream.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// The session learns within this from the process itself that QEMU has ended.
const END_SEEN_WITHIN: Duration = Duration::from_secs(5);

impl Leaving {
    /// Sets the bar and prepares the latch, unless that is done.
    fn prepare_guards(&self) -> impl Future<Output = ()> + use<> {
        let domain = self.domain.clone();
        let stage = self.stage.subscribe();
        let latch = self.latch.clone();
        let bar = self.is_defined_at_target.then(|| self.bar.clone());
        async move {
            let barred = OptionFuture::from(bar.as_ref().map(Bar::try_set));
            if let (Err(error), _) = tokio::join!(latch.prepare(), barred)
                && *stage.borrow() == Stage::Sending
                && is_alive(&domain)
            {
                Fallback::LateLatch.report(&domain.name, error);
            }
        }
    }
}

#[async_trait]
impl LeavingVm for Leaving {
    async fn perform(&self, how: Perform) -> Result<Performing, VmFailure> {
        let stream = self.held.lock().stream.take();
        let (main, channels) = match stream {
            Some(stream) => stream,
            None => {
                let connected = timeout(CONNECT_LIMIT, self.connect(how.channels)).await;
                let late = |_| Err("libvirt has not begun to send the domain".to_owned());
                connected.unwrap_or_else(late).map_err(VmFailure::Hypervisor)?
            }
        };
        let memory_bytes = self.memory_bytes;
        let awaits_ack = self.awaits_ack;
        // libvirt decides whether it runs afterwards, by its state at the beginning.
        Ok(Performing { main, channels, memory_bytes, awaits_ack, is_stopped: true })
    }

    fn stops(&self) -> BoxStream<'static, Stop> {
        let about = Arc::new((self.link.clone(), self.domain.clone(), self.definition.clone()));
        // The definition may have been edited while its disks were copied.
        let events = stream::iter([None]).chain(self.link.events(&self.domain));
        let stops = events.filter_map(move |what| {
            let about = about.clone();
            async move {
                let (link, domain, sent) = &*about;
                match (what, sent) {
                    (Some(Lifecycle::Suspended), _) => Some(Stop::Seen),
                    (Some(Lifecycle::Defined) | None, Some(sent)) => {
                        let now = match link.call(call::definition(domain)).await {
                            // The domain has left.
                            Err(error) if error.is_no_domain() => return None,
                            Err(error) => {
                                Fallback::DefinitionNotCompared.report(&domain.name, error);
                                return None;
                            }
                            Ok(now) => now,
                        };
                        let why = "its definition was changed during the migration".to_owned();
                        let is_changed = bar::set(&now, false) != bar::set(sent, false);
                        is_changed.then_some(Stop::ByOthers(Stopped { why, stays: false }))
                    }
                    _ => None,
                }
            }
        });
        let suspended = stream::once(self.suspension.clone().seen()).map(|()| Stop::Suspended);
        stream::select(stops, suspended).boxed()
    }

    fn was_stopped(&self, state: &RunState) {
        self.suspension.hear(state);
    }

    async fn sent(&self) -> Option<Sent> {
        Some(match self.stage() {
            Stage::Prepared => Sent::Unknown,
            Stage::Sent => Sent::All,
            Stage::Failing(why) | Stage::Failed { why, .. } => Sent::Failed(why),
            Stage::Sending => {
                let asked = self.link.call(call::job_statistics(&self.domain));
                let (_, figures) = timeout(ANSWER_LIMIT, asked).await.ok()?.ok()?;
                pages(&figures).map_or(Sent::Unknown, Sent::Pages)
            }
        })
    }

    async fn why_closed(&self) -> Option<String> {
        Some(timeout(LAST_WORDS, self.failure()).await.ok()?.0)
    }

    /// A quiet guest is stopped as soon as QEMU may, and libvirt can take seconds for the bar: it
    /// defines no domain while a call waits for another one whose QEMU is ending.
    fn before_stop(&self) -> Option<BoxFuture<'static, ()>> {
        // A rollback waits for the bar, so that must outlast the session.
        Some(tokio::spawn(self.prepare_guards()).map(drop).boxed())
    }

    /// In milliseconds: QEMU makes bytes of them by the rate that it has measured.
    async fn allow_stop(&self, left: Left) -> Result<(), VmFailure> {
        // Not waited for: libvirt answers late while QEMU stops the domain, and QEMU may wait
        // for the session.
        let link = self.link.clone();
        let domain = self.domain.clone();
        let limit = self.pause_limit(left.ms);
        let stage = self.stage.subscribe();
        let guards = self.prepare_guards();
        tokio::spawn(async move {
            // A busy guest runs until it has the limit, also if its QEMU cannot be held.
            guards.await;
            if let Err(error) = link.call(limit).await
                && *stage.borrow() == Stage::Sending
            {
                Fallback::DowntimeLimit.report(&domain.name, error);
            }
        });
        Ok(())
    }

    fn can_slow_down(&self) -> bool {
        self.converges
    }

    async fn slow_down(&self) {
        if self.converges
            && !self.is_throttled.swap(true, Ordering::SeqCst)
            && let Err(error) = limits::throttle(&self.monitor, &self.dir).await
        {
            Fallback::Throttle.report(&self.domain.name, format!("{error:#}"));
        }
    }

    async fn will_complete(&self) -> Result<(), VmFailure> {
        // With that note, the next agent would take the pause for another migration's.
        let cleared = note::clear_stream_incomplete(&self.dir).await;
        cleared.map_err(|error| VmFailure::Storage(error.to_string()))
    }

    async fn moved_out(&self) -> Result<(), VmFailure> {
        let (why, has_ended) = tokio::select! {
            _ = self.until(|stage| *stage == Stage::Sent) => return Ok(()),
            failure = self.failure() => failure,
        };
        if has_ended {
            sleep(END_SEEN_WITHIN).await;
        }
        Err(VmFailure::Hypervisor(why))
    }

    /// Whether others have paused the domain is known here, not in the session.
    async fn stays(&self, _: &AtomicBool) -> Result<(), VmFailure> {
        if self.go_back().await.map_err(VmFailure::Hypervisor)? {
            sleep(END_SEEN_WITHIN).await;
        }
        Ok(())
    }

    async fn downtime_ms(&self) -> Option<u64> {
        None
    }
}

/// The progress in libvirt's figures of a job; none before QEMU sends memory.
fn pages(figures: &[Parameter]) -> Option<Pages> {
    let figure = |name| figure(figures, name).unwrap_or(0);
    let pages = Pages {
        total_bytes: figure("memory_total"),
        sent_bytes: (figure("memory_normal") + figure("memory_constant")) * PAGE_SIZE as u64,
        left_bytes: figure("memory_remaining"),
        pass: figure("memory_iteration").max(1) as u32,
        dirty_rate: figure("memory_dirty_rate") * PAGE_SIZE as u64,
    };
    (pages.total_bytes > 0).then_some(pages)
}

#[cfg(test)]
mod tests {
    use rackferry_libvirt::wire::Value;

    use super::*;

    #[test]
    fn progress_is_read_from_the_figures_of_libvirt() {
        let figures = [("memory_total", 96 << 20), ("memory_iteration", 3), ("memory_normal", 2)];
        let figures = figures.map(|(name, value)| (name.to_owned(), Value::Ulong(value)));
        let expected =
            Pages { total_bytes: 96 << 20, sent_bytes: 8192, pass: 3, ..Pages::default() };
        assert_eq!(pages(&figures), Some(expected));
        assert_eq!(pages(&figures[1..]), None);
    }
}

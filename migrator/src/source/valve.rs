//! Lets QEMU stop the VM when [`Stop`](rackferry_migrator_protocol::session::stop::Stop) decides
//! so.

use std::time::{Duration, Instant};

use futures::future::OptionFuture;
use rackferry_migrator_protocol::session::open::{Hurry, SETTLE_LIMIT};
use rackferry_migrator_protocol::session::source::{Event, Phase};
use rackferry_migrator_protocol::session::stop::{REST_LEAST, Share, Sight, Verdict};
use rackferry_model::Disruption;
use tracing::{info, trace};

use super::{Input, Notice, Progress, Session};
use crate::vm::Left;

/// SWITCHOVER_ACK: QEMU may stop the VM.
const SWITCHOVER_ACK: [u8; 4] = [0, 7, 0, 0];
/// Devices at the target load their first data within this after the first pass; else the VM is
/// stopped without that.
const DEVICES_LIMIT: Duration = Duration::from_secs(30);
/// From this pass on, a rest that does not fit into the limit shows a guest that races the copy.
/// Before it, the rest is what was written during the long first pass.
const RACING_FROM: u32 = 3;

impl Session {
    /// Whether the VM waits for this session, or is about to. Else both agents yield to guests.
    pub(super) fn is_urgent(&self) -> bool {
        let stops_soon = self.valve_open && matches!(self.share, Share::Least | Share::Little);
        self.patience.as_ref().map_or(stops_soon || self.is_racing, |it| !it.is_suspended())
    }

    /// Takes the sampler's look at QEMU; the event that follows from it, if there is one.
    pub(super) fn looked(&mut self, mut progress: Progress) -> Option<Event> {
        let awaits_devices = progress.first_pass_done && self.awaits_devices();
        // Passes while the session itself holds QEMU say nothing about the guest.
        let is_held = *self.machine.phase() == Phase::Switching
            && !self.valve_open
            && self.stopped_at.is_none();
        let awaits_others = awaits_devices || is_held || self.postcopy.holds();
        let sight = Sight {
            at: self.began.elapsed(),
            round: progress.round,
            first_pass_done: progress.first_pass_done && !awaits_others,
            stopped: self.stopped_at.is_some(),
            stop_ms: progress.predicted_stop_ms,
            last_pass_rate: progress.last_pass_rate,
            measured_rate: progress.measured_rate,
            queue_ms: progress.queue_ms,
            sent_bytes: progress.totals.repeated_contents,
            left_bytes: progress.remaining_bytes,
        };
        trace!(id = %self.spec.migration_id, share = ?self.share, allowed = ?self.allowed, ?progress, "look");
        let Verdict { event, raised } = self.stop.look(&sight, self.machine.phase());
        self.is_racing |= sight.round >= RACING_FROM && sight.stop_ms > self.stop.limit_ms();
        let may_turn = self.postcopy.is_possible() && sight.first_pass_done && !sight.stopped;
        if may_turn && self.needs_postcopy() {
            self.begin_postcopy();
            return None;
        }
        if raised {
            self.limit_raised();
        } else if !sight.stopped && *self.machine.phase() == Phase::Switching {
            self.follow_rate();
        }
        progress.switching = self.machine.is_switching();
        progress.limit_ms = self.stop.limit_ms();
        let _ = self.notices.try_send(Notice::Progress(Box::new(progress)));
        event
    }

    /// The target's QEMU has not loaded the first data of the VM's devices, which would make the
    /// pause longer. Asked from the end of the first pass on.
    fn awaits_devices(&mut self) -> bool {
        let awaits = self.spec.has_devices && self.awaits_ack && !self.is_acked;
        awaits && self.devices_awaited.get_or_insert_with(Instant::now).elapsed() < DEVICES_LIMIT
    }

    /// Gives QEMU what the target's has said. When the VM may stop, the session says.
    pub(super) async fn pass_back(&mut self, bytes: &[u8]) {
        if bytes == SWITCHOVER_ACK {
            self.is_acked = true;
        } else {
            self.write_return_path(bytes).await;
        }
    }

    /// The VM is to be stopped soon, however long. It still waits for its slot.
    pub(super) fn force_switchover(&mut self) {
        if !self.postcopy.takes_force(&mut self.stop) && self.stop.force_switchover() {
            self.limit_raised();
        }
    }

    pub(super) fn limit_raised(&mut self) {
        let limit_ms = self.stop.limit_ms();
        let forecast_ms = self.stop.forecast_ms();
        info!(id = %self.spec.migration_id, limit_ms, forecast_ms, "longer stop");
        self.let_qemu_know();
        if self.spec.options.disruption != Disruption::None {
            let vm = self.parts.vm.clone();
            self.tasks.spawn(async move { vm.slow_down().await });
        }
    }

    /// Gives QEMU the limit as it is now, unless it is still held. After the stop it changes
    /// nothing.
    pub(super) fn let_qemu_know(&mut self) {
        if self.valve_open {
            let vm = self.parts.vm.clone();
            let left = self.last_left();
            self.allowed = [left.bytes, left.ms];
            self.tasks.spawn(async move {
                let _ = vm.allow_stop(left).await;
            });
        }
    }

    /// A busy VM runs on for many passes, in which deltas and other VMs change its rate.
    fn follow_rate(&mut self) {
        let Left { bytes, ms } = self.last_left();
        let is_busy = matches!(self.share, Share::Quarter | Share::Half);
        let differs = |(new, old): (u64, u64)| new.abs_diff(old) > old / 8;
        if self.share == Share::Quarter && self.stop.gains_nothing() {
            self.larger_share();
        } else if is_busy && [bytes, ms].into_iter().zip(self.allowed).any(differs) {
            self.let_qemu_know();
        }
    }

    /// What QEMU may have left when it stops the VM now, by the session's own forecast where QEMU
    /// takes that.
    fn last_left(&self) -> Left {
        if self.postcopy.holds() {
            return Left { bytes: REST_LEAST, ms: 1 };
        }
        let bytes = self.stop.rest_bytes(self.share, self.memory_bytes);
        Left { bytes, ms: self.stop.qemu_ms(self.share) }
    }

    /// Lets QEMU stop the VM, once that is ready and no reference has been open for long: what is, is
    /// supplied at once, and its arrival waited for, but not for ever.
    pub(super) async fn prepare_stop(&mut self) {
        self.senders.main.priority.prepare();
        let flows: Vec<_> = self.senders.all().map(|sender| sender.flow.clone()).collect();
        flows.iter().for_each(|flow| flow.hurry(Hurry::StopsSoon));
        let can_hold = self.awaits_ack && self.stopped_at.is_none();
        let steps = can_hold.then(|| self.parts.vm.before_stop()).flatten();
        if steps.is_none() && flows.iter().all(|flow| flow.is_settled()) {
            return self.open_valve().await;
        }
        self.senders.supply_due().await;
        self.spawn(async move {
            OptionFuture::from(steps).await;
            let settled = async {
                for flow in flows {
                    flow.settled().await;
                }
            };
            let _ = tokio::time::timeout(SETTLE_LIMIT, settled).await;
            Input::Settled
        });
    }

    /// The VM is ready, and what was open at the slot has been resolved, or waited for long enough.
    pub(super) async fn settled(&mut self) {
        if !matches!(self.machine.phase(), Phase::Switching) || self.stopped_at.is_some() {
            return;
        }
        self.open_valve().await;
    }

    pub(super) async fn open_valve(&mut self) {
        self.valve_open = true;
        // Before the stop: QEMU needs a CPU to report that.
        self.parts.precedence.begin();
        if self.awaits_ack {
            // Before the limit: a QEMU that waits for it would look for dirty pages within the
            // limit, again and again.
            self.write_return_path(&SWITCHOVER_ACK).await;
        }
        self.expect_stop();
        // Not awaited: a QEMU that stops its VM at once answers only after the last pass.
        let vm = self.parts.vm.clone();
        let left = self.last_left();
        let inputs = self.inputs.clone();
        self.tasks.spawn(async move {
            if let Err(error) = vm.allow_stop(left).await {
                let _ = inputs.send(Input::NotAllowed(error.to_string())).await;
            }
        });
    }

    /// The VM runs on, though it may be stopped: it may have more left by now.
    pub(super) fn larger_share(&mut self) {
        if let (Some((_, share)), None) = (self.share.next(), self.stopped_at) {
            self.share = share;
            if share == Share::Quarter {
                // Its guest is busy, and may run on for long.
                self.parts.precedence.end();
            }
            self.expect_stop();
            self.let_qemu_know();
        }
    }

    fn expect_stop(&mut self) {
        if let Some((pause, _)) = self.share.next() {
            self.later(pause, Input::LargerShare);
        }
    }
}

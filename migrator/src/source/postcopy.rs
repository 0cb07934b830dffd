//! A session's turn to post-copy. The usual rules then choose the stop, by the rate of skimming in
//! place of the link's.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use rackferry_migrator_protocol::session::convergence::UNBOUNDED_MS;
use rackferry_migrator_protocol::session::stop::{Share, Stop};
use rackferry_model::{Compress, Dedup, Disruption};
use tracing::{debug, info};

use super::{Notice, Progress, Session};
use crate::postcopy::{Control, Loan, Skimmer};

/// The stop waits for a whole skimmed pass that the target's discards have not held up, or for so
/// long a time.
const SETTLE_LIMIT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Postcopy {
    control: Arc<Control>,
    stage: Stage,
    /// When so many bytes had been skimmed.
    sample: (Duration, u64),
    /// Bytes per second.
    rate: u64,
}

#[derive(Default)]
enum Stage {
    #[default]
    Impossible,
    Possible,
    /// With the rules of pre-copy, for a refusal.
    Asked(Box<Stop>),
    /// Since this pass.
    Settling(u32, Instant),
    Skimming,
}

impl Postcopy {
    pub fn is_possible(&self) -> bool {
        matches!(self.stage, Stage::Possible)
    }

    /// The VM should not be stopped yet.
    pub fn holds(&self) -> bool {
        matches!(self.stage, Stage::Asked(_) | Stage::Settling(..))
    }

    /// Takes a forced switchover, unless skimming has begun or never will.
    pub fn takes_force(&mut self, stop: &mut Stop) -> bool {
        match &mut self.stage {
            Stage::Possible => stop.force_switchover(),
            Stage::Asked(precopy) => precopy.force_switchover(),
            _ => return false,
        };
        true
    }
}

impl Session {
    /// None if this migration cannot turn to post-copy.
    pub(super) fn skimmer(&mut self) -> Option<Skimmer> {
        let spec = &self.spec;
        let is_plain = self.senders.pipelines.is_empty() && !spec.options.verify;
        let lender = self.parts.lender.clone().filter(|_| is_plain)?;
        let loan = Loan {
            session: spec.session,
            target_name: spec.target_name.clone(),
            target_addr: spec.target_addr.clone(),
            dscp: spec.dscp.stopped,
            domain: spec.domain.filter(|_| spec.options.dedup == Dedup::Rack).map(|it| it.0),
            compresses: spec.options.compress != Compress::Off,
            blocks: Vec::new(),
        };
        self.postcopy.stage = Stage::Possible;
        self.stop.expect_post_copy(true);
        let (control, limit_ms) =
            (self.postcopy.control.clone(), self.spec.options.max_downtime_ms);
        Some(Skimmer::new(lender, loan, control, &self.senders.main, limit_ms))
    }

    /// Whether post-copy should begin after the latest look. A guest that may be slowed down takes
    /// the steps of its disruption first, because no forecast knows how much that helps.
    pub(super) fn needs_postcopy(&mut self) -> bool {
        let may_slow =
            self.spec.options.disruption != Disruption::None && self.parts.vm.can_slow_down();
        self.stop.turns_to_post_copy() || (self.stop.is_ruled_out() && !may_slow)
    }

    pub(super) fn begin_postcopy(&mut self) {
        debug!(id = %self.spec.migration_id, "turning to post-copy");
        let options = self.spec.options;
        let must_move = self.stop.limit_ms() == UNBOUNDED_MS;
        let disruption = if must_move { Disruption::Allow } else { options.disruption };
        let stop = Stop::new(disruption, options.max_downtime_ms);
        self.postcopy.stage = Stage::Asked(Box::new(std::mem::replace(&mut self.stop, stop)));
        self.postcopy.control.is_wanted.store(true, Relaxed);
        self.let_qemu_know();
    }

    /// Follows the skimmer, and puts its rate into the forecast.
    pub(super) async fn follow_skimmer(&mut self, progress: &mut Progress) {
        let control = self.postcopy.control.clone();
        let now = (self.began.elapsed(), control.bytes.load(Relaxed));
        let before = std::mem::replace(&mut self.postcopy.sample, now);
        let rate = (now.1 - before.1) as f64 / (now.0 - before.0).as_secs_f64().max(0.01);
        self.postcopy.rate = self.postcopy.rate.midpoint(rate as u64).max(1);
        if matches!(self.postcopy.stage, Stage::Settling(..) | Stage::Skimming)
            && control.has_waited.swap(false, Relaxed)
        {
            let was_held = self.postcopy.holds();
            self.postcopy.stage = Stage::Settling(progress.round, Instant::now());
            if !was_held {
                self.let_qemu_know();
            }
        }
        self.postcopy.stage = match (std::mem::take(&mut self.postcopy.stage), control.begun.get())
        {
            (Stage::Asked(_), Some(Ok(()))) => {
                info!(id = %self.spec.migration_id, "post-copy begins");
                let _ = self.notices.send(Notice::Postcopy).await;
                Stage::Settling(progress.round, Instant::now())
            }
            (Stage::Asked(precopy), Some(Err(why))) => {
                let _ = self.notices.send(Notice::NoPostcopy(why.clone())).await;
                self.stop = *precopy;
                self.stop.expect_post_copy(false);
                self.limit_raised();
                Stage::Impossible
            }
            (Stage::Settling(round, since), _)
                if progress.round > round + 1 || since.elapsed() > SETTLE_LIMIT =>
            {
                if self.valve_open {
                    self.share = Share::default();
                    self.larger_share();
                }
                Stage::Skimming
            }
            (stage, _) => stage,
        };
        if matches!(self.postcopy.stage, Stage::Skimming) {
            let ms = progress.remaining_bytes * 1000 / self.postcopy.rate;
            progress.predicted_stop_ms = u32::try_from(ms).unwrap_or(u32::MAX);
            progress.last_pass_rate = self.postcopy.rate;
        }
    }
}

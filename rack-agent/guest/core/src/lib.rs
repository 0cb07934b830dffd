//! The rules of a guest whose group is suspended: orders in, calls of its application out.
//!
//! Invariant: whatever orders arrive, and however many are lost, the application is called in this
//! order, one call at a time: (`prepare` | `suspend`+ (`cancel` | (`close`+ `reopen`)+ `resume`))*.
//! It works again at most one lease after the last order, plus the time of its own calls.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use rackferry_model::control::{GuestOrder, GuestReport, Step, StepState};
use serde::{Deserialize, Serialize};

/// How far the application is. A call that fails counts as made: it may have done a part.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Posture {
    /// The application sends and receives.
    #[default]
    Working,
    /// The application has its old connections, and sends nothing new.
    Suspended,
    /// The application has no device open.
    Closed,
    /// The application has a new address, and waits for those of the others.
    Reopened,
}

impl Posture {
    /// How far an application is that was called for this step last.
    pub const fn after(step: Step) -> Self {
        match step {
            Step::Prepare | Step::Resume | Step::Cancel => Self::Working,
            Step::Suspend => Self::Suspended,
            Step::Close => Self::Closed,
            Step::Reopen => Self::Reopened,
        }
    }
}

/// What has become of the newest order. A daemon that starts again must give the same answer: to
/// carry the order out again would change an address that the others may have got, or report
/// success after a failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    order: Option<GuestOrder>,
    state: StepState,
    alone: bool,
}

/// A guest. Times are those of one monotonic clock, since any moment.
#[derive(Debug)]
pub struct Member {
    lease: Duration,
    posture: Posture,
    /// What the next daemon begins with.
    lasting: Posture,
    /// The newest order; none yet, or none since the daemon started.
    order: Option<GuestOrder>,
    state: StepState,
    /// When that order was last heard.
    heard: Duration,
    /// The call that is under way, and whether it is made for that order.
    calling: Option<(Step, bool)>,
    /// The guest ends the suspension by itself.
    alone: bool,
}

impl Member {
    /// A guest whose application is that far: a daemon that starts again knows it, and the outcome,
    /// from the one before. Its lease begins now.
    pub fn new(lease: Duration, posture: Posture, before: Option<Outcome>, now: Duration) -> Self {
        let (order, state, alone) = match before {
            Some(Outcome { order, state, alone }) => (order, state, alone),
            None => (None, StepState::Done { address: String::new() }, false),
        };
        Self { lease, posture, lasting: posture, order, state, heard: now, calling: None, alone }
    }

    /// What the next daemon must know; nothing while an order is being carried out.
    pub fn outcome(&self) -> Option<Outcome> {
        // Tables are large, and no call needs this one any more.
        let order = self.order.clone().map(|order| GuestOrder { table: Arc::default(), ..order });
        let state = self.state.clone();
        let alone = self.alone;
        (state != StepState::Busy).then_some(Outcome { order, state, alone })
    }

    /// How far the application is, or will be after the call that is under way.
    pub const fn posture(&self) -> Posture {
        self.posture
    }

    /// How far the next daemon takes the application to be. If this one dies in a call, the next
    /// must not stop short of working: steps away from it count from their beginning, steps towards
    /// it from their end.
    pub const fn lasting_posture(&self) -> Posture {
        self.lasting
    }

    /// The answer to any order.
    pub fn report(&self) -> GuestReport {
        let (suspension, step) = self.place();
        GuestReport { suspension, step, state: self.state.clone() }
    }

    fn place(&self) -> (u64, Step) {
        self.order.as_ref().map_or((0, Step::Prepare), |order| (order.suspension, order.step))
    }

    /// Takes an order. One that is older than the newest changes nothing, unless it begins a
    /// suspension of a guest that works.
    pub fn ordered(&mut self, order: GuestOrder, now: Duration) {
        let new = (order.suspension, order.step);
        let old = self.place();
        // Another coordinator may count from elsewhere, and a guest that works has nothing to lose.
        let begins = new.0 < old.0 && new.1 == Step::Prepare && self.posture == Posture::Working;
        if order.suspension == 0 || (new < old && !begins) {
            return;
        }
        // Peers cannot know what it has done by itself, so each step fails: only another suspension
        // helps. A daemon that has restarted during a call does not know which suspension it has
        // ended: any that is past its beginning.
        let is_ended = new.0 == old.0 || (self.order.is_none() && new.1 > Step::Suspend);
        if self.alone && is_ended {
            self.order = Some(order);
            return;
        }
        // A question keeps nobody suspended.
        if order.step != Step::Prepare {
            self.heard = now;
        }
        if new != old {
            self.calling = self.calling.map(|(step, _)| (step, false));
            (self.order, self.state, self.alone) = (Some(order), StepState::Busy, false);
        }
    }

    /// When the lease ends, if the application does not work.
    pub fn deadline(&self) -> Option<Duration> {
        (self.posture != Posture::Working && !self.alone).then(|| self.heard + self.lease)
    }

    /// The next call of the application, if one is due. It must be answered by [`Member::called`].
    /// A `resume` whose table is empty means that the guest is on its own.
    pub fn next_call(&mut self, now: Duration) -> Option<GuestOrder> {
        if self.calling.is_some() {
            return None;
        }
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            let seconds = self.lease.as_secs();
            self.end_alone(format!("it got no order for {seconds} s, and resumed by itself"));
        }
        let (step, is_ordered) = match self.step_for_order() {
            Some(step) => (step, step == self.place().1),
            None => (self.step_alone()?, false),
        };
        self.calling = Some((step, is_ordered));
        self.posture = Posture::after(step);
        if matches!(step, Step::Suspend | Step::Close) {
            self.lasting = self.posture;
        }
        let order = self.order.as_ref();
        let vm = order.map_or_else(|| "-".into(), |order| order.vm.clone());
        let table = order
            .filter(|_| is_ordered && step == Step::Resume)
            .map(|order| Arc::clone(&order.table));
        Some(GuestOrder { vm, suspension: self.place().0, step, table: table.unwrap_or_default() })
    }

    /// The next call on the way to what is ordered.
    fn step_for_order(&mut self) -> Option<Step> {
        use {Posture as P, Step as S};
        if self.state != StepState::Busy {
            return None;
        }
        match (self.place().1, self.posture) {
            (S::Prepare, P::Working) => return Some(S::Prepare),
            (S::Suspend, P::Working | P::Suspended) | (S::Close | S::Reopen, P::Working) => {
                return Some(S::Suspend);
            }
            (S::Close, _) | (S::Reopen, P::Suspended | P::Reopened) => return Some(S::Close),
            (S::Reopen, P::Closed) => return Some(S::Reopen),
            (S::Resume, P::Reopened) => return Some(S::Resume),
            (S::Cancel, P::Suspended) => return Some(S::Cancel),
            (S::Prepare | S::Suspend, _) | (S::Cancel, P::Working) => {
                self.state = StepState::Done { address: String::new() };
            }
            (S::Resume, _) => self.end_alone("it has not opened its devices again".to_owned()),
            (S::Cancel, _) => self.end_alone("the others have resumed without it".to_owned()),
        }
        None
    }

    /// The next call on the way back to work.
    fn step_alone(&self) -> Option<Step> {
        match self.posture {
            _ if !self.alone => None,
            Posture::Working => None,
            Posture::Suspended => Some(Step::Cancel),
            Posture::Closed => Some(Step::Reopen),
            Posture::Reopened => Some(Step::Resume),
        }
    }

    fn end_alone(&mut self, why: String) {
        (self.alone, self.state) = (true, StepState::Failed { why });
    }

    /// Takes the result of the call: the address after `reopen`, or why it failed.
    pub fn called(&mut self, result: Result<String, String>) {
        self.lasting = self.posture;
        let Some((step, true)) = self.calling.take() else { return };
        self.state = match result {
            Ok(address) if step == Step::Reopen => StepState::Done { address },
            Ok(_) => StepState::Done { address: String::new() },
            Err(why) => StepState::Failed { why },
        };
    }
}

//! The main thread: events in, reports and calls out.

use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rackferry_guest_core::{Member, Posture};
use rackferry_model::control::{GuestOrder, Step, StepState};

use crate::applications::{self, Application};
use crate::calls::{Caller, Work};
use crate::kept::{Kept, Store};
use crate::{Arguments, log, port};

/// Events that wait for the main thread.
const EVENTS_MAX: usize = 64;
/// After a restart, no call is made for this long unless all applications are back.
const RETURN_WAIT: Duration = Duration::from_secs(5);

/// What other threads tell the main thread.
pub enum Event {
    /// From the host.
    Order(GuestOrder),
    /// An application has connected.
    Joined(Application),
    /// The call has ended; these applications are still there.
    Called(Result<String, String>, Vec<Application>),
}

struct Daemon {
    member: Member,
    kept: Kept,
    store: Store,
    caller: Caller,
    began: Instant,
    /// Those that no call has at the moment.
    applications: Vec<Application>,
    /// The call that is under way.
    call: Option<GuestOrder>,
    /// Applications of the daemon before this one that have not connected again.
    awaited: usize,
    /// Calls still wait for them.
    is_starting: bool,
}

/// Serves for ever.
pub fn run(arguments: Arguments) -> Result<!> {
    let (events, inbox) = sync_channel(EVENTS_MAX);
    let (store, kept) = Store::open(&arguments.socket)?;
    applications::listen(&arguments.socket, events.clone())
        .with_context(|| format!("cannot listen at {}", arguments.socket.display()))?;
    let reports = port::serve(arguments.port, events.clone());
    let seconds = |seconds: u32| Duration::from_secs(seconds.into());
    let lease = seconds(arguments.lease);
    let mut daemon = Daemon {
        member: Member::new(lease, kept.posture, kept.outcome.clone(), Duration::ZERO),
        awaited: kept.applications,
        is_starting: true,
        kept,
        store,
        caller: Caller { hooks: arguments.hooks, limit: arguments.limit.map(seconds), events },
        began: Instant::now(),
        applications: Vec::new(),
        call: None,
    };
    let mut reported = daemon.member.report();
    loop {
        let event = match inbox.recv_timeout(daemon.patience()) {
            Ok(event) => Some(event),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => bail!("all other threads have ended"),
        };
        let is_asked = matches!(event, Some(Event::Order(_)));
        event.into_iter().for_each(|event| daemon.handle(event));
        daemon.go_on();
        let report = daemon.member.report();
        if let (true, StepState::Failed { why }) = (report != reported, &report.state) {
            log(format_args!("suspension {} has failed here: {why}", report.suspension));
        }
        if is_asked || report != reported {
            reports.send(&report);
            reported = report;
        }
    }
}

impl Daemon {
    /// How long nothing is to be done unless an event comes.
    fn patience(&self) -> Duration {
        let until = match self.call {
            Some(_) => None,
            None if self.is_starting => Some(RETURN_WAIT),
            None => self.member.deadline(),
        };
        until.map_or(Duration::MAX, |until| until.saturating_sub(self.began.elapsed()))
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Order(order) => self.member.ordered(order, self.began.elapsed()),
            Event::Joined(application) => {
                log(format_args!("{application} takes part"));
                // One that comes in the middle of the first call has missed it.
                self.awaited = self.awaited.saturating_sub(self.call.is_none().into());
                self.applications.retain_mut(Application::is_there);
                self.applications.push(application);
            }
            Event::Called(mut result, applications) => {
                self.applications.extend(applications);
                let Some(call) = self.call.take() else { return };
                // Its peers have lost it, and the coordinator must know.
                let is_missed = std::mem::take(&mut self.awaited) > 0;
                if is_missed && matches!(call.step, Step::Reopen | Step::Resume) {
                    result = Err("an application is missing since the daemon restarted".to_owned());
                }
                if call.step == Step::Reopen {
                    self.kept.address = result.clone().ok();
                }
                self.member.called(result);
            }
        }
    }

    /// Makes the call that is due.
    fn go_on(&mut self) {
        self.is_starting &= self.awaited > 0 && self.began.elapsed() < RETURN_WAIT;
        if self.call.is_some() || self.is_starting {
            return;
        }
        self.call = self.member.next_call(self.began.elapsed());
        self.kept.applications = self.applications.len();
        self.kept.outcome = self.member.outcome();
        self.kept.posture = self.member.lasting_posture();
        self.store.write(&self.kept);
        if let Some(call) = self.call.clone() {
            log(format_args!("suspension {}: {}", call.suspension, call.step));
            let applications = std::mem::take(&mut self.applications);
            self.caller.start(Work { call, applications, address: self.kept.address.clone() });
        } else if self.member.posture() == Posture::Working {
            // One that was not connected at the end of the suspension.
            let suspension = self.member.report().suspension;
            self.applications.iter_mut().for_each(|one| one.catch_up(suspension));
        }
    }
}

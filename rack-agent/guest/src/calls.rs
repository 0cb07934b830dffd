//! One step, for all participants.

use std::path::PathBuf;
use std::sync::mpsc::SyncSender;
use std::thread::{scope, spawn};
use std::time::Duration;

use rackferry_model::control::{GUEST_TEXT_MAX, GuestOrder, Step};

use crate::addresses::Addresses;
use crate::applications::Application;
use crate::daemon::Event;
use crate::{holders, hooks, log};

/// A participant's name, and its answer.
type Answer = (String, Result<String, String>);

/// What all calls have in common.
#[derive(Clone)]
pub struct Caller {
    /// The folder of hooks.
    pub hooks: PathBuf,
    /// No participant has longer for any step.
    pub limit: Option<Duration>,
    /// Where results go.
    pub events: SyncSender<Event>,
}

/// A call.
pub struct Work {
    /// The step.
    pub call: GuestOrder,
    /// They come back with the result.
    pub applications: Vec<Application>,
    /// The guest's address since its last `reopen`.
    pub address: Option<String>,
}

impl Caller {
    /// Makes a call on a thread of its own.
    pub fn start(&self, mut work: Work) {
        let caller = self.clone();
        spawn(move || {
            let result = caller.call(&mut work).map_err(|why| {
                log(format_args!("{}: {why}", work.call.step));
                one_line(&why)
            });
            let _ = caller.events.send(Event::Called(result, work.applications));
        });
    }

    fn call(&self, Work { call, applications, address }: &mut Work) -> Result<String, String> {
        applications.retain_mut(Application::is_there);
        let listed = call.table.get(&call.vm);
        let is_stale = listed.is_some() && listed != address.as_ref();
        // Peers cannot reach it then, so it is on its own.
        if listed.is_none() || is_stale {
            call.table = Default::default();
        }
        let listing = hooks::list(&self.hooks);
        let hooks = listing.as_deref().unwrap_or_default();
        let answers = self.ask_all(call, hooks, applications);
        listing?;
        if answers.is_empty() && call.step == Step::Prepare {
            // A job that has ended must not keep its VMs from moving.
            let folder = self.hooks.display();
            holders::check(holders::VERBS).map_err(|held| {
                format!("{held}, but no application is connected, and {folder} has no hook")
            })?;
        }
        let mut addresses = Addresses::default();
        let mut reasons = Vec::new();
        for (name, answer) in answers {
            match answer {
                Ok(address) => addresses.add(&name, address),
                Err(why) => reasons.push(why),
            }
        }
        match call.step {
            _ if !reasons.is_empty() => Err(reasons.join("; ")),
            _ if is_stale => Err("the table has an earlier address of this guest".to_owned()),
            Step::Close => holders::check(holders::VERBS).map(|()| String::new()),
            Step::Reopen => addresses.combined(),
            _ => Ok(String::new()),
        }
    }

    /// Hooks set up what applications use, so they are last on the way down and first on the way
    /// up. A failure stops nobody else.
    fn ask_all(
        &self,
        call: &GuestOrder,
        hooks: &[String],
        applications: &mut [Application],
    ) -> Vec<Answer> {
        let limit = limit_of(call.step).min(self.limit.unwrap_or(Duration::MAX));
        let hook = |name: &String| (name.clone(), hooks::call(&self.hooks, name, call, limit));
        let is_down = call.step <= Step::Close;
        let mut answers = Vec::new();
        if !is_down {
            answers.extend(hooks.iter().map(hook));
        }
        // At the same time: processes of one application wait for each other.
        scope(|scope| {
            let threads: Vec<_> = applications
                .iter_mut()
                .map(|one| scope.spawn(move || (one.name.clone(), one.call(call, limit))))
                .collect();
            answers.extend(
                threads.into_iter().map(|thread| thread.join().expect("calls do not panic")),
            );
        });
        if is_down {
            answers.extend(hooks.iter().rev().map(hook));
        }
        answers
    }
}

/// A little less than the coordinator waits, so that it learns who is late.
const fn limit_of(step: Step) -> Duration {
    Duration::from_secs(match step {
        Step::Prepare | Step::Suspend => 8,
        Step::Close | Step::Resume | Step::Cancel => 25,
        Step::Reopen => 110,
    })
}

/// A reason as the host takes it.
fn one_line(why: &str) -> String {
    let mut line = why.replace(char::is_control, " ");
    while line.len() > GUEST_TEXT_MAX {
        line.pop();
    }
    line
}

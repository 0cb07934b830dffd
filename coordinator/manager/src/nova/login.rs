//! When to log in.
//!
//! Invariant: a password that Keystone has refused is not sent again until an operator acts.
//! Keystone counts failures up to the next success, so any rate of retries locks the user in the end.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use super::cloud::Sources;
use super::session::{Denied, Session};

/// A refused application credential locks nobody out.
const RETRY: Duration = Duration::from_secs(30);

/// This type has no `Debug`: it holds secrets.
#[derive(Default)]
pub(super) struct Login {
    session: Option<Arc<Session>>,
    refusal: Option<Refusal>,
}

#[derive(PartialEq)]
struct Attempt {
    url: String,
    body: Value,
    written: [Option<SystemTime>; 2],
}

struct Refusal {
    of: Attempt,
    until: Option<Instant>,
    why: String,
}

impl Login {
    pub fn end(&mut self, session: &Arc<Session>) {
        self.session.take_if(|known| Arc::ptr_eq(known, session));
    }

    pub fn session(&mut self, sources: &Sources, now: Instant) -> Result<Arc<Session>, String> {
        if let Some(session) = &self.session {
            return Ok(session.clone());
        }
        let (written, cloud) = (sources.written(), sources.cloud()?);
        let attempt =
            Attempt { url: cloud.need("auth_url")?.into(), body: cloud.login()?, written };
        self.refusal.take_if(|it| it.of != attempt || it.until.is_some_and(|until| until <= now));
        if let Some(refusal) = &self.refusal {
            return Err(refusal.why.clone());
        }
        match Session::log_in(cloud) {
            Ok(session) => Ok(self.session.insert(session.into()).clone()),
            Err(Denied::Otherwise(why)) => Err(why),
            Err(Denied::Credential(mut why)) => {
                let is_password = attempt.body["auth"]["identity"]["password"].is_object();
                if is_password {
                    why += ". So that Keystone does not lock the user, this password is tried again \
                            only after you save clouds.yaml or restart the coordinator";
                }
                let until = (!is_password).then(|| now + RETRY);
                Err(self.refusal.insert(Refusal { of: attempt, until, why }).why.clone())
            }
        }
    }
}

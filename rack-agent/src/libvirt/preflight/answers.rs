//! What servers have last said of a running domain's disks. What a restart needs is read every 30 s,
//! and the servers are spared most of these questions.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_libvirt::wire::Domain;
use tokio::time::Instant;

const ASKED_AGAIN: Duration = Duration::from_secs(120);
/// An answer that nobody has renewed for so long is of a domain that has ended or left.
const FORGOTTEN: Duration = Duration::from_secs(3600);

/// The last answers of one kind, by the run of a domain and the question. Held for look-ups only.
pub struct Answers<T>(Mutex<BTreeMap<String, (Instant, T)>>);

impl<T: Clone> Answers<T> {
    pub const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// A known answer `outlasts` a server that falls silent, so that a restart can still compare it.
    pub async fn get(
        &self,
        run: Option<&Domain>,
        question: String,
        find: impl Future<Output = T>,
        outlasts: fn(&T, &T) -> bool,
    ) -> T {
        let Some(run) = run else { return find.await };
        let key = format!("{run:?} {question}");
        let before = self.0.lock().get(&key).cloned();
        let found = match before {
            Some((at, found)) if at.elapsed() < ASKED_AGAIN => return found,
            before => {
                let new = find.await;
                before.map(|(_, old)| old).filter(|old| outlasts(old, &new)).unwrap_or(new)
            }
        };
        let mut answers = self.0.lock();
        answers.retain(|_, (at, _)| at.elapsed() < FORGOTTEN);
        answers.insert(key, (Instant::now(), found.clone()));
        found
    }
}

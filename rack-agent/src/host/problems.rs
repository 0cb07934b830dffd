//! What the parts of the agent find amiss on this host. Each report takes it to `doctor`.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_model::control::HostProblem;
use tracing::warn;

/// The present problems by topic. Each part of the agent has a topic of its own, which it renews
/// whenever it has looked again. Nothing is stored: the next agent looks at the host itself.
#[derive(Clone, Debug, Default)]
pub struct Problems(Arc<Mutex<BTreeMap<String, Vec<HostProblem>>>>);

impl Problems {
    /// Replaces the problems of a topic, and logs those that are new.
    pub fn set(&self, topic: &str, problems: Vec<HostProblem>) {
        let mut all = self.0.lock();
        let before = all.remove(topic).unwrap_or_default();
        for HostProblem { vm, cause, fix, .. } in problems.iter().filter(|it| !before.contains(it))
        {
            warn!(vm = vm.as_ref().map(|vm| vm.as_str()), "{cause}: {fix}");
        }
        if !problems.is_empty() {
            all.insert(topic.to_owned(), problems);
        }
    }

    /// Lists the most urgent first, because a report has room for only so many.
    pub fn list(&self) -> Vec<HostProblem> {
        let mut all: Vec<_> = self.0.lock().values().flatten().cloned().collect();
        all.sort();
        all.dedup();
        all
    }
}

#[cfg(test)]
mod tests {
    use rackferry_model::ProblemCode::{self, Astray, Disk, Leftover};

    use super::*;

    #[test]
    fn a_topic_replaces_only_its_own_problems() {
        let of = |code| HostProblem { code, vm: None, cause: "so".into(), fix: "do".into() };
        let problems = Problems::default();
        let codes = || problems.list().iter().map(|it| it.code).collect::<Vec<ProblemCode>>();
        problems.set("images", vec![of(Disk), of(Leftover)]);
        problems.set("mounts", vec![of(Astray)]);
        assert_eq!(codes(), [Astray, Leftover, Disk]);
        problems.set("images", Vec::new());
        assert_eq!(codes(), [Astray]);
    }
}

//! Wait reasons of running work, printed as lines where there is no terminal.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use rackferry_model::{
    WaitCode,
    view::{Migration, WaitReason},
};

use crate::render;

/// Reasons in one line.
const NAMED: usize = 3;
/// The longest time between two lines while the numbers change.
const QUIET: Duration = Duration::from_secs(30);

/// What migrations wait for, each reason once, the most frequent first; empty if all go on or wait
/// for their turn alone.
pub fn of(migrations: &[Migration]) -> String {
    let mut reasons: BTreeMap<String, usize> = BTreeMap::new();
    let waits = migrations.iter().filter(|one| one.ended_unix_ms.is_none());
    for reason in waits.filter_map(|one| one.wait_reason.as_ref()).filter(|one| !is_turn(one)) {
        *reasons.entry(render::evacuation::wait(reason)).or_default() += 1;
    }
    let mut reasons: Vec<(String, usize)> = reasons.into_iter().collect();
    reasons.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let more = reasons.len().saturating_sub(NAMED);
    let named = reasons.into_iter().take(NAMED);
    let mut named: Vec<String> = named.map(|(reason, _)| reason).collect();
    named.extend((more > 0).then(|| format!("{more} more reasons")));
    named.join("; ")
}

/// The migration waits for others of its kind, and they go on.
pub fn is_turn(reason: &WaitReason) -> bool {
    matches!(
        reason.code.0,
        Some(
            WaitCode::FleetBusy
                | WaitCode::SourceBusy
                | WaitCode::TargetBusy
                | WaitCode::LinkFull
                | WaitCode::SwitchoverSlot
                | WaitCode::AfterMove
        )
    )
}

/// Lines on standard error: at once when something else is waited for, and now and then how far the
/// work is.
#[derive(Debug, Default)]
pub struct Lines {
    last: Option<(Instant, String, String)>,
}

impl Lines {
    /// The line to print now, if any.
    pub fn next(&mut self, id: &str, done: &str, waits: &str) -> Option<String> {
        let is_news = self.last.as_ref().is_none_or(|(at, was_done, was_waits)| {
            was_waits != waits || was_done != done && at.elapsed() >= QUIET
        });
        if !is_news {
            return None;
        }
        self.last = Some((Instant::now(), done.to_owned(), waits.to_owned()));
        let waits = if waits.is_empty() { String::new() } else { format!("; waits: {waits}") };
        Some(format!("{id}: {done}{waits}"))
    }
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::{self, WaitCode, WaitReason};

    use super::*;

    fn waiting(code: WaitCode, detail: &str) -> Migration {
        let reason =
            WaitReason { code: code.into(), detail: detail.to_owned(), ..Default::default() };
        v1::Migration { wait_reason: Some(reason), ..Default::default() }.into()
    }

    #[test]
    fn what_comes_by_itself_is_not_told() {
        let away = || waiting(WaitCode::SourceDisconnected, "a1");
        let all =
            [waiting(WaitCode::SourceBusy, "a2"), away(), away(), waiting(WaitCode::NoRoom, "b1")];
        assert_eq!(of(&all), "agent of a1 is not connected; not enough free memory on b1");
        assert_eq!(of(&all[..1]), "");
    }

    #[test]
    fn a_line_comes_when_something_else_is_waited_for() {
        let mut lines = Lines::default();
        assert_eq!(lines.next("evac-1", "0/2 VMs", "").unwrap(), "evac-1: 0/2 VMs");
        assert_eq!(lines.next("evac-1", "1/2 VMs", ""), None, "it goes on");
        let away = "agent of a1 is not connected";
        let line = lines.next("evac-1", "1/2 VMs", away).unwrap();
        assert_eq!(line, "evac-1: 1/2 VMs; waits: agent of a1 is not connected");
        assert_eq!(lines.next("evac-1", "1/2 VMs", away), None);
    }
}

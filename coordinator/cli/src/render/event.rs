//! Table of events.

use rackferry_model::{Action, EventOutcome, Word, view::Event};

use super::table;
use crate::units::utc;

/// All of them, the latest last.
pub fn list(events: &[Event]) -> String {
    if events.is_empty() {
        return "No events.".to_owned();
    }
    let header = ["time", "who", "from", "action", "subject", "outcome"];
    table(&header, &[], events.iter().map(|event| cells(event).to_vec()))
}

/// One of them, as it comes.
pub fn line(event: &Event) -> String {
    cells(event).join("  ")
}

fn cells(event: &Event) -> [String; 6] {
    [
        utc(event.last_unix_ms),
        who(event),
        some(event.address.as_deref()),
        event.action.clone(),
        some(event.subject.as_deref()),
        outcome(event),
    ]
}

fn who(event: &Event) -> String {
    match (event.role.as_str(), event.name.as_deref().unwrap_or_default()) {
        ("none", _) => "-".to_owned(),
        (role, "") => role.to_owned(),
        (role, name) => format!("{role} {name}"),
    }
}

/// A caller chose it: it has no line of its own, and no other sign that a terminal obeys.
fn plain(text: &str) -> String {
    let first = text.lines().next().unwrap_or_default();
    let more = if text.lines().nth(1).is_some() { " ..." } else { "" };
    first.chars().filter(|one| !one.is_control()).collect::<String>() + more
}

fn some(text: Option<&str>) -> String {
    text.map_or_else(|| "-".to_owned(), plain)
}

/// Whether the detail goes on with the sentence of the outcome: "accepted as evac-1".
fn goes_on(event: &Event) -> bool {
    use Action::{Evacuate, Migrate, Restore, SubmitMoves, VmAcceptSpec};
    let actions = [Evacuate, Restore, Migrate, SubmitMoves, VmAcceptSpec];
    actions.into_iter().any(|action| action.as_str() == event.action)
}

fn outcome(event: &Event) -> String {
    let word = event.outcome.to_string();
    let detail = plain(event.detail.as_deref().unwrap_or_default());
    let mut text = match (event.outcome.0, detail.as_str()) {
        (Some(EventOutcome::Happened), detail) if !detail.is_empty() => detail.to_owned(),
        (Some(EventOutcome::Refused), detail) => {
            format!("{word}: {}: {detail}", event.reason.as_deref().unwrap_or_default())
        }
        (_, "") => word,
        (Some(EventOutcome::Accepted), detail) if goes_on(event) => format!("{word} {detail}"),
        (_, detail) => format!("{word}: {detail}"),
    };
    if event.count > 1 {
        text.push_str(&format!(" ({} times since {})", event.count, utc(event.first_unix_ms)));
    }
    text
}

//! What the rows of each list can be sorted by.

use rackferry_model::{
    protection::Protection,
    view::{Evacuation, Link, Migration, Problem, Staying, Vm},
};

use crate::render::{evacuation, inventory};

pub type Column<T> = (&'static str, fn(&T) -> Key);

pub trait Columns: Sized + 'static {
    const COLUMNS: &[Column<Self>];
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Number(Option<u64>),
    Text(Vec<u8>),
}

fn number(value: impl Into<Option<u64>>) -> Key {
    Key::Number(value.into())
}

/// Ignores case. Digits follow their count, so that `vm-9` comes before `vm-10`.
fn text(value: impl ToString) -> Key {
    let value = value.to_string().to_lowercase();
    let mut key = Vec::new();
    for run in value.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
        if run[0].is_ascii_digit() {
            key.extend([b'0', u8::try_from(run.len()).unwrap_or(u8::MAX)]);
        }
        key.extend(run);
    }
    Key::Text(key)
}

fn optional(value: Option<impl ToString>) -> Key {
    value.map_or(Key::Text(Vec::new()), text)
}

impl Columns for Vm {
    const COLUMNS: &[Column<Self>] = &[
        ("vm", |it| text(&it.name)),
        ("state", |it| text(it.condition)),
        ("host", |it| text(&it.host)),
        ("rack", |it| text(&it.rack)),
        ("memory", |it| number(it.memory_bytes)),
        ("labels", |it| text(inventory::labels(it))),
    ];
}

impl Columns for Migration {
    const COLUMNS: &[Column<Self>] = &[
        ("vm", |it| text(&it.vm)),
        ("requested", |it| number(it.created_unix_ms)),
        ("state", |it| text(evacuation::outcome_of(it))),
        ("host", |it| text(&it.source_host)),
        ("memory", |it| number(it.memory_bytes)),
        ("time", |it| number(evacuation::duration_ms(it))),
        ("downtime", |it| number(u64::from(it.figures.blackout_ms))),
        ("sent", |it| number(it.counters.wire)),
        ("reason", |it| text(evacuation::wait_or_reason(it))),
    ];
}

impl Columns for Staying {
    const COLUMNS: &[Column<Self>] = &[
        ("vm", |it| text(&it.vm)),
        ("host", |it| optional(it.host.as_ref())),
        ("reason", |it| text(&it.reason)),
    ];
}

impl Columns for Evacuation {
    const COLUMNS: &[Column<Self>] = &[
        ("id", |it| text(&it.id)),
        ("state", |it| text(it.state)),
        ("sources", |it| text(it.sources.join(" "))),
        ("started", |it| number(it.created_unix_ms)),
        ("time", |it| number(it.ended_unix_ms.map(|end| end.saturating_sub(it.created_unix_ms)))),
        ("moved", |it| number(u64::from(it.totals.done))),
        ("sent", |it| number(it.totals.counters.wire)),
    ];
}

impl Columns for Protection {
    const COLUMNS: &[Column<Self>] = &[
        ("vm", |it| text(&it.vm)),
        ("state", |it| text(it.state)),
        ("age", |it| number(it.checkpoint_age_ms)),
        ("mode", |it| text(it.mode)),
        ("host", |it| text(&it.host)),
        ("backup", |it| optional(it.backup_host.as_ref())),
        ("reason", |it| text(&it.reason)),
    ];
}

impl Columns for Problem {
    const COLUMNS: &[Column<Self>] =
        &[("host", |it| optional(it.host.as_ref())), ("vm", |it| optional(it.vm.as_ref()))];
}

impl Columns for Link {
    const COLUMNS: &[Column<Self>] = &[("link", |it| text(&it.name))];
}

//! What carriers can do for one migration, and what they have made of it when its VM has moved.

use std::collections::BTreeMap;

use rackferry_model::{Connection, HostName};

use crate::records::{MigrationRecord, Unsaved};
use crate::state::State;

/// The agents of both ends, if their carriers work.
pub(super) fn carriers(state: &State, record: &MigrationRecord) -> Option<[Connection; 2]> {
    let MigrationRecord { source, target, .. } = record;
    let agent = |host| state.connection_of(host).filter(|_| !state.lacks_carrier(host, source));
    Some([agent(source)?, agent(target)?])
}

/// Records whether anything was saved, and returns the remark for the result if not. `before` are
/// the [`carriers`] when the manager was asked.
pub(super) fn conclude(
    state: &mut State,
    record: &MigrationRecord,
    before: Option<[Connection; 2]>,
) -> Option<String> {
    if state.rack_of(&record.source) == state.rack_of(&record.target) {
        return None;
    }
    let live = state.live.get(&record.id)?;
    let unsaved = match carriers(state, record) {
        _ if live.told.is_some() || live.progress.counters.wire > 0 => live.unsaved,
        None => Some(Unsaved::NoCarrier),
        now if now == before => Some(Unsaved::Bypassed),
        Some(_) => Some(Unsaved::Unreported),
    };
    state.learn_saving(&record.source, unsaved);
    let why = unsaved?;
    state.store.change_migration(record.id, |it| it.result.unsaved = unsaved);
    Some(format!("nothing was saved, because {}: {}", why.cause(), why.fix()))
}

/// Why a migration to this host would exceed a limit of the site or of its evacuation, and the fix.
pub(super) fn over_limit(
    state: &State,
    record: &MigrationRecord,
    target: &HostName,
) -> Option<(String, String)> {
    let evacuation = record.evacuation.and_then(|id| state.store.evacuation(id));
    let none = BTreeMap::new();
    let own = evacuation.map_or(&none, |it| &it.evacuation_options.link_limits);
    state.over_limit(&record.source, target, own)
}

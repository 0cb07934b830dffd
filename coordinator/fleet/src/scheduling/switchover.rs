//! Assignment of switchover slots, per host and in total.

use rackferry_model::{HostName, MigrationId, WaitCode, control::Order};

use super::{
    Scheduling,
    slots::{Full, Usage},
};
use crate::{
    limits::Limits,
    state::{State, Wait},
};

impl Scheduling {
    /// Gives free slots to moves that wait, first come first served, if something has changed.
    pub(crate) fn grant_slots_if_due(&mut self, state: &mut State) {
        if !std::mem::take(&mut self.slots_due) {
            return;
        }
        let waiting: Vec<MigrationId> = self.slots.waiting().collect();
        if waiting.is_empty() {
            return;
        }
        let mut usage = self.slot_usage(state);
        for id in waiting {
            let Some((migration, _)) = state.active(id) else { continue };
            // The source would not hear of it, and when it is back its slot may be another's.
            if !state.is_connected(&migration.source) {
                continue;
            }
            let room = usage.room(&migration.source, &migration.target);
            match room.or_else(|full| if planted!(state, SlotsForAll) { Ok(()) } else { Err(full) })
            {
                Ok(()) => {
                    self.slots.seize(id);
                    usage.count(&migration.source, &migration.target);
                    state.show_wait(id, None);
                    state.tell(&migration.source, Order::SwitchoverGrant(id));
                    state.outbox.publish = true;
                }
                Err((Full { limit, used }, host)) => {
                    let detail = host.map_or_else(|| "all hosts".to_owned(), |h| h.to_string());
                    let code = WaitCode::SwitchoverSlot;
                    state.show_wait(id, Some(Wait { code, detail, limit, used }));
                }
            }
        }
    }

    /// Slots in use; one whose source is silent cannot switch and does not count.
    fn slot_usage(&self, state: &State) -> Usage<HostName> {
        let Limits { switchovers_total, switchovers_per_host, .. } = state.limits;
        let mut usage = Usage::new(switchovers_total, switchovers_per_host);
        let held = self.slots.held().filter_map(|id| state.store.migration(id));
        for holder in held.filter(|holder| state.is_connected(&holder.source)) {
            usage.count(&holder.source, &holder.target);
        }
        usage
    }
}

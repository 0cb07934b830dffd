//! The numbers that a site hands out, each only once.

use rackferry_model::{BatchId, Crossing, EvacuationId, Generation, HostId, MigrationId};
use serde::{Deserialize, Serialize};

use super::time::{Calendar, Mark};

/// The last number handed out of each kind, none of which is ever used twice, and the site's time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbers {
    pub host: HostId,
    pub migration: MigrationId,
    pub evacuation: EvacuationId,
    /// The last number of a batch of moves.
    #[serde(default)]
    pub batch: BatchId,
    pub crossing: Crossing,
    /// The last generation. All VMs share this counter, so that a VM that is known again after it
    /// was forgotten gets a higher one.
    pub generation: Generation,
    /// The last epoch of rack views.
    pub epoch: u64,
    /// The last number of a suspension of a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspension: Option<u64>,
    /// The last number of a preparation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preparation: Option<u64>,
    /// The incarnation of the cluster of coordinators. It rises when one begins anew from a log
    /// that may miss something. Agents refuse coordinators of a lower one.
    #[serde(default)]
    pub incarnation: u64,
    /// How far the site's time was; none in logs of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Mark>,
    /// How wall clocks read it.
    #[serde(default, skip_serializing_if = "Calendar::is_empty")]
    pub calendar: Calendar,
}

/// Far more than a cluster hands out between a backup and its end.
const JUMP: u64 = 1_000_000_000;
/// Far more hosts than a cluster adds between a backup and its end.
const HOSTS_JUMP: u32 = 1_000_000;

impl Numbers {
    /// Jumps over every number that may have been handed out by a cluster whose end is not known.
    pub fn jump(&mut self, incarnation: u64) {
        self.host.0 = self.host.0.saturating_add(HOSTS_JUMP);
        let all = [
            &mut self.migration.0,
            &mut self.evacuation.0,
            &mut self.batch.0,
            &mut self.crossing.0,
            &mut self.generation.0,
            &mut self.epoch,
        ];
        for number in all {
            *number = number.saturating_add(JUMP);
        }
        self.suspension = self.suspension.map(|number| number.saturating_add(JUMP));
        self.preparation = self.preparation.map(|number| number.saturating_add(JUMP));
        self.incarnation = incarnation;
    }

    /// The next number of a kind.
    pub(crate) fn next<T: Numbered>(&mut self) -> T {
        let last = T::last(self);
        *last = last.successor();
        *last
    }
}

/// A number [`Numbers`] hands out.
pub(crate) trait Numbered: Copy {
    fn last(numbers: &mut Numbers) -> &mut Self;
    fn successor(self) -> Self;
}

macro_rules! numbered {
    ($($kind:ty, $field:ident;)*) => {$(
        impl Numbered for $kind {
            fn last(numbers: &mut Numbers) -> &mut Self {
                &mut numbers.$field
            }
            fn successor(self) -> Self {
                Self(self.0 + 1)
            }
        }
    )*};
}

numbered! {
    HostId, host;
    MigrationId, migration;
    EvacuationId, evacuation;
    BatchId, batch;
    Crossing, crossing;
    Generation, generation;
}

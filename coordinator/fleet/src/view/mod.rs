//! Views for clients: functions of read-only state, and the snapshot that is published of them.

pub(crate) mod advice;
mod backups;
pub(crate) mod batches;
mod dedup_domains;
pub(crate) mod departure;
pub(crate) mod figures;
pub(crate) mod managed;
mod old_agents;
mod paused;
mod post_copy;
pub(crate) mod problems;
pub(crate) mod protections;
pub(crate) mod published;
pub(crate) mod reserve;
mod rows;
pub(crate) mod safeguards;
pub(crate) mod unrecorded;
pub(crate) mod views;
pub(crate) mod vm;

use std::{collections::BTreeMap, sync::Arc};

use rackferry_model::End;

use self::published::Published;

/// What readers see.
#[derive(Debug, Default)]
pub(crate) struct Publisher {
    published: Arc<Published>,

    /// Migrations that have ended and were not counted yet.
    ended: BTreeMap<End, u64>,
}

impl Publisher {
    /// What was published last.
    pub(crate) fn last(&self) -> &Published {
        &self.published
    }
}

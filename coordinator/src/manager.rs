//! Makes the fleet's calls to the site's manager: `[manager]` in the settings.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rackferry_fleet::{Fleet, ManagerTask};
use rackferry_manager::nova::{Nova, Sources};
use rackferry_manager::{Manager, Program};
use rackferry_model::dedup_domain::Sharing;
use rackferry_model::manager::{ManagerAnswer, ManagerCall, ManagerError};
use serde::Deserialize;
use tokio::task::spawn_blocking;

use crate::driver::{Handle, Work};

const EVERY: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(tag = "driver", rename_all = "snake_case", deny_unknown_fields)]
pub enum Settings {
    Nova {
        cloud: Option<String>,
        /// In the place of `OS_CLIENT_CONFIG_FILE`.
        clouds_file: Option<String>,
        migrations_per_host: Option<NonZeroU32>,
        dedup_domains: Option<Sharing>,
    },
    Program {
        #[serde(deserialize_with = "rackferry_hook::absolute")]
        program: PathBuf,
        migrations_per_host: Option<NonZeroU32>,
        dedup_domains: Option<Sharing>,
    },
}

impl Settings {
    pub fn sharing(&self) -> Option<Sharing> {
        let (Self::Nova { dedup_domains, .. } | Self::Program { dedup_domains, .. }) = self;
        *dedup_domains
    }

    pub fn migrations_per_host(&self) -> u32 {
        let (Self::Nova { migrations_per_host, .. } | Self::Program { migrations_per_host, .. }) =
            self;
        migrations_per_host.map_or(1, Into::into)
    }
}

/// Runs as long as the coordinator. Cancel safe.
pub async fn run(handle: Handle, settings: Option<Settings>) {
    let manager: Arc<dyn Manager> = match settings {
        None => return,
        Some(Settings::Nova { cloud, clouds_file, .. }) => {
            let mut sources = Sources::of_process(cloud);
            sources
                .variables
                .extend(clouds_file.map(|file| ("OS_CLIENT_CONFIG_FILE".to_owned(), file)));
            Arc::new(Nova::new(sources))
        }
        Some(Settings::Program { program, .. }) => {
            Arc::new(Program { path: program, runtime: tokio::runtime::Handle::current() })
        }
    };
    let work = Work {
        every: EVERY,
        may_be_due: |_| true,
        tasks: Fleet::manager_tasks,
        answered: Fleet::manager_answered,
        hurries: |_| true,
    };
    handle.run_work(work, |task| carry_out(manager.clone(), task)).await;
}

async fn carry_out(
    manager: Arc<dyn Manager>,
    task: ManagerTask,
) -> Result<ManagerAnswer, ManagerError> {
    let call = task.call.clone();
    let answer = spawn_blocking(move || rackferry_manager::call(&*manager, &call)).await;
    let answer = answer.unwrap_or_else(|error| Err(ManagerError::Unknown(error.to_string())));
    match (&task.call, &answer) {
        (_, Ok(ManagerAnswer::Rules(book))) => book.gaps.iter().for_each(|gap| rules_unread(gap)),
        (ManagerCall::Rules { .. }, Err(error)) => rules_unread(error.text()),
        _ => {}
    }
    answer.inspect_err(|error| {
        tracing::warn!(call = ?task.call, error = error.text(), "a call to the manager has failed");
    })
}

/// Targets are chosen without some of the manager's placement rules.
pub fn rules_unread(why: &str) {
    tracing::warn!(why, "the manager's placement rules are not all known");
    crate::metrics::rules_unread(1);
}

//! Makes the fleet's calls to the site's manager: `[manager]` in the settings.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rackferry_fleet::{Fleet, HostName, ManagerTask};
use rackferry_manager::nova::{Nova, Sources};
use rackferry_manager::{Manager, Program};
use rackferry_model::dedup_domain::Sharing;
use rackferry_model::manager::{ManagerAnswer, ManagerCall, ManagerError};
use serde::Deserialize;
use tokio::task::spawn_blocking;

use crate::driver::{Handle, Work};

const EVERY: Duration = Duration::from_millis(250);
/// Installers name Nova's services for bare metal so, and those run no QEMU.
const IRONIC: &str = "*-ironic";

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(tag = "driver", rename_all = "snake_case", deny_unknown_fields)]
pub enum Settings {
    Nova {
        cloud: Option<String>,
        /// In the place of `OS_CLIENT_CONFIG_FILE`.
        clouds_file: Option<String>,
        migrations_per_host: Option<NonZeroU32>,
        dedup_domains: Option<Sharing>,
        hosts_without_agent: Option<Vec<String>>,
    },
    Program {
        #[serde(deserialize_with = "rackferry_hook::absolute")]
        program: PathBuf,
        migrations_per_host: Option<NonZeroU32>,
        dedup_domains: Option<Sharing>,
        hosts_without_agent: Option<Vec<String>>,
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

    fn hosts_without_agent(&self) -> Arc<[String]> {
        let (Self::Nova { hosts_without_agent, .. } | Self::Program { hosts_without_agent, .. }) =
            self;
        hosts_without_agent.clone().unwrap_or_else(|| vec![IRONIC.to_owned()]).into()
    }
}

/// Runs as long as the coordinator. Cancel safe.
pub async fn run(handle: Handle, settings: Option<Settings>) {
    let Some(settings) = settings else { return };
    let ignored = settings.hosts_without_agent();
    let manager: Arc<dyn Manager> = match settings {
        Settings::Nova { cloud, clouds_file, .. } => {
            let mut sources = Sources::of_process(cloud);
            sources
                .variables
                .extend(clouds_file.map(|file| ("OS_CLIENT_CONFIG_FILE".to_owned(), file)));
            Arc::new(Nova::new(sources))
        }
        Settings::Program { program, .. } => {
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
    handle.run_work(work, |task| carry_out(manager.clone(), ignored.clone(), task)).await;
}

async fn carry_out(
    manager: Arc<dyn Manager>,
    ignored: Arc<[String]>,
    task: ManagerTask,
) -> Result<ManagerAnswer, ManagerError> {
    let call = task.call.clone();
    let answer = spawn_blocking(move || rackferry_manager::call(&*manager, &call)).await;
    let mut answer = answer.unwrap_or_else(|error| Err(ManagerError::Unknown(error.to_string())));
    if let (ManagerCall::List(scope), Ok(ManagerAnswer::Listing(all))) = (&task.call, &mut answer)
        && !scope.is_without_vms
    {
        all.hosts.retain(|host| !is_ignored(&ignored, &scope.hosts, host.name.as_str()));
    }
    match (&task.call, &answer) {
        (_, Ok(ManagerAnswer::Rules(book))) => book.gaps.iter().for_each(|gap| rules_unread(gap)),
        (ManagerCall::Rules { .. }, Err(error)) => rules_unread(error.text()),
        _ => {}
    }
    answer.inspect_err(|error| {
        tracing::warn!(call = ?task.call, error = error.text(), "a call to the manager has failed");
    })
}

/// Whether a pattern, in which one `*` stands for any text, names a host that has no agent.
fn is_ignored(patterns: &[String], agents: &BTreeSet<HostName>, host: &str) -> bool {
    let names_it = |pattern: &String| match pattern.split_once('*') {
        Some((start, end)) => host.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == host,
    };
    let label = |name: &str| name.split('.').next().unwrap_or(name).to_ascii_lowercase();
    patterns.iter().any(names_it) && agents.iter().all(|it| label(it.as_str()) != label(host))
}

/// Targets are chosen without some of the manager's placement rules.
pub fn rules_unread(why: &str) {
    tracing::warn!(why, "the manager's placement rules are not all known");
    crate::metrics::rules_unread(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_ignored_only_if_it_is_named_and_has_no_agent() {
        let patterns = [IRONIC, "r9-*", "old"].map(String::from);
        let agents = [HostName::new("r9-h1")].into();
        let hosts = ["c1-ironic", "r9-h2.dc", "old", "r9-h1.dc", "older", "c1"];
        let ignored = hosts.map(|host| is_ignored(&patterns, &agents, host));
        assert_eq!(ignored, [true, true, true, false, false, false]);
    }
}

//! Holds up the shutdown of a host while a VM on another host needs it (decision 117).
//!
//! systemd stops the agent before QEMUs, libvirt and the network, and waits for as long as the agent
//! asks for more time. A mere restart of the agent does not wait, because it only pauses a post-copy.

use std::io::ErrorKind;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rackferry_agent_core::loan::{self, Wait};
use sd_notify::NotifyState;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::Agent;
use crate::migration::inputs::Input;
use crate::recovery;
use crate::vm::VmManager;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A handover ends within this, unless a coordinator or the target is down. A copy that takes longer
/// is given up.
const HANDOVER_LIMIT: Duration = Duration::from_secs(60);
/// What systemd is asked for at each look.
const MORE_TIME: Duration = Duration::from_secs(60);
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// The last message has left the process within this.
const SENT_WITHIN: Duration = Duration::from_millis(200);

/// Waits until the agent may end after a signal. Cancel safe.
pub(super) async fn wait_for_others(vms: &VmManager) {
    if needed(vms, Duration::ZERO).await.is_empty() || is_shutting_down().await == Some(false) {
        return;
    }
    let began = Instant::now();
    let mut told = Vec::new();
    loop {
        let names = needed(vms, began.elapsed()).await;
        if names.is_empty() {
            return;
        }
        let status = format!("the shutdown waits until these VMs have moved: {}", names.join(", "));
        let more = NotifyState::ExtendTimeoutUsec(MORE_TIME.as_micros() as u32);
        let asked = sd_notify::notify(&[more, NotifyState::Status(&status)]);
        if std::mem::replace(&mut told, names) != told {
            warn!("{status}; a second signal ends the agent, which may lose them");
            asked.unwrap_or_else(|error| warn!(%error, "cannot ask systemd for more time"));
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Tells the coordinator whether domains run on without an agent (decision 138). If that gets lost,
/// the coordinator takes the end for a crash. Without a coordinator, their images are marked.
/// Cancel safe.
pub(super) async fn say_farewell(agent: &Agent) {
    if agent.domains.0.is_none() {
        return;
    }
    let host_shuts_down = is_shutting_down().await == Some(true);
    if agent.is_connected() {
        agent.context.inputs.send(Input::Farewell { host_shuts_down }).await;
        sleep(SENT_WITHIN).await;
    } else if !host_shuts_down {
        recovery::mark_unwatched(&agent.recovery).await;
    }
}

/// The VMs that a shutdown still waits for after so long a time.
async fn needed(vms: &VmManager, waited: Duration) -> Vec<String> {
    let least = if waited < HANDOVER_LIMIT { Wait::ForStream } else { Wait::ForPages };
    let mut all = vms.list().await;
    all.retain(|vm| {
        let part = vms.supervisor().post_copy(&vm.name, vm.run_state);
        loan::at_shutdown(&vm.standing, vm.run_state, part) >= least
    });
    all.into_iter().map(|vm| vm.name).collect()
}

/// None if systemd does not say.
async fn is_shutting_down() -> Option<bool> {
    let mut ask = Command::new("systemctl");
    ask.arg("is-system-running").stdin(Stdio::null()).kill_on_drop(true);
    match timeout(ANSWER_LIMIT, ask.output()).await {
        Ok(Ok(output)) => Some(output.stdout.trim_ascii() == b"stopping"),
        Ok(Err(error)) if error.kind() == ErrorKind::NotFound => Some(false),
        unknown => {
            warn!(?unknown, "systemd does not say whether the host shuts down, so it may");
            None
        }
    }
}

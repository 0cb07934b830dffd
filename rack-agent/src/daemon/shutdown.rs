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

use crate::vm::VmManager;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A handover ends within this, unless a coordinator or the target is down.
const HANDOVER_LIMIT: Duration = Duration::from_secs(60);
/// What systemd is asked for at each look.
const MORE_TIME: Duration = Duration::from_secs(60);
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// Waits until the agent may end after a signal. Cancel safe.
pub(super) async fn wait_for_others(vms: &VmManager) {
    if needed(vms, Duration::ZERO).await.is_empty() || !is_shutting_down().await {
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

/// The VMs that a shutdown still waits for after so long a time.
async fn needed(vms: &VmManager, waited: Duration) -> Vec<String> {
    let least = if waited < HANDOVER_LIMIT { Wait::ForHandover } else { Wait::ForPages };
    let mut all = vms.list().await;
    all.retain(|vm| {
        let part = vms.supervisor().post_copy(&vm.name, vm.run_state);
        loan::at_shutdown(&vm.standing, vm.run_state, part) >= least
    });
    all.into_iter().map(|vm| vm.name).collect()
}

async fn is_shutting_down() -> bool {
    let mut ask = Command::new("systemctl");
    ask.arg("is-system-running").stdin(Stdio::null()).kill_on_drop(true);
    match timeout(ANSWER_LIMIT, ask.output()).await {
        Ok(Ok(output)) => output.stdout.trim_ascii() == b"stopping",
        Ok(Err(error)) if error.kind() == ErrorKind::NotFound => false,
        unknown => {
            warn!(?unknown, "systemd does not say whether the host shuts down, so it may");
            true
        }
    }
}

//! Start and end of the daemon.

use std::sync::Arc;

use anyhow::Context;
use rackferry_migrator::memory::Preallocate;
use rackferry_tls::{Role, setting};
use sd_notify::NotifyState;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

use super::control::enrol;
use super::{Agent, local, server, shutdown, task};
use crate::config::Config;
use crate::libvirt::Libvirt;
use crate::metrics;
use crate::policy::Policy;
use crate::vm::{ManagerConfig, Toolstack, VmManager, precedence};

/// Runs the agent until a signal ends it.
///
/// Neither async nor generic, or the caller's crate would compile the daemon's futures again.
pub fn serve(runtime: &Runtime, config: Config, policy: Policy) -> anyhow::Result<()> {
    runtime.block_on(run(config, policy))
}

async fn run(config: Config, policy: Policy) -> anyhow::Result<()> {
    let tls = setting::open(config.tls.as_ref(), Role::Agent, "`rackferry-agent join`")?;
    if !rackferry_model::name::is_written_name(&config.rack) {
        tracing::warn!(config.rack, "no inventory can name this rack: use a-z A-Z 0-9 - _ . :");
    }
    enrol::check_name(tls.as_ref(), &config.host)?;
    if let Some(warning) = config.qemu_uids.warning() {
        warn!("{warning}");
    }
    let libvirt = config.libvirt.clone().map(Libvirt::new);
    let manager = ManagerConfig {
        state_dir: config.state_dir.clone(),
        memory_ceiling_bytes: config.guest_memory_mib << 20,
        qemu: config.qemu.clone(),
        preallocate: config.reserve_memory.then_some(Preallocate::Reserve),
        policy,
        qemu_uids: config.qemu_uids,
        devices: config.devices.clone(),
    };
    let toolstack = libvirt.clone().map(|libvirt| Arc::new(libvirt) as Arc<dyn Toolstack>);
    let (vms, adoption) =
        VmManager::open_with(manager, toolstack, config.local_disks.clone()).await?;
    info!(adopted = adoption.adopted.len(), dead = adoption.dead.len(), "VMs");
    let orders = local::listen(&config.state_dir).context("socket for local orders")?;
    let (agent, inputs) = Agent::with_libvirt(config.clone(), vms, tls.clone(), libvirt)?;
    // Before the network: its VMs can be listed and ended whatever that does.
    tokio::spawn(local::run(agent.clone(), orders));
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        warn!(%error, "cannot tell systemd that the agent is ready");
    }
    let listener = server::listen(config.listen).await;
    let listener = listener.with_context(|| format!("page server on {}", config.listen))?;
    if let Some(addr) = config.metrics_listen {
        server::listen(addr).await.with_context(|| format!("metrics on {addr}"))?;
        metrics_exporter_prometheus::PrometheusBuilder::new()
            .with_http_listener(addr)
            .install()
            .with_context(|| format!("metrics on {addr}"))?;
        metrics::describe();
        metrics::count_earlier_fallbacks();
    }
    if let Some(tls) = &tls {
        tokio::spawn(tls.clone().keep_current());
        tokio::spawn(enrol::keep_renewed(agent.clone(), tls.clone()));
    }
    tokio::spawn(precedence::defer());
    tokio::spawn(server::run(agent.clone(), listener));
    tokio::spawn(know_own_qemu(agent.clone()));
    agent.watch_host().context("the thread of scans")?;
    let task = tokio::spawn(task::run(agent.clone(), inputs));
    tokio::select! {
        result = end_on_signal(&agent) => Ok(result?),
        result = task => result.context("the task that keeps the agent's rules ended")?,
    }
}

async fn end_on_signal(agent: &Agent) -> std::io::Result<()> {
    let mut term = signal(SignalKind::terminate())?;
    let mut int = signal(SignalKind::interrupt())?;
    let mut signalled = async || tokio::select! { _ = term.recv() => {}, _ = int.recv() => {} };
    signalled().await;
    let finished = async {
        if let Some(carrier) = &agent.carrier {
            carrier.drain().await;
        }
        shutdown::wait_for_others(agent.vms()).await;
        shutdown::say_farewell(agent).await;
    };
    tokio::select! { () = finished => {}, () = signalled() => {} }
    for (vm, _) in agent.vms().in_post_copy() {
        warn!(
            vm,
            "its post-copy is paused until this agent runs again; do not shut this host down"
        );
    }
    info!("ending; the VMs keep running");
    Ok(())
}

/// The first check should not wait for the host's QEMU to be loaded from a cold disk.
async fn know_own_qemu(agent: Arc<Agent>) {
    let asked =
        agent.vms().programs().get(agent.vms().storage(), &agent.config().qemu.binary).await;
    if let Err(error) = asked {
        warn!(
            error = format!("{error:#}"),
            "this host cannot receive VMs without a QEMU of its own, except those of libvirt or a manager"
        );
    }
}

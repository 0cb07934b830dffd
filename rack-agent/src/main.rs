//! `rackferry-agent`: the agent daemon of one host, and local commands to it.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod args;
mod order;
mod removal;
mod setup;

use std::io::Write;
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::thread::available_parallelism;

use anyhow::Context;
use args::{Args, Command};
use clap::{CommandFactory, Parser};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rackferry_agent::config::Config;
use rackferry_agent::daemon::control::enrol;
use rackferry_agent::daemon::{Agent, local, server, task};
use rackferry_agent::policy::Policy;
use rackferry_agent::vm::{Libvirt, ManagerConfig, VmManager};
use rackferry_agent::{assess, metrics};
use rackferry_migrator::memory::Preallocate;
use rackferry_text::{print, settings};
use rackferry_tls::{Role, setting};
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{info, warn};

/// Threads of the runtime on a small host: sessions compress and hash on them, and sockets must be
/// served meanwhile.
const WORKERS_MIN: usize = 4;

fn main() -> ExitCode {
    tracing_subscriber::fmt()
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_env("RACKFERRY_LOG")
                .unwrap_or_else(|_| "info".into()),
        )
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
        .with_writer(std::io::stderr)
        .init();
    let workers = available_parallelism().map_or(WORKERS_MIN, |cores| cores.get().max(WORKERS_MIN));
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build();
    let result = runtime.map_err(Into::into).and_then(|runtime| {
        let args = rackferry_text::manual::or_exit(Args::try_parse());
        let config = || {
            Config::load(&args.config)
                .map_err(|error| anyhow::Error::msg(settings::explain(&error)))
                .with_context(|| format!("settings in {}", args.config.display()))
        };
        match args.command {
            None => runtime.block_on(serve(config()?, Policy::beside(&args.config)?)),
            Some(Command::Vm(command)) => runtime.block_on(order::give(&config()?, command)),
            Some(Command::CheckRemoval) => runtime.block_on(async { removal::check(&args.config) }),
            Some(Command::Join { token }) => {
                runtime.block_on(enrol::join(&config()?, &token.parse()?))
            }
            Some(Command::Setup(asked)) => runtime.block_on(setup::run(asked, &args.config)),
            Some(Command::Sample { cpu, max_time }) => {
                let secret = std::env::var_os("RACKFERRY_ASSESS_SECRET").unwrap_or_default();
                let secret = secret.into_encoded_bytes();
                let options = assess::Options { cpu_percent: cpu.into(), max_time, secret };
                std::thread::spawn(end_without_reader);
                let sample = runtime.block_on(assess::sample(options));
                // A thread may still wait for hung storage.
                runtime.shutdown_background();
                let text = serde_json::to_string_pretty(&sample?)?;
                writeln!(std::io::stdout(), "{text}").context("cannot write the sample")
            }
            Some(Command::Manual(manual)) => Ok(manual.show(Args::command(), "")?),
        }
    });
    match result {
        Ok(()) => print::exit_code(0).into(),
        Err(error) => {
            print::note(format_args!("rackferry-agent: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// A sample takes minutes, and is of no use once `rackferry assess` or `ssh` has ended.
fn end_without_reader() {
    let output = std::io::stdout();
    if poll(&mut [PollFd::new(output.as_fd(), PollFlags::empty())], PollTimeout::NONE).is_ok() {
        std::process::exit(1);
    }
}

async fn serve(config: Config, policy: Policy) -> anyhow::Result<()> {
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
    let (vms, adoption) = VmManager::open_with(manager, libvirt).await?;
    info!(adopted = adoption.adopted.len(), dead = adoption.dead.len(), "VMs");
    let orders = local::listen(&config.state_dir).context("socket for local orders")?;
    let (agent, inputs) = Agent::new(config.clone(), vms, tls.clone())?;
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
    let (mut term, mut int) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut signalled = async || tokio::select! { _ = term.recv() => {}, _ = int.recv() => {} };
    signalled().await;
    if let Some(carrier) = agent.carrier() {
        tokio::select! { () = carrier.drain() => {}, () = signalled() => {} }
    }
    info!("ending; the VMs keep running");
    Ok(())
}

/// The first check should not wait for the host's QEMU to be loaded from a cold disk.
async fn know_own_qemu(agent: Agent) {
    let asked =
        agent.vms().programs().get(agent.vms().storage(), &agent.config().qemu.binary).await;
    if let Err(error) = asked {
        warn!(
            error = format!("{error:#}"),
            "this host cannot receive VMs without a QEMU of its own, except those of libvirt or a manager"
        );
    }
}

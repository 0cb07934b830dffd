//! The coordinator daemon: plans, owns, commits.
//!
//! Tasks, each with its bound and its end:
//!
//! | task | owns | input bound | ends when |
//! |---|---|---|---|
//! | [`driver`] | the fleet and all links, while it leads ([`leadership`]) | `INPUTS` | told to stop, or the log fails |
//! | openraft's own ([`raft`]) | the log, the state, replication | its own | the driver has ended |
//! | [`metrics`] | the links it has shown | - | the program ends |
//! | [`jobs`] | nothing | one call per job | the program ends |
//! | [`recovery`] | nothing | two orders per host | the program ends |
//! | [`manager`] | its token | one call per migration, and eight more | the program ends |
//! | [`definitions`] | nothing | eight domains at a time | the program ends |
//! | ticker | nothing | - | the driver is gone |
//! | one reader per agent ([`service`]) | the agent's stream | gRPC flow control | the stream or the link ends |
//! | one per watching client | its last snapshot | `SNAPSHOTS` | the evacuation or the client ends |
#![warn(clippy::print_stdout, clippy::print_stderr)]

/// This program's version. Packages say of which commit it is.
pub(crate) const VERSION: &str = match option_env!("RACKFERRY_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

mod clock;
mod config;
mod convert;
mod definitions;
mod doctor;
mod driver;
mod expelled;
mod forecaster;
mod gate;
mod inputs;
mod jobs;
mod key;
mod leadership;
mod manager;
mod metrics;
mod offline;
mod preflight;
mod questions;
mod raft;
mod reads;
mod recovery;
mod refusals;
mod service;
mod term;

use std::io::IsTerminal;
use std::path::PathBuf;

use anyhow::Context;
use clap::{CommandFactory, Parser, Subcommand};
use config::Config;
use driver::Driver;
use forecaster::Forecaster;
use jobs::Jobs;
use leadership::Setup;
use rackferry_text::{manual::Manual, settings};
use rackferry_tls::{Admission, Role, Tls, setting};
use raft::Node;
use sd_notify::NotifyState;
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::{EnvFilter, filter::dynamic_filter_fn, prelude::*};

/// The Rackferry coordinator: plans evacuations, records which host owns each VM, and commands the
/// agents.
#[derive(Debug, Parser)]
#[command(name = "rackferry-coordinator", version = VERSION)]
struct Args {
    /// Settings file (TOML); RACKFERRY_SECTION__KEY in the environment overrides a setting.
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// For a coordinator that does not run.
    #[command(flatten)]
    Offline(offline::Command),
    /// Completions and man pages.
    #[command(flatten)]
    Manual(Manual),
}

/// What is shown. openraft tells all it does at `info`, and at every try that a peer is away; what
/// matters of it is told here too. An operator sees the rest by naming it.
fn log_filter(wanted: Option<String>) -> String {
    let wanted = wanted.unwrap_or_else(|| "info".to_owned());
    if wanted.contains("openraft") { wanted } else { format!("{wanted},openraft=off") }
}

fn main() -> anyhow::Result<()> {
    let args = rackferry_text::manual::or_exit(Args::try_parse());
    if let Some(Command::Manual(manual)) = &args.command {
        manual.show(Args::command(), "")?;
        return Ok(rackferry_text::print::check()?);
    }
    let filter = EnvFilter::try_new(log_filter(std::env::var("RACKFERRY_LOG").ok()))
        .unwrap_or_else(|_| "info".into());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .finish()
        // At `trace` the HTTP client would print credentials.
        .with(dynamic_filter_fn(|event, _| !event.target().starts_with("ureq")))
        .init();
    let config = Config::load(args.config.as_deref())
        .map_err(|error| anyhow::Error::msg(settings::explain(&error)))
        .with_context(|| match &args.config {
            Some(file) => format!("settings in {}", file.display()),
            None => "the settings".to_owned(),
        })?;
    if let Some(Command::Offline(command)) = args.command {
        offline::run(command, &config)?;
        return Ok(rackferry_text::print::check()?);
    }
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;
    let result = runtime.block_on(run(config));
    // A call to the manager may block for a minute.
    runtime.shutdown_timeout(std::time::Duration::from_secs(5));
    result
}

/// Runs until a signal or a failure of the log. Not cancel safe: it owns the process.
async fn run(config: Config) -> anyhow::Result<()> {
    let dir = &config.storage.dir;
    std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
    let members = config.members().context("the settings")?;
    let tls = setting::open(config.tls.as_ref(), Role::Coordinator, "`rackferry init`")?;
    keep_certificates_current(tls.as_ref());
    let listener = TcpListener::bind(config.server.listen)
        .await
        .with_context(|| format!("listening on {}", config.server.listen))?;
    let listen = listener.local_addr()?;
    let node = Node::start(dir, &members, config.storage.snapshot_entries, tls.clone())
        .await
        .context("starting the log")?;
    tracing::info!(%listen, id = members.id, addr = members.addr, "coordinator starts");

    if let Some(addr) = config.server.metrics_listen {
        metrics::serve(addr).with_context(|| format!("metrics on {addr}"))?;
    }
    for problem in config.without_effect() {
        tracing::warn!("{}: {}", problem.cause, problem.fix);
    }
    let shutdown = CancellationToken::new();
    let forecaster = Forecaster::new(config.placement.by);
    let jobs = Jobs::new(config.jobs.as_ref());
    let id = node.id;
    let identity = node.identity.clone();
    let network = node.network.clone();
    let applied = node.applied.clone();
    let raft = node.raft.clone();
    let admission = Admission::new(config.admission);
    if let Some(tls) = &tls {
        let keep = expelled::keep(tls.clone(), node.applied.clone(), raft::Watcher::of(&raft));
        tokio::spawn(keep);
    }
    let key_path = dir.join("domain.key");
    let (handle, driver) =
        Driver::start(Setup { limits: config.fleet_limits(), node, key_path }, &shutdown);
    let services = service::Services {
        handle: handle.clone(),
        id,
        identity,
        raft: raft.clone(),
        arriving: std::sync::Arc::default(),
        network,
        applied,
        forecaster: forecaster.clone(),
        jobs: jobs.clone(),
        config: config.clone().into(),
        import_warnings: std::sync::Arc::default(),
        tls: tls.clone(),
        admission: admission.clone(),
        shutdown: shutdown.clone(),
    };
    tokio::spawn(stop_on_signal(shutdown.clone())?);
    tokio::spawn(forecaster::count_down(forecaster.clone(), handle.clone()));
    tokio::spawn(metrics::sample_preparations(forecaster.clone(), handle.clone()));
    tokio::spawn(forecaster::learn(forecaster, handle.clone()));
    tokio::spawn(jobs.run(handle.clone()));
    tokio::spawn(recovery::run(
        handle.clone(),
        config.recovery.and_then(|it| it.fence).map(Into::into),
    ));
    tokio::spawn(manager::run(handle.clone(), config.manager));
    tokio::spawn(definitions::run(handle.clone()));
    tokio::spawn(metrics::sample(handle.clone(), raft.clone(), tls, admission));
    let serving = async {
        let served = service::serve(services, listener).await;
        shutdown.cancel();
        served.context("serving gRPC")
    };
    let leading = async {
        let led = driver.await.context("the driver panicked")?;
        // The others elect a leader once this one is silent, whatever clients keep open here.
        let stopped = raft.shutdown().await.context("the log panicked");
        led.and(stopped)
    };
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::warn!(%error, "cannot tell systemd that the coordinator is ready");
    }
    let (served, led) = tokio::join!(serving, leading);
    led.and(served)?;
    tracing::info!("coordinator stopped");
    Ok(())
}

/// Keeps the certificates current, or says that there are none.
fn keep_certificates_current(tls: Option<&Tls>) {
    match tls {
        Some(tls) => {
            tokio::spawn(tls.clone().keep_current());
        }
        None => {
            tracing::warn!("TLS is off: every caller that can reach the port has all permissions")
        }
    }
}

/// Cancels `shutdown` on SIGTERM or SIGINT.
fn stop_on_signal(shutdown: CancellationToken) -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate()).context("watching SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("watching SIGINT")?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("asked to stop");
        shutdown.cancel();
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_command_line_in_the_manual_is_read() {
        rackferry_manual::is_read_by::<super::Args>(&["rackferry-coordinator"]);
    }
}

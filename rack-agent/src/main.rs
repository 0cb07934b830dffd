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
use rackferry_agent::policy::Policy;
use rackferry_agent::{
    assess, daemon, keep_lock, keep_monitor, keep_names, keep_start, keep_status,
};
use rackferry_text::{print, settings};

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
    let args = rackferry_text::manual::or_exit(Args::try_parse());
    let workers = match args.command {
        Some(
            Command::KeepMonitor { .. }
            | Command::KeepNames { .. }
            | Command::KeepStart { .. }
            | Command::KeepStatus { .. }
            | Command::KeepLock { .. },
        ) => 1,
        _ => workers,
    };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build();
    let result = runtime.map_err(Into::into).and_then(|runtime| {
        let config = || {
            Config::load(&args.config)
                .map_err(|error| anyhow::Error::msg(settings::explain(&error)))
                .with_context(|| format!("settings in {}", args.config.display()))
        };
        match args.command {
            None => daemon::serve(&runtime, config()?, Policy::beside(&args.config)?),
            Some(Command::Vm(command)) => runtime.block_on(order::give(&config()?, command)),
            Some(Command::CheckRemoval) => runtime.block_on(async { removal::check(&args.config) }),
            Some(Command::Join { token }) => {
                runtime.block_on(enrol::join(&config()?, &token.parse()?))
            }
            Some(Command::Setup(asked)) => runtime.block_on(setup::run(asked, &args.config)),
            Some(Command::Sample { cpu, max_time, one_dedup_domain }) => {
                let secret = std::env::var_os("RACKFERRY_ASSESS_SECRET").unwrap_or_default();
                let secret = secret.into_encoded_bytes();
                let options =
                    assess::Options { cpu_percent: cpu.into(), max_time, secret, one_dedup_domain };
                std::thread::spawn(end_without_reader);
                let sample = runtime.block_on(assess::sample(options));
                // A thread may still wait for hung storage.
                runtime.shutdown_background();
                let text = serde_json::to_string_pretty(&sample?)?;
                writeln!(std::io::stdout(), "{text}").context("cannot write the sample")
            }
            Some(Command::KeepMonitor { folder, status }) => {
                runtime.block_on(keep_monitor(folder, status))
            }
            Some(Command::KeepNames { folder, status }) => {
                runtime.block_on(keep_names(folder, status))
            }
            Some(Command::KeepStart { folder, status }) => {
                runtime.block_on(keep_start(folder, status))
            }
            Some(Command::KeepStatus { folder, status }) => {
                let _runtime = runtime.enter();
                keep_status(folder, status)
            }
            Some(Command::KeepLock { folder, .. }) => {
                let _runtime = runtime.enter();
                keep_lock(folder)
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

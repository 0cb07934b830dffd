//! `rackferry-guest`: passes the steps of a suspension from a guest's port to its hooks and
//! applications. See docs/api/guest.md.
//!
//! The main thread owns the rules and waits for nothing but events. The port, the socket and calls
//! have threads of their own, so neither a host that is away nor a participant that hangs holds it
//! up.

mod addresses;
mod applications;
mod calls;
mod daemon;
mod holders;
mod hooks;
mod kept;
mod port;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, value_parser};

/// A package has the commit in its version.
const VERSION: &str = match option_env!("RACKFERRY_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

/// Suspends the applications of this guest while its group of VMs moves, and resumes them.
#[derive(Debug, Parser)]
#[command(version = VERSION)]
struct Arguments {
    /// Folder of programs that are called for each step
    #[arg(long, value_name = "FOLDER", default_value = "/etc/rackferry-guest/hooks.d")]
    hooks: PathBuf,
    /// Socket for applications. The daemon's state is kept beside it
    #[arg(long, value_name = "PATH", default_value = "/run/rackferry-guest/socket")]
    socket: PathBuf,
    /// End a suspension after this time without an order from the host
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = value_parser!(u32).range(2..))]
    lease: u32,
    /// Time that a hook or application has for a step, if that is less than the step's own limit
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Device or unix socket that leads to the host [default: the virtio-serial port
    /// org.rackferry.group.0]
    #[arg(long, value_name = "PATH")]
    port: Option<PathBuf>,
}

fn main() -> ExitCode {
    let Err(error) = daemon::run(Arguments::parse());
    log(format_args!("{error:#}"));
    ExitCode::FAILURE
}

/// Unlike `eprintln!`, this survives a log that has gone.
fn log(line: std::fmt::Arguments<'_>) {
    use std::io::Write;
    let _ = std::io::stderr().write_all(format!("rackferry-guest: {line}\n").as_bytes());
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_command_line_in_the_manual_is_read() {
        rackferry_manual::is_read_by::<super::Arguments>(&["rackferry-guest"]);
    }
}

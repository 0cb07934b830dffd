//! Cost of a VM's pages in agents: whole sessions between two processes over loopback, with QEMUs
//! of the benchmark's own making, beside a copy of the same bytes over TLS.
//! `cargo xtask bench pages` runs it.
//!
//! A round measures each way once, one after the other. Ratios are taken within a round, so that a
//! machine that gets slower in between changes little.

mod copy;
mod figures;
mod qemu;
mod sessions;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use clap::{Args, Parser, Subcommand};
use rackferry_model::{Compress, Dedup};
use rackferry_tls::{Authority, Identity, Role as Who, authority::LIFE};

use figures::{Figures, Round};

/// Names of the two hosts, as their certificates say them.
const HOSTS: [&str; 2] = ["near", "far"];

#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    role: Option<Role>,
    #[command(flatten)]
    load: Load,
    /// Rounds; the figures are medians.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Another build of this benchmark, measured in turn with this one.
    #[arg(long, value_name = "PROGRAM")]
    before: Option<PathBuf>,
    /// Print the figures as JSON.
    #[arg(long)]
    json: bool,
    /// What cargo says to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// What is moved, and how.
#[derive(Args, Clone)]
struct Load {
    /// Guest memory.
    #[arg(long, global = true, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(64..))]
    mib: u64,
    /// Files that the guest has in memory; default: noise, which neither shrinks nor repeats.
    #[arg(long, global = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Limit of the link in Mbit/s; 0: none.
    #[arg(long, global = true, default_value_t = 0)]
    limit: u64,
    #[arg(long, global = true, hide = true, default_value = "rack")]
    dedup: Dedup,
    #[arg(long, global = true, hide = true, default_value = "zstd")]
    compress: Compress,
}

impl Load {
    fn bytes(&self) -> u64 {
        self.mib << 20
    }
}

/// A process of the benchmark; it has what the others need in its folder.
#[derive(Subcommand)]
enum Role {
    #[command(hide = true)]
    Qemu { folder: PathBuf },
    #[command(hide = true)]
    Source { folder: PathBuf },
    #[command(hide = true)]
    Target { folder: PathBuf },
    #[command(hide = true)]
    CopyFrom { folder: PathBuf },
    #[command(hide = true)]
    CopyTo { folder: PathBuf },
}

fn main() {
    let arguments = Arguments::parse();
    let load = &arguments.load;
    match &arguments.role {
        Some(Role::Qemu { folder }) => qemu::run(folder, load),
        Some(Role::Source { folder }) => run(sessions::source(folder.clone(), load.clone())),
        Some(Role::Target { folder }) => run(sessions::target(folder.clone(), load.clone())),
        Some(Role::CopyFrom { folder }) => run(copy::from(folder.clone(), load.clone())),
        Some(Role::CopyTo { folder }) => run(copy::to(folder.clone(), load.clone())),
        None => compare(&arguments),
    }
}

/// With as many threads as an agent has.
fn run(work: impl Future<Output = Figures> + Send + 'static) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let figures = runtime.block_on(async { tokio::spawn(work).await }).expect("it does not panic");
    println!("{}", serde_json::to_string(&figures).expect("figures are plain"));
    // Tasks that wait for a connection's end are not waited for.
    std::process::exit(0);
}

fn compare(arguments: &Arguments) {
    let own = std::env::current_exe().expect("this program");
    let rounds: Vec<Round> = (0..arguments.rounds)
        .map(|_| {
            let mut round = Round {
                copy: pair(&own, &["copy-to", "copy-from"], arguments, &[]),
                ways: Vec::new(),
            };
            for (name, dedup, compress) in [
                ("as by default", "rack", "zstd"),
                ("without deduplication and compression", "off", "off"),
            ] {
                let how = ["--dedup", dedup, "--compress", compress];
                if let Some(before) = &arguments.before {
                    let figures = pair(before, &["target", "source", "qemu"], arguments, &how);
                    round.ways.push((format!("{name}, before"), figures));
                }
                let figures = pair(&own, &["target", "source", "qemu"], arguments, &how);
                round.ways.push((name.to_owned(), figures));
            }
            round
        })
        .collect();
    let summary = figures::summary(&rounds, arguments.load.bytes());
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&summary).expect("figures are plain"));
    } else {
        print!("{}", figures::table(&summary));
    }
}

/// Runs the processes of one way; the figures of the one that sends, and of the one that receives.
fn pair(program: &Path, roles: &[&str], arguments: &Arguments, how: &[&str]) -> [Figures; 2] {
    let folder = tempfile::tempdir().expect("a folder");
    let authority = Authority::create(folder.path()).expect("a CA");
    for name in HOSTS {
        let identity = Identity::new(Who::Agent, name);
        authority.issue(&folder.path().join(name), &identity, LIFE).expect("a certificate");
    }
    let Load { mib, files, limit, .. } = &arguments.load;
    let start = |role: &&str| {
        let mut command = Command::new(program);
        command.arg(role).arg(folder.path()).args(how);
        command.args(["--mib", &mib.to_string(), "--limit", &limit.to_string()]);
        for file in files {
            command.arg("--files").arg(file);
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("this program starts")
    };
    let mut started: Vec<Child> = roles.iter().map(start).collect();
    if roles.len() > 2 {
        let qemu = started.pop().map(|mut qemu| qemu.wait());
        assert!(matches!(qemu, Some(Ok(status)) if status.success()), "the played QEMUs failed");
    }
    let mut figures = started.into_iter().map(|child| {
        let output = child.wait_with_output().expect("it ends");
        assert!(output.status.success(), "a side of the benchmark failed: {}", output.status);
        serde_json::from_slice(&output.stdout).expect("figures")
    });
    let received = figures.next().expect("one receives");
    [figures.next().expect("one sends"), received]
}

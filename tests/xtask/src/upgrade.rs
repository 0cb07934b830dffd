//! `cargo xtask upgrade`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::runs_here;
use rackferry_tests::trials::upgrade::{self, Options};

use crate::run::{cargo, quiet, root, run as run_command, target};
use crate::test::{build_daemons, daemons};

#[derive(Args)]
pub struct Arguments {
    /// Commit to upgrade from, to the working tree.
    #[arg(long, value_name = "COMMIT", required_unless_present = "programs")]
    from: Option<String>,
    /// Folder with the daemons to upgrade from, instead of a commit.
    #[arg(long, value_name = "FOLDER", conflicts_with = "from")]
    programs: Option<PathBuf>,
    /// A folder with the daemons that replace them, instead of a release build of the working tree.
    #[arg(long, value_name = "FOLDER")]
    to: Option<PathBuf>,
    /// Hosts in each rack.
    #[arg(long, default_value_t = 6)]
    hosts: u8,
    /// Number of coordinators.
    #[arg(long, default_value_t = 3)]
    coordinators: u8,
    /// VMs on each host.
    #[arg(long, default_value_t = 4)]
    vms_per_host: usize,
    /// The VMs are domains of libvirt.
    #[arg(long)]
    libvirt: bool,
    /// Instead, move a local disk from an old agent to a new one, and back.
    #[arg(long)]
    disk: bool,
    /// Instead, run old and new coordinators in one cluster, and replace them in both directions.
    #[arg(long, conflicts_with_all = ["disk", "to"])]
    log: bool,
    /// Memory of each VM, MiB.
    #[arg(long, default_value_t = 128)]
    memory: u32,
    /// Interval of guests' heartbeats, milliseconds; a longer one spares a small machine.
    #[arg(long, value_name = "MS")]
    heartbeat: Option<u64>,
    /// Rate of the link between the racks.
    #[arg(long, default_value = "60mbit")]
    core: Rate,
}

/// Builds both, boots guests under the old daemons, and replaces one daemon after the other while
/// the guests move.
pub fn run(arguments: &Arguments) -> Result<()> {
    ensure!(runs_here("upgrade"), "this machine cannot run the lab");
    let old = match (&arguments.programs, &arguments.from) {
        (Some(programs), _) => programs.clone(),
        (None, from) => build(from.as_deref().context("--from COMMIT")?)?,
    };
    if arguments.log {
        let mut tests = cargo(["test", "--workspace", "--test", "all", "--quiet"]);
        let earlier = old.join("rackferry-coordinator").canonicalize()?;
        return run_command(tests.arg("mixed::").env("EARLIER_COORDINATOR", earlier));
    }
    let new = match &arguments.to {
        Some(programs) => programs.clone(),
        None => build_daemons().map(|()| target().join("release"))?,
    };
    if arguments.disk {
        upgrade::exchange_disk(&old, &new)?;
        println!("the disk has arrived equal in both directions");
        return Ok(());
    }
    let options = Options {
        hosts: arguments.hosts,
        coordinators: arguments.coordinators,
        vms_per_host: arguments.vms_per_host,
        libvirt: arguments.libvirt,
        memory_mib: arguments.memory,
        heartbeat: arguments.heartbeat.map(Duration::from_millis),
        core: arguments.core,
        old,
        new,
    };
    let report = upgrade::run(&options, &mut |line| println!("{line}"))?;
    let during = report.restarts.iter().filter(|(_, under_way)| *under_way > 0).count();
    println!(
        "{} of {} restarts while VMs were on their way; all {} VMs moved, {} of them not at the first attempt, in {:.1} s",
        during,
        report.restarts.len(),
        report.vms,
        report.again,
        report.whole.as_secs_f64()
    );
    Ok(())
}

/// Builds the daemons of a commit, in a working tree of their own.
pub fn build(commit: &str) -> Result<PathBuf> {
    let folder = target().join("upgrade");
    let (tree, built) = (folder.join("tree"), folder.join("target"));
    let git = |arguments: &[&str]| {
        let mut command = Command::new("git");
        command.current_dir(root()).args(arguments);
        command
    };
    // Cargo would build the workspace's crates again, because each new tree has new times.
    let (note, programs) = (built.join("commit"), built.join("release"));
    let hash = quiet(&mut git(&["rev-parse", "--verify", &format!("{commit}^{{commit}}")]))?;
    if fs::read_to_string(&note).is_ok_and(|noted| noted == hash) {
        return Ok(programs);
    } else if note.exists() {
        fs::remove_file(&note)?;
    }
    remove(&tree, &git)?;
    let path = tree.to_string_lossy();
    quiet(&mut git(&["worktree", "add", "--detach", "--force", &path, commit]))?;
    let mut command = cargo(["build", "--release", "--quiet"]);
    command.args(daemons()).current_dir(&tree).env("CARGO_TARGET_DIR", &built);
    let outcome = run_command(&mut command);
    remove(&tree, &git)?;
    outcome?;
    fs::write(note, hash)?;
    Ok(programs)
}

fn remove(tree: &Path, git: &dyn Fn(&[&str]) -> Command) -> Result<()> {
    if tree.exists() {
        quiet(&mut git(&["worktree", "remove", "--force", &tree.to_string_lossy()]))?;
    }
    Ok(())
}

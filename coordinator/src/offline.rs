//! Commands for a stopped coordinator: `recover` and `restore`.

use std::{
    fs,
    io::{BufRead, IsTerminal, Write},
    path::{Path, PathBuf},
};

use anyhow::{Context, bail, ensure};
use clap::Subcommand;
use rackferry_text::print;

use crate::{
    clock,
    config::{Config, Members},
    raft::{SNAPSHOT_LIMIT, backup, offline},
};

/// Commands on the files of a stopped coordinator.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Continue with this coordinator alone after the majority of the cluster is lost for good.
    ///
    /// Stop this coordinator first. It becomes the only member of a new cluster and keeps its own
    /// log; entries that only the lost coordinators have are lost. VMs are taken from the reports
    /// of agents; running migrations and evacuations are forgotten.
    Recover {
        /// Required. Confirms that the other coordinators are off for good, or that their folders
        /// will be emptied first.
        #[arg(long, required = true)]
        force_single: bool,
        /// Do not ask; needed without a terminal.
        #[arg(long, short)]
        yes: bool,
    },
    /// Create a coordinator from a backup (`rackferry cluster backup`), as the only member of a new
    /// cluster.
    ///
    /// VMs are taken from the reports of agents; migrations, evacuations and tokens are not
    /// restored.
    Restore {
        /// Backup file.
        file: PathBuf,
        /// New or empty folder to restore to; default: `storage.dir` of the settings.
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
}

/// Runs a command to its end.
pub fn run(command: Command, config: &Config) -> anyhow::Result<()> {
    let members = config.members().context("the settings")?;
    let dir = match &command {
        Command::Restore { data_dir: Some(dir), .. } => dir,
        _ => &config.storage.dir,
    };
    if offline::finish(dir)? {
        print::line("completed the interrupted command; now start the coordinator");
        return Ok(());
    }
    match &command {
        Command::Recover { yes, .. } => recover(dir, &members, *yes),
        Command::Restore { file, .. } => restore(file, dir, &members),
    }
}

fn unix_seconds() -> u64 {
    clock::unix().as_secs()
}

fn recover(dir: &Path, members: &Members, yes: bool) -> anyhow::Result<()> {
    let found = offline::examine(dir, members.id)?;
    let last = found.seed.last.index;
    let term = found.seed.last.leader_id.term;
    let committed = found.committed.unwrap_or_default();
    print::note(format_args!(
        "coordinator {} of the cluster {}: its log ends with entry {last} of term {term}. Entries up to {committed} are known \
         to be committed; later ones are kept as if they were.\nEntries after {last}, which only the lost coordinators have, \
         are lost.\nThe other coordinators must never start with their old folders: stop them, and empty their folders before \
         they join again.",
        members.id, found.cluster
    ));
    if !yes {
        confirm("recover")?;
    }
    let incarnation = offline::incarnation_after(&found.seed.records, unix_seconds());
    let before = offline::begin_anew(dir, members.id, &members.addr, found.seed, incarnation)?;
    print::line(format_args!(
        "coordinator {} is the only member of a new cluster (incarnation {incarnation}); the old files are in {}.\n\
         Start it, and once agents are connected, run: rackferry doctor\nAdd other coordinators with empty folders, \
         cluster.join and new numbers.",
        members.id,
        before.display()
    ));
    Ok(())
}

fn restore(file: &Path, dir: &Path, members: &Members) -> anyhow::Result<()> {
    let size = fs::metadata(file).with_context(|| format!("reading {}", file.display()))?.len();
    ensure!(size <= SNAPSHOT_LIMIT, "{} is larger than a backup can be", file.display());
    let bytes = fs::read(file).with_context(|| format!("reading {}", file.display()))?;
    let backup = backup::read(&bytes).with_context(|| format!("reading {}", file.display()))?;
    offline::empty_folder(dir)?;
    let age = unix_seconds().saturating_sub(backup.taken_unix_ms / 1000);
    let incarnation = offline::incarnation_after(&backup.seed.records, unix_seconds());
    let last = backup.seed.last.index;
    offline::begin_anew(dir, members.id, &members.addr, backup.seed, incarnation)?;
    print::line(format_args!(
        "coordinator {} has the backup of the cluster {}, {age} s old, up to entry {last}, as the only member of a new \
         cluster (incarnation {incarnation}).\nRepeat the changes made since the backup: expelled certificates, dead hosts, \
         cordons, limits, the inventory. Then start it, and once agents are connected, run: rackferry doctor",
        members.id, backup.cluster
    ));
    Ok(())
}

/// Asks for a word, for what cannot be taken back.
fn confirm(word: &str) -> anyhow::Result<()> {
    let asks = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    ensure!(asks, "there is no terminal to ask at: use --yes to go ahead without asking");
    let mut shown = std::io::stderr();
    write!(shown, "Type {word} to continue: ")?;
    shown.flush()?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    if answer.trim() != word {
        bail!("declined: nothing was changed");
    }
    Ok(())
}

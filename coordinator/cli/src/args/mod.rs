//! Command-line arguments of `rackferry`.

mod assess;
mod balance;
mod behind;
mod certificate;
mod check;
mod cluster;
mod dashboard;
mod evacuation;
mod events;
mod help;
mod host;
mod how;
mod inventory;
mod migration;
mod preparation;
mod protection;
mod rack;
mod trace;
mod vm;

use std::ffi::OsString;

pub use assess::Assess;
pub use balance::{Batch, Rebalance};
pub use certificate::{Certificate, Init, Issue, IssuedRole, Setup, Token};
pub use check::{Check, Doctor};
use clap::{
    ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum, error::ErrorKind,
};
pub use cluster::Cluster;
pub use dashboard::Dashboard;
pub use evacuation::{Apply, Cancel, Evacuate, Evacuation, Plan, Report, Restore, Status};
pub use events::{Events, Search};
pub use host::{Cordon, Host, Places};
pub use how::{Follow, How, HowSingly, WaitFor};
pub use inventory::{Inventory, Limit};
pub use migration::{ForceSwitchover, Migrate, Migration};
pub use preparation::{Prepare, Unprepare};
pub use protection::{Failover, Protect, Protection, Recover, Unprotect};
pub use rack::Rack;
use rackferry_model::name::{PLACES_LIMIT, VMS_LIMIT};
use rackferry_text::{list::Names, manual::Manual};
pub use trace::Trace;
pub use vm::{SomeVms, Vm};

/// This program's version. Packages say of which commit it is.
const VERSION: &str = match option_env!("RACKFERRY_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

/// Rackferry empties racks: it live-migrates their VMs to other racks.
#[derive(Debug, Parser)]
#[command(name = "rackferry", version = VERSION)]
pub struct Args {
    /// Addresses of coordinators; one is enough, it names the leader.
    #[arg(
        long,
        global = true,
        env = "RACKFERRY_COORDINATOR",
        value_name = "ADDR,...",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400"
    )]
    pub coordinator: Vec<String>,
    /// Folder of your certificate, or `off` for a site without TLS; default: `~/.config/rackferry`.
    #[arg(long, global = true, env = "RACKFERRY_TLS", value_name = "DIR|off")]
    pub tls: Option<String>,
    /// Output format.
    #[arg(long, short, global = true, value_enum, default_value_t)]
    pub output: Output,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

impl Args {
    /// Reads a command line.
    pub fn read(
        line: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<Self, clap::Error> {
        let mut command = help::grouped(Self::command());
        let matches = command.try_get_matches_from_mut(line)?;
        let misplaced = matches.subcommand().and_then(|(_, it)| behind::misplaced(it));
        match misplaced.or_else(|| how::conflict(&matches)) {
            Some(why) => Err(command.error(ErrorKind::ArgumentConflict, why)),
            None => match too_many(&matches) {
                Some(why) => Err(command.error(ErrorKind::TooManyValues, why)),
                None => Self::from_arg_matches(&matches),
            },
        }
    }
}

/// Counts the names of every argument, before a command expands its ranges.
fn too_many(matches: &ArgMatches) -> Option<String> {
    let of_argument = |id: &clap::Id| {
        let lists = matches.try_get_many::<Names>(id.as_str()).ok()??;
        let limit = if id == "exclude" { VMS_LIMIT } else { PLACES_LIMIT };
        Some(Names::at_most(lists, limit).err()?.to_string())
    };
    matches.ids().find_map(of_argument).or_else(|| too_many(matches.subcommand()?.1))
}

/// Output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Tables, for people.
    #[default]
    Table,
    /// JSON, for programs.
    Json,
    /// JSON, one line per answer; while a command waits, one line per snapshot.
    Ndjson,
}

/// The command.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Move every VM off racks or hosts.
    #[command(visible_alias = "drain")]
    Evacuate(Evacuate),
    /// Plan an evacuation, and write a plan file for apply.
    ///
    /// Exit code 3: a VM cannot move; 4: VMs are left out.
    Plan(Plan),
    /// Start the migrations of a plan file, unless the site has changed since.
    Apply(Apply),
    /// Send the memory and disks of VMs ahead, so that their evacuation takes less time.
    ///
    /// No VM is paused or changed, no host is cordoned, and any migration comes first. Evacuate,
    /// plan and apply use it by themselves. Run it again to refresh now, or to add new VMs; its
    /// options replace the earlier ones.
    ///
    /// Exit code 4: a VM is left out, or could not be prepared.
    Prepare(Prepare),
    /// End preparations: the targets drop what was sent ahead.
    Unprepare(Unprepare),
    /// Bring the VMs that evacuations have moved back to their former hosts.
    ///
    /// Each VM returns from wherever it is now. The link limits of the evacuations hold again,
    /// unless --link-limit names another limit for a link, or off.
    Restore(Restore),
    /// Balance the load of hosts, or empty some of them.
    Rebalance(Rebalance),
    /// List, show or cancel the batches of moves that load balancers submit.
    #[command(subcommand)]
    Batch(Batch),
    /// Move one VM.
    Migrate(Migrate),
    /// Keep a backup of a running VM on another host, which takes over if the VM's host dies.
    Protect(Protect),
    /// Remove the backup of a VM.
    Unprotect(Unprotect),
    /// Continue a protected VM on its backup's host.
    Failover(Failover),
    /// Restart the VMs of a dead host elsewhere; a fence program powers it off first.
    ///
    /// Domains boot with the disks that were saved when their agent was last heard. If one has got a
    /// snapshot or another disk since, start it by hand first: a boot may ruin its newer data.
    Recover(Recover),
    /// List protected VMs.
    #[command(subcommand)]
    Protection(Protection),
    /// Estimate what evacuating this host would send with stock QEMU and with Rackferry.
    ///
    /// Needs no site, and changes nothing. Exit code 3: a VM cannot move.
    Assess(Assess),
    /// Check whether VMs can move, without moving them (exit code 3: a VM cannot move).
    Check(Check),
    /// List the site's problems: leftovers, uncertain owners, agents, clocks, certificates.
    Doctor(Doctor),
    /// Show evacuations.
    Status(Status),
    /// Print how an evacuation has ended, or write it as HTML or CSV (proves no host empty).
    Report(Report),
    /// Watch and steer the site in a browser.
    Dashboard(Dashboard),
    /// List or show migrations.
    #[command(subcommand)]
    Migration(Migration),
    /// Cancel an evacuation, a migration or a batch of moves.
    ///
    /// VMs that have not switched over stay on their hosts.
    Cancel(Cancel),
    /// Complete a migration whatever the VM's downtime.
    ///
    /// The VM is paused as soon as all its memory has been copied once; what has changed since
    /// follows during the downtime, or by post-copy if the migration allows that.
    ForceSwitchover(ForceSwitchover),
    /// Pause an evacuation: running migrations finish, no new ones start.
    Pause(Evacuation),
    /// Resume a paused evacuation.
    Resume(Evacuation),
    /// Set or show the bandwidth limits of links.
    #[command(subcommand)]
    Limit(Limit),
    /// Cordon hosts: they accept no more VMs.
    Cordon(Cordon),
    /// Uncordon hosts: they accept VMs again. A host with a reason of its own must be named.
    Uncordon(Places),
    /// Import, show or check the inventory of racks, hosts and links.
    #[command(subcommand)]
    Inventory(Inventory),
    /// List or show VMs, show or accept their specs, or forget dead VMs.
    #[command(subcommand)]
    Vm(Vm),
    /// List or show hosts, declare them dead, or forget them.
    #[command(subcommand)]
    Host(Host),
    /// Show how much memory content the VMs of a rack share.
    #[command(subcommand)]
    Rack(Rack),
    /// Record memory statistics of VMs for the traffic simulator.
    #[command(subcommand)]
    Trace(Trace),
    /// Show the event log: requests with their callers and outcomes, and incidents.
    Events(Events),
    /// Show or change the cluster of coordinators.
    #[command(subcommand)]
    Cluster(Cluster),
    /// Make this host the coordinator of a new site, and print the line that adds a host to it.
    Setup(Setup),
    /// Create the CA of a new site and its first certificates.
    Init(Init),
    /// Issue a certificate to a person or a coordinator; needs the folder of the CA.
    Issue(Issue),
    /// Create tokens with which hosts join the site.
    #[command(subcommand)]
    Token(Token),
    /// Expel (revoke) certificates, readmit them, or list the expelled ones.
    #[command(subcommand)]
    Certificate(Certificate),
    /// Print a completion script, or man pages.
    #[command(flatten)]
    Manual(Manual),
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1;

    use super::*;

    #[test]
    fn the_definition_holds() {
        Args::command().debug_assert();
    }

    #[test]
    fn every_command_line_in_the_manual_is_read() {
        rackferry_manual::is_read_by::<Args>(&["rackferry"]);
    }

    #[test]
    fn too_many_names_are_refused_with_the_limit() {
        for (line, limit) in [
            ("cordon h[1-600] g[1-600]", 1000),
            ("evacuate a --to h[1-1001]", 1000),
            ("trace record h[1-1001]", 1000),
            ("recover h --to h[1-1001]", 1000),
            ("plan a --exclude a[1-4096],b[1-4096],c[1-4096],d[1-4096],e[1-4096]", 20_000),
        ] {
            let refused = Args::read(format!("rackferry {line}").split(' ')).expect_err(line);
            assert!(refused.to_string().contains(&format!("limit of {limit};")), "{refused}");
        }
        assert!(Args::read("rackferry plan h[1-1000] --exclude v[1-4096]".split(' ')).is_ok());
    }

    #[test]
    fn drain_is_evacuate() {
        let args = Args::try_parse_from([
            "rackferry",
            "drain",
            "r1",
            "h9",
            "--to",
            "r2,r3",
            "--dedup",
            "off",
            "--max-downtime",
            "1s",
        ])
        .unwrap();
        let Command::Evacuate(evacuate) = args.command else { panic!("not evacuate") };
        let request = evacuate.what.request("7".to_owned());
        assert!(request.link_limits.is_empty());
        assert_eq!(request.sources, ["r1", "h9"]);
        assert_eq!(request.targets, ["r2", "r3"]);
        let options = request.options.expect("they are given");
        assert_eq!(options.dedup(), v1::DedupMode::Off);
        assert_eq!(options.max_downtime_ms, 1000);
        assert_eq!(options.disruption(), v1::Disruption::Unspecified, "policies decide");
    }

    #[test]
    fn there_may_be_more_than_one_coordinator() {
        let args = ["rackferry", "cluster", "status", "--coordinator", "a:1,b:1"];
        assert_eq!(Args::try_parse_from(args).unwrap().coordinator, ["a:1", "b:1"]);
    }

    #[test]
    fn wrong_usage_is_code_2() {
        let wrong = Args::try_parse_from(["rackferry", "evacuate"]).unwrap_err();
        assert_eq!(wrong.exit_code(), 2);
    }
}

//! The commands, one module for each group.

mod assess;
mod balance;
mod cancel;
mod certificate;
mod certificates;
mod check;
mod cluster;
mod confirm;
mod doctor;
mod evacuate;
mod events;
mod follow;
mod gone;
mod hold;
mod inventory;
mod list;
mod manual;
mod migration;
mod plan;
mod preparation;
mod protection;
mod recover;
mod report;
mod restore;
mod setup;
mod simulate;
mod some_vms;
mod spec;
mod status;
mod trace;
mod watch;
mod watch_one;

use rackferry_client::{Client, Coordinators, Error};
use rackferry_text::{
    list::{Names, items},
    print,
};

use crate::{
    args::{Args, Cluster, Command, Host, Inventory, Output, Protection, Rack, Trace, Vm},
    dashboard,
    exit::{Code, Failure},
    progress::Shown,
    render,
};

/// What every command needs.
pub struct Context {
    /// The coordinator.
    pub client: Client,
    /// How to print.
    pub output: Output,
}

/// Runs a command to its end. Not cancel safe: it owns the terminal.
pub async fn run(args: Args) -> Result<Code, Failure> {
    let Args { coordinator, tls, output, command } = args;
    // These need no coordinator; certificates are made before there is one.
    match &command {
        Command::Inventory(Inventory::Check { file }) => return inventory::check(file, output),
        Command::Assess(args) => return assess::run(args, output),
        Command::Init(init) => return certificates::init(init, output),
        Command::Setup(args) => return setup::run(args, output).await,
        Command::Issue(issue) => return certificates::issue(issue, output),
        Command::Manual(command) => return manual::show(command),
        _ => {}
    }
    confirm::check(&command, output)?;
    let addresses: Vec<_> =
        coordinator.iter().flat_map(|one| items(one)).map(str::to_owned).collect();
    if addresses.is_empty() {
        return Err(Error::Address("nothing".to_owned()).into());
    }
    let coordinators = Coordinators { addresses, tls: certificates::own(tls.as_deref())? };
    // The cluster can be shown without a leader, too.
    let client = match command {
        Command::Cluster(Cluster::Status) => Client::connect_any(coordinators).await?,
        _ => Client::connect(coordinators).await?,
    };
    Box::pin(connected(&Context { client, output }, command)).await
}

async fn connected(context: &Context, command: Command) -> Result<Code, Failure> {
    match command {
        Command::Evacuate(evacuate) => evacuate::run(context, evacuate).await,
        Command::Plan(plan) => plan::plan(context, plan).await,
        Command::Apply(apply) => plan::apply(context, apply).await,
        Command::Prepare(args) => preparation::prepare(context, args).await,
        Command::Unprepare(args) => preparation::unprepare(context, args).await,
        Command::Restore(restore) => restore::run(context, restore).await,
        Command::Rebalance(args) => balance::rebalance(context, args).await,
        Command::Batch(args) => balance::batch(context, args).await,
        Command::Migrate(migrate) => migration::start(context, migrate).await,
        Command::Protect(args) => protection::protect(context, args).await,
        Command::Unprotect(args) => protection::unprotect(context, args).await,
        Command::Failover(args) => protection::fail_over(context, args).await,
        Command::Recover(args) => recover::run(context, args).await,
        Command::Protection(Protection::List) => protection::list(context).await,
        Command::Check(check) => check::run(context, check).await,
        Command::Doctor(doctor) => doctor::run(context, doctor).await,
        Command::Status(status) => status::run(context, status).await,
        Command::Report(args) => report::run(context, args).await,
        Command::Dashboard(args) => dashboard::run(&context.client, args, context.output).await,
        Command::Host(Host::Show { host }) => list::host(context, &host).await,
        Command::Migration(migration) => migration::run(context, migration).await,
        Command::Cancel(cancel) => cancel::run(context, cancel).await,
        Command::ForceSwitchover(args) => {
            migration::force_switchover(context, args.migration).await
        }
        Command::Pause(args) => hold::pause(context, args.evacuation, true).await,
        Command::Resume(args) => hold::pause(context, args.evacuation, false).await,
        Command::Cordon(args) => hold::cordon(context, args).await,
        Command::Uncordon(args) => hold::uncordon(context, args).await,
        Command::Limit(limit) => inventory::limit(context, limit).await,
        Command::Inventory(inventory) => inventory::run(context, inventory).await,
        Command::Vm(Vm::Show { vm }) => list::vm(context, vm).await,
        Command::Vm(Vm::Forget { vms, yes }) => gone::forget_vms(context, vms, yes).await,
        Command::Vm(Vm::Spec { vm }) => spec::show(context, vm).await,
        Command::Vm(Vm::AcceptSpec { vms, yes }) => spec::accept(context, vms, yes).await,
        Command::Host(Host::DeclareDead { host, yes }) => {
            gone::declare_dead(context, host, yes).await
        }
        Command::Host(Host::Forget { host }) => gone::forget_host(context, host).await,
        Command::Vm(Vm::List { rack, host, selector }) => {
            list::vms(context, &rack, &host, &selector.unwrap_or_default()).await
        }
        Command::Host(Host::List { rack }) => list::hosts(context, rack).await,
        Command::Trace(Trace::Record { places, out, force }) => {
            trace::record(context, Names::all(places), &out, force).await
        }
        Command::Rack(Rack::Show { rack }) => list::rack(context, rack).await,
        Command::Events(args) => events::run(context, args).await,
        Command::Cluster(cluster) => cluster::run(context, cluster).await,
        Command::Token(token) => certificate::token(context, token).await,
        Command::Certificate(args) => certificate::run(context, args).await,
        Command::Assess(_)
        | Command::Setup(_)
        | Command::Init(_)
        | Command::Issue(_)
        | Command::Manual(_) => {
            unreachable!("done without a coordinator")
        }
    }
}

impl Context {
    /// Prints the one or the other. Returns whether somebody may read more.
    pub fn print(&self, table: impl FnOnce() -> String, json: impl FnOnce() -> String) -> bool {
        print(self.output, table, json)
    }

    /// Prints one of several snapshots, if each shall be printed. The command ends when nobody
    /// reads them; the work goes on.
    pub fn print_snapshot(&self, json: impl FnOnce() -> String) {
        if self.output == Output::Ndjson && !print::line(render::json::line(&json())) {
            std::process::exit(print::exit_code(Code::StillRunning as u8).into());
        }
    }

    /// How work is shown while it goes on.
    pub fn shown(&self) -> Shown {
        use std::io::IsTerminal;
        match self.output {
            Output::Ndjson => Shown::Not,
            Output::Table if std::io::stderr().is_terminal() => Shown::Bars,
            Output::Table | Output::Json => Shown::Lines,
        }
    }
}

/// Another of our programs: in the folder of this one, as in packages and builds, or else in `PATH`.
fn program(name: &str) -> std::path::PathBuf {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(name));
    beside.filter(|path| path.exists()).unwrap_or_else(|| name.into())
}

fn print(output: Output, table: impl FnOnce() -> String, json: impl FnOnce() -> String) -> bool {
    print::line(match output {
        Output::Table => table(),
        Output::Json => json(),
        Output::Ndjson => render::json::line(&json()),
    })
}

fn warn(warnings: impl IntoIterator<Item = impl std::fmt::Display>) {
    warnings.into_iter().for_each(|one| print::note(format_args!("warning: {one}")));
}

/// Prints what the checks of VMs warn of, for whoever has not run `check` or `plan`.
fn warn_of_checks(checks: &[rackferry_model::view::VmCheck]) {
    let warnings = render::plan::warnings(checks);
    if !warnings.is_empty() {
        print::note(warnings.trim_start_matches('\n'));
    }
}

/// Names targets whose cordon ends because they are targets.
fn tell_uncordoned(hosts: &[String], is_plan: bool) {
    if !hosts.is_empty() {
        print::note(render::plan::uncordoned(hosts, is_plan));
    }
}

/// The user's id, or a new one.
fn request_id(given: Option<String>) -> String {
    given.unwrap_or_else(|| uuid::Uuid::new_v4().to_string())
}

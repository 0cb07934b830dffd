//! The commands, one module for each group.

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
mod force;
mod gone;
mod hold;
mod inventory;
mod limit;
mod list;
mod manual;
mod migrate;
mod migration;
mod plan;
mod protection;
mod rack;
mod recover;
mod restore;
mod simulate;
mod spec;
mod status;
mod token;
mod trace;
mod vm;
mod watch;
mod watch_one;

use rackferry_proto::{Reason, reason_of};
use rackferry_text::{
    list::{Names, items},
    print,
};
use tonic::Status;

use crate::{
    args::{Args, Cluster, Command, Host, Inventory, Output, Protection, Rack, Trace, Vm},
    client::{Client, Coordinators},
    exit::{Code, Failure},
    progress::Shown,
    render,
};

/// What every command needs.
pub struct Context {
    /// The coordinator.
    pub client: Client,
    pub coordinators: Coordinators,
    /// How to print.
    pub output: Output,
}

/// Runs a command to its end. Not cancel safe: it owns the terminal.
pub async fn run(args: Args) -> Result<Code, Failure> {
    let Args { coordinator, tls, output, command } = args;
    // These need no coordinator; certificates are made before there is one.
    match &command {
        Command::Inventory(Inventory::Check { file }) => return inventory::check(file, output),
        Command::Init(init) => return certificates::init(init, output),
        Command::Issue(issue) => return certificates::issue(issue, output),
        Command::Manual(command) => return manual::show(command),
        _ => {}
    }
    confirm::check(&command, output)?;
    let addresses: Vec<_> =
        coordinator.iter().flat_map(|one| items(one)).map(str::to_owned).collect();
    if addresses.is_empty() {
        return Err(Failure::Address("nothing".to_owned()));
    }
    let coordinators = Coordinators { addresses, tls: certificates::own(tls.as_deref())? };
    // The cluster can be shown without a leader, too.
    let client = match command {
        Command::Cluster(Cluster::Status) => Client::connect_any(&coordinators).await?,
        _ => Client::connect(&coordinators).await?,
    };
    let context = Context { client, coordinators, output };
    match command {
        Command::Evacuate(evacuate) => evacuate::run(&context, evacuate).await,
        Command::Plan(plan) => plan::plan(&context, plan).await,
        Command::Apply(apply) => plan::apply(&context, apply).await,
        Command::Restore(restore) => restore::run(&context, restore).await,
        Command::Rebalance(args) => balance::rebalance(&context, args).await,
        Command::Batch(args) => balance::batch(&context, args).await,
        Command::Migrate(migrate) => migrate::run(&context, migrate).await,
        Command::Protect(args) => protection::protect(&context, args).await,
        Command::Unprotect(args) => protection::unprotect(&context, args).await,
        Command::Failover(args) => protection::fail_over(&context, args).await,
        Command::Recover(args) => recover::run(&context, args).await,
        Command::Protection(Protection::List) => protection::list(&context).await,
        Command::Check(check) => check::run(&context, check).await,
        Command::Doctor(doctor) => doctor::run(&context, doctor).await,
        Command::Status(status) => status::run(&context, status).await,
        Command::Migration(migration) => migration::run(&context, migration).await,
        Command::Cancel(cancel) => cancel::run(&context, cancel).await,
        Command::ForceSwitchover(args) => force::run(&context, args.migration).await,
        Command::Pause(args) => hold::pause(&context, args.evacuation, true).await,
        Command::Resume(args) => hold::pause(&context, args.evacuation, false).await,
        Command::Cordon(args) => hold::cordon(&context, Names::all(args.places), true).await,
        Command::Uncordon(args) => hold::cordon(&context, Names::all(args.places), false).await,
        Command::Limit(limit) => limit::run(&context, limit).await,
        Command::Inventory(inventory) => inventory::run(&context, inventory).await,
        Command::Vm(Vm::Show { vm }) => vm::show(&context, vm).await,
        Command::Vm(Vm::Forget { vm }) => gone::forget_vm(&context, vm).await,
        Command::Vm(Vm::Spec { vm }) => spec::show(&context, vm).await,
        Command::Vm(Vm::AcceptSpec { vm, yes }) => spec::accept(&context, vm, yes).await,
        Command::Host(Host::DeclareDead { host, yes }) => {
            gone::declare_dead(&context, host, yes).await
        }
        Command::Host(Host::Forget { host }) => gone::forget_host(&context, host).await,
        Command::Vm(Vm::List { rack, host }) => list::vms(&context, rack, host).await,
        Command::Host(Host::List { rack }) => list::hosts(&context, rack).await,
        Command::Trace(Trace::Record { places, out, force }) => {
            trace::record(&context, Names::all(places), &out, force).await
        }
        Command::Rack(Rack::Show { rack }) => rack::show(&context, rack).await,
        Command::Events(args) => events::run(&context, args).await,
        Command::Cluster(cluster) => cluster::run(&context, cluster).await,
        Command::Token(token) => token::run(&context, token).await,
        Command::Certificate(args) => certificate::run(&context, args).await,
        Command::Init(_) | Command::Issue(_) | Command::Manual(_) => {
            unreachable!("done without a coordinator")
        }
    }
}

/// How often a call is made again at another leader.
const LEADERS: u32 = 3;

impl Context {
    /// Calls the leader; if it leads no more, the next one. What is called says the same when it is
    /// called again.
    pub async fn call<T>(
        &self,
        call: impl AsyncFn(Client) -> Result<T, Status>,
    ) -> Result<T, Failure> {
        let mut client = self.client.clone();
        for _ in 0..LEADERS {
            match call(client).await {
                Err(status) if self.leads_no_more(&status) => {}
                answer => return Ok(answer?),
            }
            client = Client::connect(&self.coordinators).await?;
        }
        Ok(call(client).await?)
    }

    /// Every row of a list that comes in pages: `call` asks for the page behind a token, and gives
    /// its rows and the next token, empty after the last.
    pub async fn pages<T>(
        &self,
        call: impl AsyncFn(Client, String) -> Result<(Vec<T>, String), Status>,
    ) -> Result<Vec<T>, Failure> {
        let (mut rows, mut token) = (Vec::new(), String::new());
        loop {
            let page = async |client: Client| call(client, token.clone()).await;
            let (more, next) = self.call(page).await?;
            rows.extend(more);
            if next.is_empty() {
                return Ok(rows);
            }
            token = next;
        }
    }

    /// A coordinator that says so, or that is gone while there are others.
    fn leads_no_more(&self, status: &Status) -> bool {
        match reason_of(status) {
            Some(reason) => reason == Reason::NotLeader,
            None => {
                self.coordinators.addresses.len() > 1 && status.code() == tonic::Code::Unavailable
            }
        }
    }

    /// Prints the one or the other. Returns whether somebody may read more.
    pub fn print(&self, table: impl FnOnce() -> String, json: impl FnOnce() -> String) -> bool {
        print(self.output, table, json)
    }

    /// Prints one of several snapshots, if each shall be printed. The command ends when nobody
    /// reads them; the work goes on.
    pub fn print_snapshot(&self, json: impl FnOnce() -> String) {
        if self.output == Output::Ndjson && !print::line(render::json::line(&json())) {
            std::process::exit(Code::StillRunning as i32);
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

fn print(output: Output, table: impl FnOnce() -> String, json: impl FnOnce() -> String) -> bool {
    print::line(match output {
        Output::Table => table(),
        Output::Json => json(),
        Output::Ndjson => render::json::line(&json()),
    })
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

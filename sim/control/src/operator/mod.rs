//! The simulated operator: uses every command of the site at random, and repeats requests that get
//! no answer. Load balancers ask beside it.

mod act;
mod balance;
mod call;
mod doctor;
mod hold;
mod maintenance;
mod unsafe_virsh;
mod virsh;

use std::collections::BTreeMap;

use rackferry_fleet::{
    BatchId, BatchRequest, Effect, EvacuationId, EvacuationRequest, Fleet, HostName, Installation,
    Link, LinkLimit, MigrationId, MigrationRequest, Moment, Plan, PreparationRequest,
    RestoreRequest, TokenRecord, Topology, VmName,
};

pub use self::maintenance::RollCall;
use crate::clock::SECOND;
use crate::jobs::members;

/// Number of a call.
pub type CallId = usize;
/// How often an unanswered call is made again.
const TRIES: u32 = 8;

/// What is asked for.
#[derive(Clone, Debug)]
pub enum Request {
    /// Empty a rack.
    Evacuate(EvacuationRequest),
    /// Move one VM.
    Migrate(MigrationRequest),
    /// Move what a balancer wants.
    Batch(BatchRequest),
    /// Stop a batch.
    CancelBatch(BatchId),
    /// Stop an evacuation.
    Cancel(EvacuationId),
    /// Stop one move.
    CancelMigration(MigrationId),
    /// Import an inventory with one link between the racks; with it, that the first two VMs are
    /// kept apart or not, and that there is a group or not.
    Import(bool, bool),
    /// Set the limit of that link, or remove it.
    Limit(Option<LinkLimit>),
    /// Let the VM of a move be stopped for as long as it takes.
    Force(MigrationId),
    /// Pause an evacuation, or let it go on.
    Pause(EvacuationId, bool),
    /// Cordon a rack or a host, or end that.
    Cordon(String, bool),
    /// Declare a host dead.
    DeclareDead(HostName, Option<Installation>),
    /// Forget a host that was declared dead.
    ForgetHost(HostName),
    /// Forget a VM that died.
    ForgetVm(VmName),
    /// Register the spec of a VM that its owner reports, if it is still this text.
    AcceptSpec(VmName, String),
    /// Remove what is left over.
    Repair,
    /// Plan an evacuation, and start nothing.
    Plan(EvacuationRequest),
    /// Start exactly what was planned.
    Apply(EvacuationRequest, Plan),
    /// Bring the VMs of an evacuation back.
    Restore(RestoreRequest),
    /// Send the content of a rack's VMs ahead.
    Prepare(PreparationRequest),
    /// End that for a rack.
    Unprepare(String),
    /// Say which hosts an evacuation has emptied, if they are still empty.
    Emptied(EvacuationId, RollCall),
    /// Hand out a token with this digest to a host.
    Token(HostName, String),
    /// A host uses a token up.
    UseToken(HostName, String),
}

/// What is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// It is under way, or was already.
    Evacuation(EvacuationId),
    /// A single move is under way, or was already.
    Migration(MigrationId),
    /// A batch is under way, or was already.
    Batch(BatchId),
    /// It is stopped, or will be.
    Cancelled,
    /// It is so now.
    Done,
    /// It would do this.
    Planned(Plan),
    /// These hosts are empty.
    Empty(Vec<HostName>),
    /// No.
    Refused(String),
}

/// A request and what became of it.
#[derive(Debug)]
pub struct Call {
    /// What was asked for.
    pub request: Request,
    /// The answer that arrived.
    pub reply: Option<Reply>,
    tries: u32,
}

/// The operators, and what they know together.
#[derive(Debug, Default)]
pub struct Operator {
    /// All calls so far.
    pub calls: Vec<Call>,
    /// Evacuations it was told of.
    pub evacuations: Vec<EvacuationId>,
    /// Moves it was told of.
    pub migrations: Vec<MigrationId>,
    /// Batches that balancers were told of.
    pub batches: Vec<BatchId>,
    /// Roll calls that its commands wait for.
    pub roll_calls: BTreeMap<EvacuationId, RollCall>,
    /// It also prepares evacuations, and follows `doctor`.
    pub is_thorough: bool,
    /// What `doctor` has advised at the last look.
    advised: Vec<doctor::Advice>,
    /// The advice that it has followed.
    followed: Vec<doctor::Advice>,
    /// Advice that a colleague has outrun, and that he follows at his next turn all the same.
    outdated: Option<doctor::Advice>,
    /// When it last moved a domain to a host by `virsh migrate`.
    arrivals: BTreeMap<usize, u64>,
    /// Evacuations it has planned and not started.
    plans: Vec<(EvacuationRequest, Plan)>,
    /// Tokens it has handed out, each to a host.
    tokens: Vec<(HostName, String)>,
}

impl Operator {
    /// Puts a call to the fleet.
    pub fn ask(
        &self,
        call: CallId,
        fleet: &mut Fleet,
        now: Moment,
        out: &mut Vec<Effect>,
    ) -> Reply {
        let reply = match &self.calls[call].request {
            Request::Evacuate(request) => {
                fleet.create_evacuation(request, now, out).map(Reply::Evacuation)
            }
            Request::Migrate(request) => {
                fleet.create_migration(request, now, out).map(Reply::Migration)
            }
            Request::Batch(request) => {
                let checked = balance::checked(request, fleet);
                fleet.submit_moves(request, &checked, now, out).map(Reply::Batch)
            }
            Request::CancelBatch(id) => {
                fleet.cancel_batch(*id, &[], now, out).map(|()| Reply::Cancelled)
            }
            Request::Cancel(id) => {
                fleet.cancel_evacuation(*id, now, out).map(|()| Reply::Cancelled)
            }
            Request::CancelMigration(id) => {
                fleet.cancel_migration(*id, now, out).map(|()| Reply::Cancelled)
            }
            Request::Force(id) => fleet.force_switchover(*id, now, out).map(|()| Reply::Done),
            Request::Import(apart, has_group) => {
                fleet.import_inventory(LINK.to_owned(), topology(*apart, *has_group), now, out);
                Ok(Reply::Done)
            }
            Request::Limit(limit) => {
                fleet.set_limits(&[(LINK.into(), *limit)], now, out).map(|()| Reply::Done)
            }
            Request::Pause(id, paused) => {
                fleet.pause_evacuation(*id, *paused, now, out).map(|()| Reply::Done)
            }
            Request::DeclareDead(host, installation) => {
                fleet.declare_dead(host, installation.as_ref(), now, out).map(|()| Reply::Done)
            }
            Request::ForgetHost(host) => fleet.forget_host(host, now, out).map(|()| Reply::Done),
            Request::ForgetVm(vm) => fleet.forget_vm(vm, now, out).map(|()| Reply::Done),
            Request::AcceptSpec(vm, seen) => {
                fleet.accept_spec(vm, seen, now, out).map(|_| Reply::Done)
            }
            Request::Repair => {
                fleet.repair(now, out);
                Ok(Reply::Done)
            }
            Request::Plan(request) => fleet.plan_evacuation(request).map(Reply::Planned),
            Request::Apply(request, plan) => {
                fleet.apply_evacuation(request, plan, now, out).map(Reply::Evacuation)
            }
            Request::Restore(request) => {
                let restored = fleet.restore_evacuation(request, now, out);
                restored.map(|(id, _)| Reply::Evacuation(id))
            }
            Request::Prepare(request) => {
                let plan = fleet.plan_evacuation(&request.evacuation());
                plan.and_then(|plan| fleet.prepare(request, plan, now, out)).map(|_| Reply::Done)
            }
            Request::Unprepare(rack) => {
                fleet.unprepare(std::slice::from_ref(rack), now, out).map(|_| Reply::Done)
            }
            Request::Emptied(id, roll_call) => Ok(maintenance::emptied(fleet, *id, roll_call)),
            Request::Token(host, digest) => {
                let host = host.clone();
                let digest = digest.clone();
                let expires = Moment(now.0 + TOKEN_LIFE);
                let token = TokenRecord { host, digest, expires };
                fleet.create_token(token, now, out).map(|()| Reply::Done)
            }
            Request::UseToken(host, digest) => {
                fleet.use_token(host, digest, now, out).map(|()| Reply::Done)
            }
            Request::Cordon(place, cordoned) => {
                let places = std::slice::from_ref(place);
                fleet.cordon(places, *cordoned, now, out).map(|_| Reply::Done)
            }
        };
        reply.unwrap_or_else(|refusal| Reply::Refused(refusal.to_string()))
    }
}

/// How long a token is good.
const TOKEN_LIFE: u64 = 20 * SECOND;

/// The link between the racks.
pub const LINK: &str = "core0";
/// What it can carry, bytes per second.
const LINK_RATE: u64 = 100_000_000;

fn topology(apart: bool, has_group: bool) -> Topology {
    let a = "a".to_owned();
    let b = "b".to_owned();
    let link = Link { name: LINK.into(), a, b, rate: LINK_RATE, cost: 1 };
    let pair = (0..2).filter(|_| apart).map(|vm| (vm_name(vm).as_str().into(), "pair".to_owned()));
    Topology {
        links: vec![link],
        groups: pair.collect(),
        jobs: members().collect(),
        suspend_groups: crate::group::members().filter(|_| has_group).collect(),
        ..Topology::default()
    }
}

/// The name of the n-th VM.
pub fn vm_name(vm: usize) -> String {
    format!("v{vm}")
}

/// The VM of a name.
pub fn vm_number(name: &VmName) -> Option<usize> {
    name.as_str().strip_prefix('v')?.parse().ok()
}

/// A pause after which an operator looks again.
pub const LOOK_AGAIN: u64 = SECOND;

//! A term as leader: drives the turns of a fleet that is built from the log.
//! [`rackferry_fleet::Leader`] defines a turn and what its outputs wait for; this module adds the
//! log, the links and the clock.
//!
//! # Why a deposed leader does no harm
//!
//! There is at most one leader a term, and an entry is committed only by the leader of its term
//! with a quorum. Three rules make the fleet's decisions those of the log:
//!
//! 1. **A fleet begins with a write.** The first thing is [`Command::TakeOffice`]. When it is
//!    applied, every entry before it is, and no leader of an earlier term can commit another. The
//!    fleet is built from the records as they are then. A read barrier would not do: a write of
//!    the fleet before, in the same term, may still be on its way.
//! 2. **What a turn changes is committed before anything of it leaves.** A write that does not
//!    succeed, or of which nothing is heard before the quorum is lost, ends the leadership: the
//!    fleet is dropped, every link and every waiting client with it. Whether that write is in the
//!    log is for the next fleet to see. It names its term, and counts in no other: its leader did
//!    not know what came between.
//! 3. **What leaves without a write leaves behind a barrier.** Orders and answers of a turn that
//!    changed nothing (a commit's answer repeated, `ResumeTarget` after a list, a discard) wait
//!    until a quorum has said that it still follows this leader
//!    ([`Raft::ensure_linearizable`](openraft::Raft::ensure_linearizable)). So when the turn was
//!    taken no other leader had begun, and the order was true.
//!
//! An order may still be on its way when another leader begins. That is an order that is late, as
//! one coordinator's orders can be: an agent's new stream makes its old one void, and the fleet of
//! the next leader believes nothing of an agent but what comes on the new one.

use std::{collections::HashMap, net::SocketAddr, path::PathBuf, time::Instant};

use anyhow::Context;
use rackferry_fleet::{
    Change, Connection, Decision, Fleet, Gate, Hello, Key, Leader, Limits, Mark, Moment, Order,
    Outputs, Record,
};
use rackferry_proto::{
    refuse_not_leader,
    v1::{self, ConnectResponse, connect_response::Message},
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    clock, convert,
    gate::leader_elsewhere,
    inputs::{Answer, Input, Link, Orders},
    key::{self, DomainKey},
    metrics,
    questions::Questions,
    raft::{Command, Metrics, Node, Watcher},
    reads::Shown,
    term::{Term, Vacated},
};

/// Inputs taken together, so that they share one write.
const BATCH: usize = 256;
/// Records from before Raft in one write.
const RECORDS: usize = 4096;

fn is_about_expelled(change: &Change) -> bool {
    matches!(change, Change::Put(Record::Expelled(_)) | Change::Remove(Key::Expelled(..)))
}

/// Where the coordinators of the cluster listen. One alone may have no address that others can use:
/// then none.
fn addresses(metrics: &Metrics) -> Vec<String> {
    let nodes = metrics.membership_config.membership().nodes();
    let all: Vec<_> = nodes.map(|(_, node)| node.addr.clone()).collect();
    let is_of_no_use = |addr: &String| {
        let ip = addr.parse::<SocketAddr>().map(|addr| addr.ip());
        ip.is_ok_and(|ip| ip.is_unspecified() || ip.is_loopback())
    };
    if all.len() == 1 && all.iter().any(is_of_no_use) { Vec::new() } else { all }
}

/// Limits, log and key of a coordinator.
pub struct Setup {
    /// How many migrations and switchovers may be under way at once.
    pub limits: Limits,
    /// This coordinator's part in the log.
    pub node: Node,
    /// Where the key of the dedup domain is, or will be made if the log has none.
    pub key_path: PathBuf,
}

/// What lasts from one time of leading to the next.
pub struct Seat {
    /// See [`Setup`].
    pub setup: Setup,
    /// The latest connection of an agent.
    pub last_connection: Connection,
    /// What readers see.
    pub shown: watch::Sender<Shown>,
    /// Whether agents and clients are let in.
    pub gate: watch::Sender<bool>,
}

struct OpenLink {
    orders: Orders,
    _closes: DropGuard,
}

/// A time in which this coordinator leads.
pub struct Leadership<'a> {
    seat: &'a mut Seat,
    term: u64,
    metrics: Watcher,
    leader: Leader<Answer>,
    /// When it began.
    begun: Mark,
    key: DomainKey,
    incarnation: u64,
    /// Addresses of all coordinators, as the agents know them.
    coordinators: Vec<String>,
    links: HashMap<Connection, OpenLink>,
    /// Links whose agents do not take their orders.
    stuck: Vec<Connection>,
    questions: Questions,
}

impl<'a> Leadership<'a> {
    /// Takes the lead, and the fleet from the log. Not cancel safe, except for giving up.
    pub async fn begin(seat: &'a mut Seat, term: u64) -> Result<Self, Vacated> {
        let metrics = Watcher::of(&seat.setup.node.raft);
        let node = &mut seat.setup.node;
        let domain_key = match node.applied.domain_key() {
            Some(_) => None,
            None => Some(
                key::load_or_create(&seat.setup.key_path)
                    .context("the dedup domain's key")
                    .map_err(Vacated::Failed)?,
            ),
        };
        let mut log = Term::new(node, term);
        log.write(Command::TakeOffice { node: node.id, domain_key }).await?;
        if let Some(records) = &node.unconverted {
            tracing::info!(records = records.len(), "converting the log of an earlier version");
            for records in records.chunks(RECORDS) {
                let changes = records.iter().cloned().map(Change::Put).collect();
                log.change(changes).await?;
            }
            let closed = node.log.close_records().await.context("closing the old log");
            closed.map_err(Vacated::Failed)?;
            node.unconverted = None;
        }
        log.settle_address(node.id, &node.addr).await?;
        let key = node.applied.domain_key().context("the log has no key of the dedup domain");
        let key = key.map_err(Vacated::Failed)?;
        let incarnation = node.applied.incarnation();
        let mut records = node.applied.records();
        records.iter_mut().for_each(convert::add_labels);
        tracing::info!(term, records = records.len(), "leading");
        let clocks = clock::read();
        let begun = Mark::take_up(node.applied.heard(), &records, &clocks);
        let mut fleet = Fleet::new(seat.setup.limits, records, begun.at);
        fleet.set_term(term);
        fleet.see_clocks(begun.at, &clocks);
        let leader = Leader::new(fleet, seat.last_connection);
        let coordinators = addresses(&metrics.borrow());
        Ok(Self {
            coordinators,
            seat,
            term,
            metrics,
            leader,
            begun,
            key,
            incarnation,
            links: HashMap::new(),
            stuck: Vec::new(),
            questions: Questions::default(),
        })
    }

    /// Lets agents and clients in.
    pub fn open(&mut self) {
        self.publish(true);
        self.seat.gate.send_replace(true);
    }

    /// Takes inputs for as long as it lasts.
    pub async fn run(&mut self, inputs: &mut mpsc::Receiver<Input>) -> Vacated {
        let mut log = self.log();
        let mut batch = Vec::with_capacity(BATCH);
        loop {
            tokio::select! {
                biased;
                lost = log.lost() => return lost,
                count = inputs.recv_many(&mut batch, BATCH) => if count == 0 {
                    return Vacated::Lost("shutdown");
                },
            }
            let mut waiting = batch.drain(..);
            // Once more for as long as there is more to start than one turn looks at.
            while waiting.len() > 0 || self.leader.has_more() {
                if let Err(vacated) = self.turn(&mut waiting, &mut log).await {
                    return vacated;
                }
            }
        }
    }

    /// Tells every agent to go elsewhere; clients that wait find that they get no answer.
    pub fn end(mut self) {
        self.seat.gate.send_replace(false);
        self.seat.shown.send_replace(None);
        let leader = leader_elsewhere(&self.metrics.borrow());
        for (_, link) in self.links.drain() {
            // An agent that does not take it finds its stream closed.
            let _ = link.orders.try_send(Err(refuse_not_leader(leader.as_deref())));
        }
    }

    /// What time it is at the site.
    fn now(&self) -> Moment {
        self.begun.now(&clock::read())
    }

    fn log(&self) -> Term {
        Term::new(&self.seat.setup.node, self.term)
    }

    /// One write, or one barrier; then what came of it leaves.
    async fn turn(
        &mut self,
        inputs: &mut impl Iterator<Item = Input>,
        log: &mut Term,
    ) -> Result<(), Vacated> {
        let begun = Instant::now();
        for connection in std::mem::take(&mut self.stuck) {
            self.leader.disconnect(connection, self.now());
        }
        self.leader.fleet_mut().set_log_version(log.read_by_all());
        while self.leader.takes_more()
            && let Some(input) = inputs.next()
        {
            self.take(input);
        }
        let Decision { gate, at_once } = self.leader.decide(self.now());
        self.send_outputs(at_once);
        let mut expels = false;
        match gate {
            Gate::Write(changes) => {
                expels = changes.iter().any(is_about_expelled);
                rackferry_hold::hold!(WriteDue);
                let begun = Instant::now();
                log.change(changes).await?;
                rackferry_hold::hold!(Written);
                metrics::committed(begun.elapsed());
                for (end, count) in self.leader.fleet_mut().take_ended() {
                    metrics::migrations_ended(end, count);
                }
                metrics::unsaved(self.leader.fleet_mut().take_unsaved());
            }
            Gate::Barrier => log.confirm().await?,
            Gate::Open => {}
        }
        let outputs = self.leader.release();
        // Before a client hears of its change, so that it finds it when it reads.
        self.publish(outputs.publish);
        self.send_outputs(outputs);
        if expels {
            self.tell_all(Self::tell_expelled);
        }
        metrics::turned(begun.elapsed());
        Ok(())
    }

    fn tell_all(&mut self, tell: impl Fn(&mut Self, Connection)) {
        let all: Vec<_> = self.links.keys().copied().collect();
        all.into_iter().for_each(|connection| tell(self, connection));
    }

    /// Tells an agent where all coordinators are.
    fn tell_coordinators(&mut self, connection: Connection) {
        let addresses = self.coordinators.clone();
        if addresses.is_empty() {
            return;
        }
        let message = Message::Coordinators(v1::Coordinators { addresses });
        self.pass_on(connection, ConnectResponse { message: Some(message) });
    }

    /// Tells an agent who is expelled.
    fn tell_expelled(&mut self, connection: Connection) {
        let records = self.seat.setup.node.applied.expelled();
        let calendar = self.leader.fleet().calendar();
        let certificates =
            records.into_iter().map(|one| convert::expelled(one, calendar)).collect();
        let message = Message::Expelled(v1::Expelled { certificates });
        self.pass_on(connection, ConnectResponse { message: Some(message) });
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Connected(hello, orders, reply) => self.connect(*hello, orders, reply),
            Input::Disconnected(connection) => {
                self.links.remove(&connection);
                self.questions.forget(connection);
                self.leader.disconnect(connection, self.now());
            }
            Input::Question(whom, question, reply) => {
                // Without a link the reply is dropped: there will be no answer.
                if self.links.contains_key(&whom) {
                    let message = self.questions.ask(whom, *question, reply);
                    self.pass_on(whom, ConnectResponse { message: Some(message) });
                }
            }
            Input::Answer(from, report) => self.questions.answer(from, *report),
            Input::Said(connection, said) => self.leader.hear(connection, *said, self.now()),
            Input::Ask(request) => self.leader.ask(self.now(), request),
            Input::Tick => self.tick(),
        }
    }

    fn tick(&mut self) {
        let clocks = clock::read();
        let now = self.begun.now(&clocks);
        self.leader.fleet_mut().see_clocks(now, &clocks);
        self.leader.tick(now);
        let coordinators = addresses(&self.metrics.borrow());
        if coordinators != self.coordinators {
            self.coordinators = coordinators;
            self.tell_all(Self::tell_coordinators);
        }
    }

    fn connect(&mut self, hello: Hello, orders: Orders, reply: oneshot::Sender<Link>) {
        tracing::info!(host = %hello.host, rack = %hello.rack, vms = hello.vms.len(), "agent");
        let admission = match self.leader.connect(hello, self.now()) {
            Ok(admission) => admission,
            Err(refusal) => {
                // An agent that is gone needs no reason.
                let _ = orders.try_send(Err(convert::refusal(&refusal)));
                return;
            }
        };
        self.seat.last_connection = admission.connection;
        if let Some(void) = admission.void {
            self.links.remove(&void);
        }
        let closed = CancellationToken::new();
        let link = OpenLink { orders, _closes: closed.clone().drop_guard() };
        self.links.insert(admission.connection, link);
        // A reader that went away finds its stream closed.
        let _ = reply.send(Link { connection: admission.connection, closed });
    }

    fn send_outputs(&mut self, outputs: Outputs<Answer>) {
        for notice in outputs.notices {
            if notice.urgent {
                tracing::error!("{}", notice.text);
            } else {
                tracing::info!("{}", notice.text);
            }
        }
        for (connection, order) in outputs.orders {
            self.send(connection, order);
        }
        for answer in outputs.answers {
            answer();
        }
    }

    /// Lets readers see what was decided, and tells watchers if it is news to them.
    fn publish(&mut self, news: bool) {
        let published = self.leader.fleet_mut().published();
        self.seat.shown.send_if_modified(|shown| {
            *shown = Some(published);
            news
        });
    }

    fn send(&mut self, connection: Connection, order: Order) {
        let welcome = matches!(order, Order::Welcome(_));
        let order =
            convert::order(order, &self.key, self.incarnation, self.leader.fleet().limits());
        self.pass_on(connection, order);
        if welcome {
            self.tell_expelled(connection);
            self.tell_coordinators(connection);
        }
    }

    fn pass_on(&mut self, connection: Connection, response: ConnectResponse) {
        let Some(link) = self.links.get(&connection) else { return };
        if link.orders.try_send(Ok(response)).is_err() {
            self.links.remove(&connection);
            self.stuck.push(connection);
        }
    }
}

//! The task that owns the agent's rules. It chooses the next input; the rules decide what to do.
//! Slow operations run in tasks of their own, which report their results.

use std::collections::HashMap;
use std::future::ready;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use rackferry_agent_core::{Core, Effect, Event, MigrationId, Moment, OUTBOX, TargetEnd};
use rackferry_migrator::conn::Framed;
use rackferry_migrator::pace::Pace;
use rackferry_migrator::{source, target};
use rackferry_model::HostId;
use rackferry_model::control::{Order, PrepareTarget, StartSource};
use rackferry_proto::convert::message;
use rackferry_proto::v1;
use rackferry_proto::v1::connect_request::Message as Up;
use rackferry_proto::v1::connect_response::Message as Down;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, error, warn};

use super::Agent;
use super::control::cluster::Cluster;
use super::control::lists::Lists;
use super::control::{Control, Happened, Sender, name_of};
use crate::libvirt::migration::off;
use crate::libvirt::used_servers;
use crate::migration::inputs::{Input, SESSION_QUEUE};
use crate::migration::moves::{self, AgentContext};
use crate::migration::{console, convert, hooks, preflight};
use crate::protection::check;
use crate::recovery;

/// A source session, as it is told things.
struct Source {
    commands: mpsc::Sender<source::Command>,
    pace: Arc<Pace>,
    /// The group of its VM is suspended.
    suspended: Arc<Notify>,
}

/// The task's state. Nothing else has any of it.
struct Task {
    agent: Arc<Agent>,
    core: Core,
    control: Control,
    inputs: mpsc::Receiver<Input>,
    changes: watch::Receiver<u64>,
    /// Where the stream that is up takes messages.
    up: Option<Sender>,
    /// What the stream has sent of VMs; a report that is being sent has it.
    lists: Lists,
    /// The report that is being made.
    listing: Option<Pending<v1::HostReport>>,
    /// The report that is being sent.
    report: Option<Pending<Lists>>,
    /// Callers that wait for either.
    awaiting_this_report: Vec<oneshot::Sender<()>>,
    /// Callers that wait for the next report.
    awaiting_report: Vec<oneshot::Sender<()>>,
    /// Sessions by migration.
    sources: HashMap<MigrationId, Source>,
    targets: HashMap<MigrationId, mpsc::Sender<target::Command>>,
    /// The cluster that is followed.
    cluster: Cluster,
    began: Instant,
}

type Pending<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// What comes next.
enum Next {
    Stream(Happened),
    Input(Input),
    Changed,
    Listed(Box<v1::HostReport>),
    Reported(Lists),
    /// A word can be sent.
    Writable(bool),
    Tick,
}

/// Runs until the agent ends.
pub async fn run(agent: Arc<Agent>, inputs: mpsc::Receiver<Input>) -> anyhow::Result<()> {
    let cluster = Cluster::open(&agent.config().state_dir)?;
    agent.learn_coordinators(cluster.coordinators(&agent.config().coordinator).to_vec());
    let control = Control::new(agent.clone());
    let mut task = Task {
        cluster,
        core: Core::new(OUTBOX),
        control,
        inputs,
        changes: agent.vms().changes(),
        up: None,
        lists: Lists::default(),
        listing: None,
        report: None,
        awaiting_this_report: Vec::new(),
        awaiting_report: Vec::new(),
        sources: HashMap::new(),
        targets: HashMap::new(),
        began: Instant::now(),
        agent,
    };
    let AgentContext { config, vms, peers, hooks, .. } = task.agent.context.clone();
    tokio::spawn(console::send_left(peers, config.state_dir.clone()));
    tokio::spawn(hooks::watch(hooks, vms));
    tokio::spawn(recovery::watch(task.agent.recovery.clone()));
    loop {
        let next = task.next().await;
        task.apply(next);
    }
}

impl Task {
    async fn next(&mut self) -> Next {
        let deadline = self.core.deadline().map(|at| self.began + Duration::from_nanos(at.0));
        let writable = self.up.as_ref().filter(|_| self.core.has_word());
        let room = OptionFuture::from(writable.map(Sender::reserve));
        tokio::select! {
            happened = self.control.next() => Next::Stream(happened),
            Some(input) = self.inputs.recv() => Next::Input(input),
            Ok(()) = self.changes.changed() => Next::Changed,
            Some(list) = OptionFuture::from(self.listing.as_mut()) => Next::Listed(Box::new(list)),
            Some(lists) = OptionFuture::from(self.report.as_mut()) => Next::Reported(lists),
            Some(room) = room => Next::Writable(room.is_ok()),
            Some(()) = OptionFuture::from(deadline.map(sleep_until)) => Next::Tick,
        }
    }

    fn apply(&mut self, next: Next) {
        match next {
            Next::Stream(Happened::Dialling) => self.handle(Event::Dialling, None),
            Next::Stream(Happened::Connected(taken)) => {
                (self.up, self.lists) = (Some(taken.up), taken.lists);
                self.agent.contents.tell_again();
                self.handle(Event::Connected, None);
                self.ordered(taken.first);
            }
            Next::Stream(Happened::Ordered(order)) => self.ordered(*order),
            Next::Stream(Happened::Ended) => self.disconnected(),
            Next::Input(Input::Event(event)) => {
                match &event {
                    Event::SourceOver(id, ..) => drop(self.sources.remove(id)),
                    Event::TargetOver(id, _) => drop(self.targets.remove(id)),
                    _ => {}
                }
                self.handle(event, None);
            }
            Next::Input(Input::Say(said)) => self.try_send(message(said)),
            Next::Input(Input::Redefined(vms)) => {
                self.try_send(Some(Up::Redefined(v1::Redefined { vms })))
            }
            Next::Input(Input::Farewell { host_shuts_down }) => {
                self.try_send(Some(Up::Farewell(v1::Farewell { host_shuts_down })));
            }
            Next::Input(Input::Report(sent)) => {
                if self.up.is_some() {
                    self.awaiting_report.push(sent);
                    self.handle(Event::Changed, None);
                }
            }
            Next::Input(Input::Called { migration, generation, caller, framed }) => {
                let called = Event::Called { migration, generation, caller };
                self.handle(called, Some(*framed));
            }
            Next::Changed => self.handle(Event::Changed, None),
            Next::Listed(list) => {
                let agent = self.agent.clone();
                let up = self.up.clone();
                let lists = take(&mut self.lists);
                self.listing = None;
                self.report = Some(Box::pin(report(agent, up, lists, *list)));
            }
            Next::Reported(lists) => {
                self.awaiting_this_report.clear();
                (self.lists, self.report) = (lists, None);
                self.handle(Event::Reported, None);
            }
            Next::Writable(true) => self.send_words(),
            // Its end follows from the other direction.
            Next::Writable(false) => self.up = None,
            Next::Tick => self.handle(Event::Tick, None),
        }
    }

    /// Drops the message if there is no stream, or no room in it.
    fn try_send(&self, message: Option<Up>) {
        if let Some(Ok(room)) = self.up.as_ref().map(Sender::try_reserve) {
            room.send(v1::ConnectRequest { message });
        }
    }

    fn disconnected(&mut self) {
        self.drop_stream();
        self.handle(Event::Disconnected, None);
    }

    fn drop_stream(&mut self) {
        self.agent.carrier.as_ref().inspect(|carrier| carrier.set_connected(false));
        (self.up, self.listing, self.report) = (None, None, None);
        self.awaiting_this_report.clear();
        self.awaiting_report.clear();
    }

    fn send_words(&mut self) {
        let Some(up) = &self.up else { return };
        while self.core.has_word()
            && let Ok(room) = up.try_reserve()
            && let Some(word) = self.core.next_word()
        {
            room.send(v1::ConnectRequest { message: message(word) });
        }
    }

    /// The leader names all coordinators.
    fn named(&mut self, coordinators: Vec<String>) {
        self.agent.learn_coordinators(coordinators.clone());
        self.control.learn();
        let set = &self.agent.config().coordinator;
        if let Err(error) = self.cluster.keep_coordinators(set, coordinators) {
            warn!(error = format!("{error:#}"), "cannot save the addresses of the coordinators");
        }
    }

    fn ordered(&mut self, order: Down) {
        debug!(order = name_of(&order), "order");
        match order {
            Down::Welcome(welcome) => match self.cluster.follow(welcome.incarnation) {
                Ok(()) => {
                    if self.agent.welcome(&welcome) {
                        let order = Order::Welcome(HostId(welcome.host_id));
                        self.handle(Event::Ordered(order), None);
                    }
                }
                Err(why) => {
                    self.control.restart(&why.to_string());
                    self.disconnected();
                }
            },
            Down::Expelled(list) => self.agent.expelled(list),
            Down::Coordinators(list) => self.named(list.addresses),
            Down::CheckSource(order) if order.protect != 0 => {
                self.answer(check::primary(self.agent.protector.context(), order));
            }
            Down::CheckTarget(order) if order.backup => {
                self.answer(check::backup(self.agent.protector.context(), order));
            }
            Down::CheckSource(order) if order.servers => {
                self.answer(used_servers(self.agent.context.preflight.vms.clone(), order.check));
            }
            Down::CheckSource(order) => {
                // A coordinator that asks about the whole host may wait for new lists.
                if order.vm.is_empty() {
                    self.handle(Event::Changed, None);
                }
                self.answer(preflight::check_source(self.agent.context.preflight.clone(), order));
            }
            Down::CheckTarget(order) => {
                self.answer(preflight::check_target(self.agent.context.preflight.clone(), order));
            }
            Down::RecoveryOrder(order) => {
                self.answer(recovery::obey(self.agent.recovery.clone(), order))
            }
            Down::DefinitionOrder(order) => {
                let agent = self.agent.clone();
                self.answer(async move { off::obey(&agent.domains, &agent.context, order).await });
            }
            order => {
                let leaves = match &order {
                    Down::StartSource(order) => order.migration_id.parse().ok(),
                    _ => None,
                };
                match (Order::try_from(order), leaves) {
                    (Ok(Order::RackView { epoch, members, open, storage }), _) => {
                        self.agent.rack_view(epoch, &members, &open, &storage);
                    }
                    (Ok(order), _)
                        if self.agent.carrier.as_ref().is_some_and(|it| it.obey(&order)) => {}
                    (Ok(Order::DedupDomains(table)), _) => {
                        self.agent.peers().tenancy().set_table(table);
                    }
                    (Ok(Order::Preparations(all)), _) => self.agent.preparer.obey(all),
                    (Ok(Order::Duties(all)), _) => self.agent.protector.set_duties(all),
                    (Ok(Order::SetRate(id, rate)), _)
                        if self.agent.protector.set_rate(id, rate)
                            || self.agent.vms().set_loan_rate(id, rate) => {}
                    (Ok(Order::Guest(order)), _) => self.agent.ports.order(order),
                    (Ok(Order::GroupSuspended(id)), _) => {
                        self.sources.get(&id).inspect(|source| source.suspended.notify_one());
                    }
                    (Ok(order), _) => self.handle(Event::Ordered(order), None),
                    // A later coordinator wants the VM to leave in a way that is not known here.
                    (Err(invalid), Some(id)) => {
                        self.handle(moves::not_supported(&self.agent.context, id, invalid), None);
                    }
                    (Err(invalid), None) => {
                        warn!(%invalid, "an order of the coordinator is not understood")
                    }
                }
            }
        }
    }

    /// Answers a question on the stream that it came by, if that is still up when the answer is
    /// known.
    fn answer(&self, check: impl Future<Output = v1::CheckReport> + Send + 'static) {
        let Some(up) = self.up.as_ref().map(Sender::downgrade) else { return };
        tokio::spawn(async move {
            let message = Some(Up::CheckReport(check.await));
            if let Some(up) = up.upgrade() {
                // A stream that is gone says so itself.
                let _ = up.send(v1::ConnectRequest { message }).await;
            }
        });
    }

    /// The rules take an event; what they say is done. `caller` is the one of [`Event::Called`].
    fn handle(&mut self, event: Event, mut caller: Option<Framed>) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let mut effects = Vec::new();
            self.core.handle(event, self.now(), &mut effects);
            for effect in effects {
                events.extend(self.perform(effect, &mut caller));
            }
        }
    }

    fn now(&self) -> Moment {
        Moment(u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Does something, or begins to; what is known about it at once comes back.
    fn perform(&mut self, effect: Effect, caller: &mut Option<Framed>) -> Option<Event> {
        let agent = self.agent.clone();
        match effect {
            Effect::Prepare(order) => {
                let lost = ready(Event::Prepared(order.migration, Err(ENDED.to_owned())));
                self.begin(lost, async move { moves::prepare(&agent.context, &order).await });
            }
            Effect::Act(act) => {
                let lost = ready(Event::Acted(act.clone(), Err(ENDED.to_owned())));
                self.begin(lost, async move { moves::act(&agent.context, act).await });
            }
            Effect::Send(order) => self.send(order),
            Effect::Receive(order) => {
                if let Some(framed) = caller.take() {
                    self.receive(order, framed);
                }
            }
            Effect::Refuse(id) => {
                drop(caller.take());
                warn!(%id, "a source calls for a VM that was not prepared here, or not for it");
            }
            Effect::TellSource(id, command) => {
                let source = self.sources.get(&id);
                // One that is about to end needs no command any more.
                let _ = source.map(|s| s.commands.try_send(command));
            }
            Effect::TellTarget(id, command) => {
                let target = self.targets.get(&id);
                let sent = target.map(|t| t.try_send(convert::target_command(&command)));
                if !matches!(sent, Some(Ok(()))) {
                    return Some(Event::Undelivered(id, command));
                }
            }
            Effect::SetRate(id, rate) => {
                if let Some(source) = self.sources.get(&id) {
                    source.pace.set(rate.unwrap_or(0));
                }
            }
            Effect::Forget(vm) => {
                tokio::spawn(async move { moves::forget(agent.vms(), vm.as_str()).await });
            }
            Effect::Report => {
                self.awaiting_this_report.append(&mut self.awaiting_report);
                self.listing = Some(Box::pin(async move { agent.report().await }));
            }
            Effect::DropReport => return self.listing.take().map(|_| Event::Reported),
            Effect::RestartStream => {
                self.control.restart("a message was lost");
                self.drop_stream();
                return Some(Event::Disconnected);
            }
        }
        None
    }

    /// Begins something that takes time; it is told how it went. `lost` finds that out if its task
    /// panics.
    fn begin(
        &self,
        lost: impl Future<Output = Event> + Send + 'static,
        work: impl Future<Output = Event> + Send + 'static,
    ) {
        let agent = self.agent.clone();
        tokio::spawn(async move {
            let event = match tokio::spawn(work).await {
                Ok(event) => event,
                Err(error) => {
                    error!(%error, "a task of this agent was lost; please report it with the log");
                    lost.await
                }
            };
            agent.inputs().happened(event).await;
        });
    }

    fn send(&mut self, order: StartSource) {
        let (commands, queue) = mpsc::channel(SESSION_QUEUE);
        let pace = Arc::new(Pace::default());
        pace.set(order.rate.unwrap_or(0));
        let suspended = Arc::<Notify>::default();
        let source = Source { commands, pace: pace.clone(), suspended: suspended.clone() };
        self.sources.insert(order.migration, source);
        let agent = self.agent.clone();
        let lost = moves::lost(self.agent.vms().clone(), order.migration, order.vm.clone());
        self.begin(lost, async move {
            moves::send(&agent.context, order, pace, suspended, queue).await
        });
    }

    fn receive(&mut self, order: PrepareTarget, framed: Framed) {
        let (commands, queue) = mpsc::channel(SESSION_QUEUE);
        self.targets.insert(order.migration, commands);
        let agent = self.agent.clone();
        let lost = ready(Event::TargetOver(order.migration, TargetEnd::LeftLoaded));
        self.begin(lost, async move { moves::receive(&agent.context, order, framed, queue).await });
    }
}

const ENDED: &str = "its task in the agent ended";

async fn report(
    agent: Arc<Agent>,
    up: Option<Sender>,
    mut lists: Lists,
    list: v1::HostReport,
) -> Lists {
    // Nothing to send it to: the stream ends.
    let Some(up) = up else { return lists };
    let samples = Some(agent.contents.take_samples(&agent.context.memories.readable()));
    let report = lists.report(v1::HostReport { samples, ..list });
    let contents = agent.contents.take_untold().into_iter().map(Up::VmContent);
    for message in report.into_iter().chain(contents) {
        // A stream that is gone says so itself.
        let _ = up.send(v1::ConnectRequest { message: Some(message) }).await;
    }
    lists
}

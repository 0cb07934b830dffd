//! The gRPC service for the streams of agents.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use rackferry_fleet::{
    Act, Action, Connection, Departure, Devices, Fleet, Generation, Hello, HostName, MigrationId,
    Rival, Said, Strangers, VmName,
};
use rackferry_model::storage::{NetworkStorage, StorageUse};
use rackferry_proto::{
    Reason,
    convert::{Invalid, cards, devices},
    refuse,
    v1::{
        ConnectRequest, ConnectResponse, GetDepartureRequest, GetDepartureResponse,
        GetVmOwnerRequest, GetVmOwnerResponse, agent_service_server::AgentService,
        connect_request::Message,
    },
};
use rackferry_tls::grpc::{Caller, Peer};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::{Reply, Services, audit, evacuation::roll_call, outlived};
use crate::{
    convert::{self, Details},
    driver::{Handle, ORDERS},
    forecaster::Contents,
    inputs::Link,
};

/// How long an agent may take to introduce itself.
const HELLO_WITHIN: Duration = Duration::from_secs(10);

#[tonic::async_trait]
impl AgentService for Services {
    type ConnectStream = ReceiverStream<Result<ConnectResponse, Status>>;

    async fn connect(
        &self,
        request: Request<Streaming<ConnectRequest>>,
    ) -> Reply<Self::ConnectStream> {
        let caller = request.extensions().get::<Caller>().cloned();
        let by = audit::caller(request.extensions());
        let from = request.extensions().get::<Peer>().and_then(|peer| peer.from);
        // Led to the leader at once, before anything is read.
        self.handle.admit().await?;
        let mut stream = request.into_inner();
        let Some(Message::Hello(mut hello)) = introduced(&mut stream).await? else {
            return Err(refuse(Reason::InvalidArgument, "the first message must be hello"));
        };
        let vms = std::mem::take(&mut hello.vms);
        let mut hello = Hello::try_from(hello)?;
        if let Err(status) = speaks_for(caller.as_ref(), hello.host.as_str()) {
            self.handle.refusals().put(Act::new(by, Action::Connect, ""), &status);
            return Err(status);
        }
        let mut details = Details::default();
        while details.lack(&vms) {
            let Some(Message::HostDetails(more)) = introduced(&mut stream).await? else {
                return Err(refuse(Reason::InvalidArgument, "details of VMs must follow hello"));
            };
            details.hear(more)?;
        }
        hello.vms = details.vms(vms)?;
        let host = hello.host.clone();
        let (orders, to_agent) = mpsc::channel(ORDERS);
        let handle = self.handle.clone();
        let contents = self.forecaster.contents().clone();
        let shutdown = self.shutdown.clone();
        // On its own: a dropped request must not leave a link behind.
        tokio::spawn(async move {
            let link = match handle.connect(hello, orders.clone()).await {
                Ok(link) => link,
                Err(away) => {
                    // An agent that is gone too needs no hint.
                    let _ = orders.try_send(Err(away.into()));
                    return;
                }
            };
            // The link is the driver's to close.
            drop(orders);
            let says = Says { handle: &handle, contents: &contents, host: &host };
            let why = read(stream, says, details, from, &link, &shutdown).await;
            contents.forget_host(&host);
            tracing::info!(%host, why, "agent gone");
            // At the shutdown there is no driver left to tell.
            let _ = handle.disconnect(link.connection).await;
        });
        Ok(Response::new(ReceiverStream::new(to_agent)))
    }

    async fn get_vm_owner(&self, request: Request<GetVmOwnerRequest>) -> Reply<GetVmOwnerResponse> {
        let caller = request.extensions().get::<Caller>().cloned();
        let GetVmOwnerRequest { vm, host, start_failed, uuid } = request.into_inner();
        speaks_for(caller.as_ref(), &host)?;
        let vm = VmName::from(vm.as_str());
        let host = HostName::from(host.as_str());
        let uuid = Some(uuid).filter(|it| !it.is_empty());
        let mut response = GetVmOwnerResponse::default();
        if let Some(other) = self.handle.start_vm(vm.clone(), host.clone(), start_failed).await? {
            (response.host, response.advice) = (other.host.to_string(), other.advice);
        } else if let Some(uuid) = uuid {
            match self.handle.rival(vm, uuid, host).await? {
                None => response.is_alone = true,
                Some(Rival::Has(other)) => response.also_on = other.to_string(),
                Some(Rival::Unheard(other)) => response.unheard = other.to_string(),
            }
        }
        Ok(Response::new(response))
    }

    async fn get_departure(
        &self,
        request: Request<GetDepartureRequest>,
    ) -> Reply<GetDepartureResponse> {
        speaks_for(request.extensions().get(), &request.get_ref().host)?;
        let GetDepartureRequest { vm, uuid, host, migration, image, generation } =
            request.into_inner();
        let (vm, id) = (VmName::from(vm.as_str()), MigrationId(migration));
        let name = vm.clone();
        let look = move |fleet: &Fleet| match generation {
            Some(generation) => fleet.after_pair(&vm, &uuid, id, Generation(generation), image),
            None => fleet.departure(&vm, &uuid, &host.as_str().into(), id, image),
        };
        let Departure { has_moved, is_alive, is_settled } =
            confirmed(&self.handle, name, look).await?;
        Ok(Response::new(GetDepartureResponse { has_moved, is_alive, is_settled }))
    }
}

/// Asks the owner of a VM whose departure seems settled, and has the fleet judge that departure
/// again. Cancel safe.
async fn confirmed(
    handle: &Handle,
    vm: VmName,
    look: impl Fn(&Fleet) -> Departure + Clone + Send + 'static,
) -> Result<Departure, Status> {
    let (first, name) = (look.clone(), vm.clone());
    let known = handle.ask(move |fleet, _| (first(fleet), fleet.vm(&name).map(|it| it.owner)));
    let (known, owner) = known.await?;
    let Some(owner) = owner.filter(|_| known.is_settled) else {
        return Ok(Departure { is_settled: false, ..known });
    };
    let answered = roll_call::answer_in(handle, &owner, roll_call::OWNER_WITHIN).await?;
    let answers = answered.map(|at| (owner, at)).into_iter().collect();
    Ok(handle.ask(move |fleet, _| fleet.confirmed(&vm, look(fleet), &answers)).await?)
}

/// The next message of an agent that introduces itself; none if it hangs up, or sends what this
/// version does not know.
async fn introduced(stream: &mut Streaming<ConnectRequest>) -> Result<Option<Message>, Status> {
    let next = timeout(HELLO_WITHIN, stream.message()).await;
    let next = next.map_err(|_| refuse(Reason::InvalidArgument, "no hello came"))??;
    Ok(next.and_then(|request| request.message))
}

/// Refuses an agent that speaks for another host than its own.
fn speaks_for(caller: Option<&Caller>, host: &str) -> Result<(), Status> {
    match caller {
        Some(Caller::Anonymous) => Ok(()),
        Some(Caller::Known(shown)) if shown.identity.name == host => Ok(()),
        Some(Caller::Known(shown)) => {
            let identity = &shown.identity;
            let text = format!("the certificate of {identity} cannot be used for {host}");
            Err(refuse(Reason::NotPermitted, text))
        }
        None => Err(Status::internal("a call from nowhere")),
    }
}

/// Where the words of an agent go.
#[derive(Clone, Copy)]
struct Says<'a> {
    handle: &'a Handle,
    contents: &'a Contents,
    host: &'a HostName,
}

impl Says<'_> {
    /// Whether a VM is the host's own, by what is shown: of others it knows nothing, and could have
    /// them placed badly.
    fn owns(self, vm: &VmName) -> bool {
        let changes = self.handle.changes();
        let shown = changes.borrow();
        let known = shown.as_ref().and_then(|shown| shown.vm(vm));
        known.is_some_and(|vm| vm.owner == *self.host)
    }

    fn keep(self, samples: rackferry_proto::v1::Samples) -> Result<(), Invalid> {
        for (vm, sample) in samples.memories {
            let vm = vm.as_str().into();
            if self.owns(&vm) {
                self.contents.put_sample(vm, sample.try_into()?);
            }
        }
        for disks in samples.disks {
            let (vm, disks) = convert::vm_content(disks)?;
            if self.owns(&vm) {
                self.contents.put_disks(vm, disks);
            }
        }
        if let Some(images) = samples.images {
            self.contents.put_images(self.host, convert::images(images)?);
        }
        let bases = samples.unread_bases.iter().map(|base| rackferry_forecast::UnreadBase {
            bytes: base.bytes,
            vms: base.vms.iter().map(|vm| vm.as_str().into()).collect(),
        });
        self.contents.put_unread_bases(self.host, bases.collect());
        let uses = samples.storage_uses.into_iter().map(|it| StorageUse {
            storage: NetworkStorage { protocol: it.protocol, servers: it.servers, name: it.name },
            memory_bytes: (it.memory_bytes.into_iter())
                .map(|(vm, bytes)| (VmName::new(vm), bytes))
                .collect(),
        });
        self.contents.put_storage_uses(self.host, uses.collect());
        let cpus = samples.cpus.map(TryInto::try_into).transpose()?;
        self.contents.put_host(self.host, cpus, samples.pending);
        Ok(())
    }

    /// Passes a word on. Cancel safe: said or not said.
    async fn pass_on(
        self,
        connection: Connection,
        message: Message,
        details: &mut Details,
    ) -> Result<(), String> {
        let gone = |_| "shutdown".to_owned();
        let malformed = |invalid: Invalid| invalid.to_string();
        match message {
            Message::Redefined(changed) => {
                let vms = changed.vms.into_iter().map(VmName::new).filter(|vm| self.owns(vm));
                self.handle.redefined(vms.collect());
                Ok(())
            }
            Message::CheckReport(report) => {
                let report = convert::check_report(report);
                self.handle.answered(connection, report).await.map_err(gone)
            }
            Message::VmContent(content) => {
                let (vm, content) = convert::vm_content(content).map_err(malformed)?;
                if self.owns(&vm) {
                    self.contents.put_vm(vm, content);
                }
                Ok(())
            }
            Message::HostDetails(more) => details.hear(more).map_err(malformed),
            mut other => {
                if let Message::HostReport(report) = &mut other
                    && let Some(samples) = report.samples.take()
                    && let Err(error) = self.keep(samples)
                {
                    // Only forecasts need them, and a disconnected host cannot be evacuated.
                    tracing::warn!(host = %self.host, %error, "samples are ignored");
                }
                let said = convert::said(other, details).map_err(malformed)?;
                self.handle.said(connection, said).await.map_err(gone)
            }
        }
    }
}

/// Passes on what the agent says until its stream or the link ends; returns why.
async fn read(
    mut stream: Streaming<ConnectRequest>,
    says: Says<'_>,
    mut details: Details,
    from: Option<IpAddr>,
    link: &Link,
    shutdown: &CancellationToken,
) -> String {
    let mut strangers = None;
    let mut free_devices = Devices::new();
    let mut known_cards = Vec::new();
    let mut farewell = None;
    loop {
        let heard = Instant::now();
        let mut is_frozen = false;
        let message = tokio::select! {
            message = stream.message() => message,
            never = outlived::watch(from, &mut is_frozen) => match never {},
            () = link.closed.cancelled() => return "its link was closed".to_owned(),
            () = shutdown.cancelled() => return "shutdown".to_owned(),
        };
        if !matches!(message, Ok(Some(_)))
            && outlived::is_outlived(farewell, heard.elapsed(), is_frozen)
            && says.handle.agent_ended(link.connection).await.is_err()
        {
            return "it has ended while this coordinator did not lead".to_owned();
        }
        let message = match message {
            Ok(Some(ConnectRequest { message: Some(Message::Farewell(said)) })) => {
                farewell = Some(said);
                continue;
            }
            Ok(Some(ConnectRequest { message: Some(message) })) => message,
            // A kind of message of a newer version.
            Ok(Some(ConnectRequest { message: None })) => continue,
            Ok(None) => return "it closed its stream".to_owned(),
            Err(status) => return status.to_string(),
        };
        if let Message::HostReport(report) = &message {
            let now = Strangers::from(report);
            let new = (strangers.as_ref() != Some(&now)).then(|| Said::Strangers(now.clone()));
            strangers = Some(now);
            let now = devices(&report.free_devices);
            let changed = (free_devices != now).then(|| Said::Devices(now.clone()));
            free_devices = now;
            let now = cards(&report.cards);
            let other_cards = (known_cards != now).then(|| Said::Cards(now.clone()));
            known_cards = now;
            for said in new.into_iter().chain(changed).chain(other_cards) {
                if says.handle.said(link.connection, said).await.is_err() {
                    return "shutdown".to_owned();
                }
            }
        }
        if let Err(why) = says.pass_on(link.connection, message, &mut details).await {
            return why;
        }
    }
}

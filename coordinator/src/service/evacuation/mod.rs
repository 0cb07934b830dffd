//! The gRPC service for evacuations.

mod plan;
mod preparation;
mod restore;
pub(super) mod roll_call;

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicUsize, Ordering},
};

use rackferry_fleet::{
    Act, Done, EvacuationId, EvacuationRequest, Fleet, Plan, Published, Refusal, Remains, Revision,
    WaitCode, shorten,
};
use rackferry_forecast::Transfer;
use rackferry_model::label;
use rackferry_proto::{
    Reason, reason_of, refuse,
    v1::{
        CancelEvacuationRequest, CancelEvacuationResponse, CreateEvacuationRequest,
        CreateEvacuationResponse, Evacuation, EvacuationState, GetEvacuationRequest,
        GetEvacuationResponse, ListEvacuationsRequest, ListEvacuationsResponse,
        PauseEvacuationRequest, PauseEvacuationResponse, RestoreEvacuationRequest,
        RestoreEvacuationResponse, ResumeEvacuationRequest, ResumeEvacuationResponse,
        WatchEvacuationRequest, WatchEvacuationResponse,
        evacuation_service_server::EvacuationService,
    },
};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::{
    PLANS, Reply, agents_back, answer,
    audit::recorded,
    page::Page,
    planned_anew, reopened_as, reopening,
    watch::{Answers, Client, Looks, known_revision, serve},
};
use crate::{convert, driver::Handle, forecaster::Forecaster, jobs::Jobs};

/// The service for evacuations.
pub struct Evacuations {
    pub handle: Handle,
    pub forecaster: Forecaster,
    pub jobs: Jobs,
    pub shutdown: CancellationToken,
}

pub(super) fn id(text: &str) -> Result<EvacuationId, Status> {
    text.parse()
        .map_err(|_| refuse(Reason::UnknownEvacuation, format!("there is no evacuation {text}")))
}

fn view(fleet: &Fleet, id: EvacuationId) -> Result<Evacuation, Refusal> {
    let view = fleet.evacuation(id).ok_or(Refusal::UnknownEvacuation(id))?;
    Ok(convert::evacuation(&view, fleet.calendar()))
}

fn is_nothing_to_move<T>(outcome: &Result<T, Status>) -> bool {
    outcome.as_ref().err().and_then(reason_of) == Some(Reason::NothingToMove)
}

fn is_over(evacuation: &Evacuation) -> bool {
    use EvacuationState::{Cancelling, Paused, Running};
    !matches!(evacuation.state(), Running | Paused | Cancelling)
}

impl Evacuations {
    async fn pause(&self, text: &str, paused: bool, act: Act) -> Result<Evacuation, Status> {
        let id = id(text)?;
        let turn = move |fleet: &mut Fleet, now, out: &mut _| {
            fleet.pause_evacuation(id, paused, now, out)?;
            Ok(Done::new(view(fleet, id)?, ""))
        };
        self.handle.act(act, turn).await
    }

    /// An evacuation as it is now, with what is left of it.
    async fn get(&self, id: EvacuationId) -> Result<Evacuation, Status> {
        let published = self.handle.published().await?;
        let evacuation = answer(shown(&published, id, None))?;
        Ok(with_rest(&self.forecaster, &published, id, evacuation))
    }

    /// What has come to the sources of an evacuation that is done.
    async fn since_end(&self, evacuation: &Evacuation) -> Result<Remains, Status> {
        if evacuation.state() != EvacuationState::Done {
            return Ok(Remains::default());
        }
        let id = id(&evacuation.id)?;
        Ok(self.handle.ask(move |fleet, _| fleet.since_end(id)).await?)
    }

    async fn create(
        &self,
        message: CreateEvacuationRequest,
        act: Act,
    ) -> Result<CreateEvacuationResponse, Status> {
        let validate_only = message.validate_only;
        let (request, planned) = convert::evacuation_request(message)?;
        let wanted = request.clone();
        let is_new = move |fleet: &Fleet| matches!(fleet.begun(&wanted), Ok(None));
        let selector = request.evacuation_options.selector.clone();
        let mut warnings = self.judge_selector(selector, is_new).await?;
        let wanted = request.clone();
        let short = self.handle.ask(move |fleet, _| fleet.reserve_warning(&wanted)).await?;
        let attempt = || {
            let (request, planned) = (request.clone(), planned.clone());
            Box::pin(self.plan_or_start(request, planned, validate_only, act.clone()))
        };
        let mut outcome = attempt().await;
        // This answer says that the sources can be switched off, so their last lists will not do.
        if !validate_only && is_nothing_to_move(&outcome) {
            let (unheard, served) =
                roll_call::doubts(&self.handle, request.sources.clone()).await?;
            outcome = attempt().await;
            if !unheard.is_empty() && is_nothing_to_move(&outcome) {
                let hosts = shorten(&unheard);
                let why = format!("the sources may not be empty: no agent answers on {hosts}");
                outcome = Err(refuse(Reason::NotEmpty, why));
            }
            if !served.is_empty() && is_nothing_to_move(&outcome) {
                let why = format!("VMs of other hosts may need the sources: {}", shorten(&served));
                outcome = Err(refuse(Reason::NotEmpty, why));
            }
        }
        match outcome {
            Ok(mut answer) => {
                warnings.append(&mut answer.warnings);
                warnings.extend(short);
                // A plan has no id, and warns of this for each VM.
                if let Some(begun) = answer.evacuation.as_ref().and_then(|it| id(&it.id).ok()) {
                    let asked = self.handle.ask(move |fleet, _| fleet.carrier_warning(begun)).await;
                    // It has begun, even if this coordinator leads no more.
                    warnings.extend(asked.unwrap_or_default());
                }
                Ok(CreateEvacuationResponse { warnings, ..answer })
            }
            // They may be why no VM would move.
            Err(refusal)
                if !warnings.is_empty() && reason_of(&refusal) == Some(Reason::VmNotMovable) =>
            {
                let why = format!("{}; {}", warnings.join("; "), refusal.message());
                Err(refuse(Reason::VmNotMovable, why))
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Warnings about a selector. A request that has begun before is not judged again.
    async fn judge_selector(
        &self,
        selector: String,
        is_new: impl FnOnce(&Fleet) -> bool + Send + 'static,
    ) -> Result<Vec<String>, Status> {
        if selector.is_empty() {
            return Ok(Vec::new());
        }
        let labels = move |fleet: &Fleet, _| {
            let all = fleet.inventory().into_iter().flat_map(|it| it.topology.labels.values());
            is_new(fleet).then(|| Vec::from_iter(all.cloned()))
        };
        let Some(labels) = self.handle.ask(labels).await? else { return Ok(Vec::new()) };
        let judge = move || label::judge(&selector, labels.iter().map(|labels| &**labels));
        let judged = tokio::task::spawn_blocking(judge).await;
        let judged = judged.map_err(|error| Status::internal(format!("selector: {error}")))?;
        judged.map_err(|why| refuse(Reason::InvalidArgument, why))
    }

    async fn plan_or_start(
        &self,
        request: EvacuationRequest,
        planned: Plan,
        validate_only: bool,
        act: Act,
    ) -> Result<CreateEvacuationResponse, Status> {
        agents_back(&self.handle).await?;
        if planned.moves.is_empty() {
            super::listed_anew(&self.handle).await?;
        }
        let sources = request.sources.clone();
        super::rules_read(&self.handle, move |fleet| fleet.candidate_names(&sources).ok()).await?;
        if validate_only {
            let uncordoned_hosts = reopened_as(&self.handle, request.targets.clone()).await?;
            let plan = self.plan(request, planned).await?;
            return Ok(CreateEvacuationResponse { uncordoned_hosts, ..plan });
        }
        let targets = request.targets.clone();
        let start = async {
            if planned.moves.is_empty() {
                let times = AtomicUsize::new(1);
                let begin = || {
                    let last = times.fetch_add(1, Ordering::Relaxed) == PLANS;
                    self.begin(request.clone(), act.clone(), last)
                };
                planned_anew(begin).await
            } else {
                self.apply(request, planned, act).await
            }
        };
        let ((evacuation, warned), uncordoned_hosts) =
            reopening(&self.handle, targets, start).await?;
        // A request that is repeated gets its first answer, although VMs may have come since.
        let since_end = self.since_end(&evacuation).await?;
        let mut warnings = Vec::new();
        if !since_end.is_empty() {
            let id = &evacuation.id;
            warnings.push(format!(
                "this request has ended as {id}, but its sources are not empty any more: \
                 {since_end}; plan or evacuate them anew"
            ));
        }
        let evacuation = Some(evacuation);
        Ok(CreateEvacuationResponse {
            evacuation,
            uncordoned_hosts,
            warned,
            warnings,
            ..Default::default()
        })
    }
}

#[tonic::async_trait]
impl EvacuationService for Evacuations {
    type WatchEvacuationStream = Answers<WatchEvacuationResponse>;

    async fn create_evacuation(
        &self,
        request: Request<CreateEvacuationRequest>,
    ) -> Reply<CreateEvacuationResponse> {
        recorded(&self.handle, request, |message, act| self.create(message, act)).await
    }

    async fn restore_evacuation(
        &self,
        request: Request<RestoreEvacuationRequest>,
    ) -> Reply<RestoreEvacuationResponse> {
        recorded(&self.handle, request, |message, act| self.restore(message, act)).await
    }

    async fn get_evacuation(
        &self,
        request: Request<GetEvacuationRequest>,
    ) -> Reply<GetEvacuationResponse> {
        let GetEvacuationRequest { id: text, ask_sources } = request.into_inner();
        let id = id(&text)?;
        let mut evacuation = self.get(id).await?;
        let remains = if ask_sources && evacuation.state() == EvacuationState::Done {
            roll_call::remains(&self.handle, id).await?
        } else {
            self.since_end(&evacuation).await?
        };
        evacuation.silent_hosts.extend(remains.silent.iter().map(ToString::to_string));
        let since_end = remains.vms.into_iter().map(convert::staying).collect();
        Ok(Response::new(GetEvacuationResponse { evacuation: Some(evacuation), since_end }))
    }

    async fn list_evacuations(
        &self,
        request: Request<ListEvacuationsRequest>,
    ) -> Reply<ListEvacuationsResponse> {
        let ListEvacuationsRequest { active_only, page_size, page_token } = request.into_inner();
        let page = Page::new(page_size, &page_token, |token| token.parse::<EvacuationId>().ok())?;
        let published = self.handle.published().await?;
        let records = published.evacuation_records();
        let records = records.filter(|record| !active_only || record.ended.is_none());
        let (records, next_page_token) = page.cut(records, |one| one.id, |one| one.vms.len());
        let views = records.iter().filter_map(|record| published.evacuation(record.id));
        let evacuations =
            views.map(|view| convert::evacuation(&view, published.calendar())).collect();
        Ok(Response::new(ListEvacuationsResponse { evacuations, next_page_token }))
    }

    async fn watch_evacuation(
        &self,
        request: Request<WatchEvacuationRequest>,
    ) -> Reply<Self::WatchEvacuationStream> {
        let WatchEvacuationRequest { id: text, changes_only, since } = request.into_inner();
        let id = id(&text)?;
        let known = known_revision(changes_only, &since)?;
        // Refused at once rather than in the stream.
        let published = self.handle.published().await?;
        let record = published.evacuation_record(id).ok_or(Refusal::UnknownEvacuation(id));
        answer(record.map(|_| ()))?;
        drop(published);
        let handle = self.handle.clone();
        let forecaster = self.forecaster.clone();
        let rest =
            move |published: &_, evacuation| with_rest(&forecaster, published, id, evacuation);
        let watch = async move |client| watch(handle, id, changes_only, known, rest, &client).await;
        Ok(Response::new(serve(self.shutdown.clone(), watch)))
    }

    async fn cancel_evacuation(
        &self,
        request: Request<CancelEvacuationRequest>,
    ) -> Reply<CancelEvacuationResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let id = id(&message.id)?;
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                fleet.cancel_evacuation(id, now, out)?;
                Ok(Done::new(view(fleet, id)?, ""))
            };
            let evacuation = Some(self.handle.act(act, turn).await?);
            Ok(CancelEvacuationResponse { evacuation })
        })
        .await
    }

    async fn pause_evacuation(
        &self,
        request: Request<PauseEvacuationRequest>,
    ) -> Reply<PauseEvacuationResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let evacuation = Some(self.pause(&message.id, true, act).await?);
            Ok(PauseEvacuationResponse { evacuation })
        })
        .await
    }

    async fn resume_evacuation(
        &self,
        request: Request<ResumeEvacuationRequest>,
    ) -> Reply<ResumeEvacuationResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let evacuation = Some(self.pause(&message.id, false, act).await?);
            Ok(ResumeEvacuationResponse { evacuation })
        })
        .await
    }
}

/// Adds what is left of it to an evacuation that goes on, if that was forecast.
pub(super) fn with_rest(
    forecaster: &Forecaster,
    published: &Published,
    id: EvacuationId,
    evacuation: Evacuation,
) -> Evacuation {
    let (Some(forecast), Some(view)) = (forecaster.forecast(id), published.evacuation(id)) else {
        return evacuation;
    };
    let blocked = view.migrations.iter().filter(|one| Transfer::from(*one) == Transfer::Blocked);
    let waiting = blocked.clone().count() as u32;
    let busy =
        blocked.filter(|one| one.wait.as_ref().is_some_and(|wait| wait.code == WaitCode::JobBusy));
    let jobs: BTreeSet<_> = busy.map(|one| &one.record.job).collect();
    convert::with_rest(evacuation, &forecast, forecaster.time_left(id), waiting, jobs.len() as u32)
}

/// An evacuation, of its moves only those that have changed if a state is known that this one
/// follows.
fn shown(
    published: &Published,
    id: EvacuationId,
    known: Option<Revision>,
) -> Result<Evacuation, Refusal> {
    let mut view = published.evacuation(id).ok_or(Refusal::UnknownEvacuation(id))?;
    if let Some(known) = known {
        let changed = published.migrations_since(known).into_iter();
        let changed: BTreeSet<_> = changed.map(|view| view.record.id).collect();
        view.migrations.retain(|view| changed.contains(&view.record.id));
    }
    Ok(convert::evacuation(&view, published.calendar()))
}

/// Sends snapshots, or what has changed, as things change, until the evacuation is over or the
/// client goes away.
async fn watch(
    handle: Handle,
    id: EvacuationId,
    changes_only: bool,
    mut known: Option<Revision>,
    with_rest: impl Fn(&Published, Evacuation) -> Evacuation,
    client: &Client<WatchEvacuationResponse>,
) {
    let mut looks = Looks::new(handle);
    // What was told beside the moves.
    let mut told = None;
    while let Some(published) = looks.next(client).await {
        let follows = known.filter(|&known| published.follows(known));
        let revision = published.revision();
        let evacuation = answer(shown(&published, id, follows));
        known = changes_only.then_some(revision);
        let over = evacuation.as_ref().map_or(true, is_over);
        let beside = evacuation.as_ref().ok().map(beside_moves);
        let is_news = follows.is_none()
            || told != beside
            || evacuation.as_ref().is_ok_and(|evacuation| !evacuation.migrations.is_empty());
        told = beside;
        if is_news || over {
            let message = evacuation.map(|evacuation| WatchEvacuationResponse {
                evacuation: Some(with_rest(&published, evacuation)),
                revision: revision.to_string(),
                complete: follows.is_none(),
            });
            drop(published);
            if client.send(message).await.is_err() || over {
                return;
            }
        }
    }
}

fn beside_moves(evacuation: &Evacuation) -> Evacuation {
    Evacuation {
        id: evacuation.id.clone(),
        state: evacuation.state,
        totals: evacuation.totals,
        ended_unix_ms: evacuation.ended_unix_ms,
        overdue: evacuation.overdue,
        ..Evacuation::default()
    }
}

//! The gRPC service for load balancers.

mod plan;

use rackferry_fleet::{
    Act, BatchId, BatchRequest, BatchView, Checked, Done, Fleet, Move, Plan, Refusal, Revision,
    Verdict, unchecked,
};
use rackferry_forecast::PlanForecast;
use rackferry_proto::{
    Reason, refuse,
    v1::{
        CancelMoveBatchRequest, CancelMoveBatchResponse, GetMoveBatchRequest, GetMoveBatchResponse,
        ListMoveBatchesRequest, ListMoveBatchesResponse, MoveBatch, PlanRebalanceRequest,
        PlanRebalanceResponse, SubmitMovesRequest, SubmitMovesResponse, WatchMoveBatchRequest,
        WatchMoveBatchResponse, balance_service_server::BalanceService,
    },
};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::{
    Reply, agents_back, answer,
    audit::recorded,
    page::Page,
    planned_anew,
    watch::{Answers, Client, Looks, known_revision, serve},
};
use crate::{convert, driver::Handle, forecaster::Forecaster, metrics, preflight};

/// How often agents are asked about the moves of one batch: each time about targets that were not
/// looked at yet.
const LOOKS: usize = 8;

/// The service for load balancers.
pub struct Batches {
    pub handle: Handle,
    /// Beside that of evacuations: whoever may look may ask for verdicts and plans.
    pub forecaster: Forecaster,
    pub shutdown: CancellationToken,
}

fn id(text: &str) -> Result<BatchId, Status> {
    text.parse()
        .map_err(|_| refuse(Reason::UnknownBatch, format!("there is no batch of moves {text}")))
}

fn view(fleet: &Fleet, id: BatchId) -> Result<MoveBatch, Refusal> {
    let view = fleet.batch(id).ok_or(Refusal::UnknownBatch(id))?;
    Ok(convert::batch(&view, fleet.calendar()))
}

/// The verdicts on a batch.
struct Weighed {
    /// As it would be answered.
    batch: MoveBatch,
    /// Accepted moves.
    moves: Vec<Move>,
    /// Those of them that agents were not asked about.
    unchecked: Vec<Move>,
}

/// A batch that may start.
struct Ready {
    /// As it would be answered.
    batch: MoveBatch,
    /// What agents have said.
    checked: Checked,
    /// What its accepted moves will take.
    forecast: Option<PlanForecast>,
    /// Some are accepted.
    starts: bool,
}

fn weigh(fleet: &Fleet, request: &BatchRequest, checked: &Checked) -> Result<Weighed, Refusal> {
    let verdicts = fleet.admit_batch(request, checked)?;
    Ok(Weighed {
        batch: convert::weighed(fleet, request, &verdicts),
        moves: accepted(request, &verdicts).collect(),
        unchecked: unchecked(request, &verdicts, checked),
    })
}

/// Accepted moves, each to its last host.
fn accepted<'a>(
    request: &'a BatchRequest,
    verdicts: &'a [Verdict],
) -> impl Iterator<Item = Move> + 'a {
    request.wishes.iter().zip(verdicts).filter_map(|(wish, verdict)| {
        let Verdict::Accepted(way) = verdict else { return None };
        Some(Move {
            vm: wish.vm.clone(),
            memory_bytes: way.memory_bytes,
            source: way.source.clone(),
            target: way.target.clone(),
        })
    })
}

/// Adds what a batch was forecast to take, if that is known.
fn with_forecasts(forecaster: &Forecaster, id: BatchId, batch: MoveBatch) -> MoveBatch {
    match forecaster.batch_forecast(id) {
        Some(forecast) => convert::with_forecasts(batch, &forecast),
        None => batch,
    }
}

impl Batches {
    /// Weighs a batch until agents have looked at every move that would start; with what these
    /// moves will take.
    async fn weigh(&self, request: &BatchRequest) -> Result<Ready, Status> {
        let wanted = request.clone();
        let survey = self.handle.ask(move |fleet, _| fleet.survey_batch(&wanted)).await?;
        let core_bytes = self.forecaster.core_bytes(survey.clone(), request.options.dedup).await?;
        let checked = Checked { core_bytes, ..Checked::default() };
        let (Weighed { batch, moves, .. }, checked) = self.look(request, checked).await?;
        if moves.is_empty() {
            return Ok(Ready { batch, checked, forecast: None, starts: false });
        }
        let plan = Plan { moves, left_out: Vec::new() };
        let forecast = self.forecaster.assess(survey, plan, request.options.dedup).await;
        let batch = match &forecast {
            Some(forecast) => convert::with_forecasts(batch, forecast),
            None => batch,
        };
        Ok(Ready { batch, checked, forecast, starts: true })
    }

    /// Weighs a batch until agents have looked at every move that would start.
    async fn look(
        &self,
        request: &BatchRequest,
        mut checked: Checked,
    ) -> Result<(Weighed, Checked), Status> {
        let mut looks = 0;
        loop {
            let wanted = request.clone();
            let known = checked.clone();
            let weighed =
                answer(self.handle.ask(move |fleet, _| weigh(fleet, &wanted, &known)).await?)?;
            if weighed.unchecked.is_empty() {
                return Ok((weighed, checked));
            }
            if looks == LOOKS {
                let stuck = weighed.unchecked.into_iter().map(|step| {
                    (step.vm, format!("none of the {LOOKS} targets tried can take it"))
                });
                checked.stuck.extend(stuck);
                continue;
            }
            looks += 1;
            preflight::look(&self.handle, weighed.unchecked, &request.options, &mut checked)
                .await?;
        }
    }

    /// Weighs a batch, has agents look at it, and starts what was looked at and nothing else.
    async fn begin(&self, request: BatchRequest, act: Act) -> Result<MoveBatch, Status> {
        let wanted = request.clone();
        let known = move |fleet: &Fleet, _| {
            let known = fleet.known_batch(&wanted)?;
            known.map(|id| view(fleet, id).map(|batch| (id, batch))).transpose()
        };
        if let Some((id, known)) = answer(self.handle.ask(known).await?)? {
            return Ok(with_forecasts(&self.forecaster, id, known));
        }
        let Ready { batch, checked, forecast, starts } = self.weigh(&request).await?;
        if !starts {
            metrics::answered(&batch);
            return Ok(batch);
        }
        let start = move |fleet: &mut Fleet, now, out: &mut _| {
            let id = fleet.submit_moves(&request, &checked, now, out)?;
            Ok(Done::new((id, view(fleet, id)?), format!("as {id}")))
        };
        let (id, batch) = self.handle.act(act, start).await?;
        metrics::answered(&batch);
        if let Some(forecast) = forecast {
            self.forecaster.keep_batch(id, forecast);
        }
        Ok(with_forecasts(&self.forecaster, id, batch))
    }

    async fn submit(&self, message: SubmitMovesRequest, act: Act) -> Result<MoveBatch, Status> {
        let validate_only = message.validate_only;
        let request = convert::batch_request(message)?;
        agents_back(&self.handle).await?;
        let vms = request.wishes.iter().map(|wish| wish.vm.clone()).collect();
        super::rules_read(&self.handle, |_| Some(vms)).await?;
        if validate_only {
            return Ok(planned_anew(|| self.weigh(&request)).await?.batch);
        }
        planned_anew(|| self.begin(request.clone(), act.clone())).await
    }
}

#[tonic::async_trait]
impl BalanceService for Batches {
    type WatchMoveBatchStream = Answers<WatchMoveBatchResponse>;

    async fn submit_moves(
        &self,
        request: Request<SubmitMovesRequest>,
    ) -> Reply<SubmitMovesResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let batch = Some(self.submit(message, act).await?);
            Ok(SubmitMovesResponse { batch })
        })
        .await
    }

    async fn plan_rebalance(
        &self,
        request: Request<PlanRebalanceRequest>,
    ) -> Reply<PlanRebalanceResponse> {
        agents_back(&self.handle).await?;
        self.rebalance(request.into_inner()).await.map(Response::new)
    }

    async fn get_move_batch(
        &self,
        request: Request<GetMoveBatchRequest>,
    ) -> Reply<GetMoveBatchResponse> {
        let id = id(&request.into_inner().id)?;
        let published = self.handle.published().await?;
        let view = answer(published.batch(id).ok_or(Refusal::UnknownBatch(id)))?;
        let batch = convert::batch(&view, published.calendar());
        let batch = Some(with_forecasts(&self.forecaster, id, batch));
        Ok(Response::new(GetMoveBatchResponse { batch }))
    }

    async fn list_move_batches(
        &self,
        request: Request<ListMoveBatchesRequest>,
    ) -> Reply<ListMoveBatchesResponse> {
        let ListMoveBatchesRequest { origin, active_only, page_size, page_token } =
            request.into_inner();
        let page = Page::new(page_size, &page_token, |token| token.parse::<BatchId>().ok())?;
        let published = self.handle.published().await?;
        let records = published.batches_after(BatchId(0));
        let records = records.filter(|record| !active_only || record.ended.is_none());
        let records = records.filter(|record| origin.is_empty() || record.request.origin == origin);
        let (records, next_page_token) = page.cut(records, |one| one.id, |one| one.moves.len());
        let views = records.iter().filter_map(|record| published.batch(record.id));
        let shown = |view: BatchView<'_>| {
            let batch = convert::batch(&view, published.calendar());
            with_forecasts(&self.forecaster, view.record.id, batch)
        };
        let batches = views.map(shown).collect();
        let is_unknown = !origin.is_empty()
            && published.batches_after(BatchId(0)).all(|record| record.request.origin != origin);
        let warnings =
            Vec::from_iter(is_unknown.then(|| format!("no batch has the origin {origin}")));
        Ok(Response::new(ListMoveBatchesResponse { batches, next_page_token, warnings }))
    }

    async fn watch_move_batch(
        &self,
        request: Request<WatchMoveBatchRequest>,
    ) -> Reply<Self::WatchMoveBatchStream> {
        let WatchMoveBatchRequest { id: text, since } = request.into_inner();
        let id = id(&text)?;
        let known = known_revision(true, &since)?;
        // Refused at once rather than in the stream.
        let published = self.handle.published().await?;
        answer(published.batch(id).map(|_| ()).ok_or(Refusal::UnknownBatch(id)))?;
        drop(published);
        let handle = self.handle.clone();
        let forecaster = self.forecaster.clone();
        let forecast = move |batch| with_forecasts(&forecaster, id, batch);
        let watch = async move |client| watch(handle, id, known, forecast, &client).await;
        Ok(Response::new(serve(self.shutdown.clone(), watch)))
    }

    async fn cancel_move_batch(
        &self,
        request: Request<CancelMoveBatchRequest>,
    ) -> Reply<CancelMoveBatchResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let id = id(&message.id)?;
            let vms: Vec<_> = message.vms.iter().map(|vm| vm.as_str().into()).collect();
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                fleet.cancel_batch(id, &vms, now, out)?;
                Ok(Done::new(view(fleet, id)?, ""))
            };
            let batch = self.handle.act(act, turn).await?;
            let batch = Some(with_forecasts(&self.forecaster, id, batch));
            Ok(CancelMoveBatchResponse { batch })
        })
        .await
    }
}

/// Sends a snapshot whenever the batch has changed, until it is over or the client goes away.
async fn watch(
    handle: Handle,
    id: BatchId,
    mut known: Option<Revision>,
    with_forecasts: impl Fn(MoveBatch) -> MoveBatch,
    client: &Client<WatchMoveBatchResponse>,
) {
    let mut looks = Looks::new(handle);
    while let Some(published) = looks.next(client).await {
        let revision = published.revision();
        let follows = known.filter(|&known| published.follows(known));
        let is_news = follows.is_none_or(|known| published.batch_changed(id, known));
        let view = published.batch(id);
        let over = view.as_ref().is_none_or(|view| view.state.is_over());
        if !is_news && !over {
            continue;
        }
        let message = answer(view.ok_or(Refusal::UnknownBatch(id))).map(|view| {
            let batch = Some(with_forecasts(convert::batch(&view, published.calendar())));
            WatchMoveBatchResponse { batch, revision: revision.to_string() }
        });
        drop(published);
        known = Some(revision);
        if client.send(message).await.is_err() || over {
            return;
        }
    }
}

//! The gRPC service for preparations. It plans as evacuations do, so that they choose the same
//! targets.

use std::time::Duration;

use rackferry_fleet::{Act, Done, Fleet, Plan, PreparationId};
use rackferry_model::counted;
use rackferry_proto::{
    Reason, refuse,
    v1::{
        CreatePreparationRequest, CreatePreparationResponse, DeletePreparationRequest,
        DeletePreparationResponse, ListPreparationsRequest, ListPreparationsResponse, Preparation,
        WatchPreparationRequest, WatchPreparationResponse,
        preparation_service_server::PreparationService,
    },
};
use tonic::{Request, Response, Status};

use super::Evacuations;
use crate::{
    convert,
    driver::Handle,
    service::{
        Reply, answer,
        audit::recorded,
        watch::{Answers, Client, serve},
    },
};

/// The time between two looks of a watch. Readers' copies of the fleet lack preparations, so each
/// look takes a turn of the driver.
const LOOK_EVERY: Duration = Duration::from_millis(300);

fn shown(fleet: &Fleet, id: PreparationId) -> Option<Preparation> {
    Some(convert::preparation(&fleet.preparation(id)?, fleet.calendar()))
}

impl Evacuations {
    async fn prepare(
        &self,
        message: CreatePreparationRequest,
        act: Act,
    ) -> Result<CreatePreparationResponse, Status> {
        let request = convert::preparation_request(message)?;
        let wanted = request.clone();
        let begun = self.handle.ask(move |fleet, _| fleet.begun_preparation(&wanted)).await?;
        let (plan, warnings) = if answer(begun)?.is_some() {
            (Plan::default(), Vec::new())
        } else {
            let warnings = self.judge_selector(request.selector.clone(), |_| true).await?;
            let planned =
                self.plan_or_start(request.evacuation(), Plan::default(), true, act.clone());
            let planned = Box::pin(planned).await?.evacuation.unwrap_or_default();
            let wanted = request.evacuation();
            let off = self.handle.ask(move |fleet, _| fleet.plan_definitions(&wanted)).await?;
            (convert::to_prepare(planned, &answer(off)?), warnings)
        };
        let turn = move |fleet: &mut Fleet, now, out: &mut _| {
            let id = fleet.prepare(&request, plan, now, out)?;
            Ok(Done::new(shown(fleet, id), format!("as {id}")))
        };
        Ok(CreatePreparationResponse { preparation: self.handle.act(act, turn).await?, warnings })
    }
}

#[tonic::async_trait]
impl PreparationService for Evacuations {
    type WatchPreparationStream = Answers<WatchPreparationResponse>;

    async fn create_preparation(
        &self,
        request: Request<CreatePreparationRequest>,
    ) -> Reply<CreatePreparationResponse> {
        recorded(&self.handle, request, |message, act| self.prepare(message, act)).await
    }

    async fn list_preparations(
        &self,
        request: Request<ListPreparationsRequest>,
    ) -> Reply<ListPreparationsResponse> {
        let look = |fleet: &Fleet, _| (fleet.preparations(), fleet.calendar().clone());
        let (views, calendar) = self.handle.ask(look).await?;
        let mut preparations: Vec<_> =
            views.iter().map(|view| convert::preparation(view, &calendar)).collect();
        if !request.into_inner().without_forecasts {
            let forecasts = self.forecaster.outlooks(&self.handle, &views).await?;
            for (one, forecast) in preparations.iter_mut().zip(forecasts) {
                one.forecast = forecast.as_deref().map(convert::from_its_start);
            }
        }
        Ok(Response::new(ListPreparationsResponse { preparations }))
    }

    async fn watch_preparation(
        &self,
        request: Request<WatchPreparationRequest>,
    ) -> Reply<Self::WatchPreparationStream> {
        let malformed = |_| refuse(Reason::InvalidArgument, "id is not of the form prep-N");
        let id: PreparationId = request.into_inner().id.parse().map_err(malformed)?;
        let handle = self.handle.clone();
        let watch = async move |client| watch(handle, id, &client).await;
        Ok(Response::new(serve(self.shutdown.clone(), watch)))
    }

    async fn delete_preparation(
        &self,
        request: Request<DeletePreparationRequest>,
    ) -> Reply<DeletePreparationResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let names = convert::places(message.sources, "sources")?;
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                let vms = fleet.unprepare(&names, now, out)?;
                let detail = counted(vms.len(), "VM");
                Ok(Done::new(vms.iter().map(ToString::to_string).collect(), detail))
            };
            Ok(DeletePreparationResponse { vms: self.handle.act(act, turn).await? })
        })
        .await
    }
}

/// Sends snapshots as they change, until the preparation has ended or the client goes away.
async fn watch(handle: Handle, id: PreparationId, client: &Client<WatchPreparationResponse>) {
    let mut told: Option<Preparation> = None;
    while !client.is_closed() {
        let preparation = match handle.ask(move |fleet, _| shown(fleet, id)).await {
            Ok(preparation) => preparation,
            Err(away) => {
                // The client may have gone too.
                let _ = client.send(Err(away.into())).await;
                return;
            }
        };
        let has_ended = preparation.is_none();
        if has_ended || told != preparation {
            told.clone_from(&preparation);
            let sent = client.send(Ok(WatchPreparationResponse { preparation })).await;
            if sent.is_err() || has_ended {
                return;
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

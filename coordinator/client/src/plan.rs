//! Plans an evacuation, and starts exactly what was planned.

use rackferry_model::{Reason, view};
use rackferry_proto::v1::CreateEvacuationRequest;

use crate::{Client, Error};

/// An evacuation that has not started.
pub struct Plan {
    /// None if the sources have no VM to move.
    pub view: Option<view::Plan>,
    client: Client,
    request: CreateEvacuationRequest,
}

impl Client {
    /// Plans an evacuation, and changes nothing.
    pub async fn plan(&self, request: CreateEvacuationRequest) -> Result<Plan, Error> {
        let question = CreateEvacuationRequest { validate_only: true, ..request.clone() };
        let view = unless_empty(self.evacuate(question).await)?;
        Ok(Plan { view, client: self.clone(), request })
    }

    /// Starts an evacuation. None if the sources have no VM to move; they are cordoned all the same.
    pub async fn start(
        &self,
        request: CreateEvacuationRequest,
    ) -> Result<Option<view::Plan>, Error> {
        unless_empty(
            self.evacuate(CreateEvacuationRequest { validate_only: false, ..request }).await,
        )
    }
}

impl Plan {
    /// Like [`Client::start`], but refused with [`Reason::PlanChanged`] if the planned moves no
    /// longer fit the site.
    pub async fn start(self) -> Result<Option<view::Plan>, Error> {
        let Self { view, client, mut request } = self;
        if let Some(view::Plan { evacuation, .. }) = view {
            request.moves =
                evacuation.vms.iter().map(|vm| view::PlannedMove::from(vm).into()).collect();
            request.left_out = evacuation.left_out.into_iter().map(Into::into).collect();
        }
        client.start(request).await
    }
}

fn unless_empty(answer: Result<view::Plan, Error>) -> Result<Option<view::Plan>, Error> {
    match answer {
        Err(error) if error.reason() == Some(Reason::NothingToMove) => Ok(None),
        answer => answer.map(Some),
    }
}

//! Preparations: the content of VMs is sent ahead of an evacuation. Requests return once they are
//! in the log; [`watch::Preparation`](crate::watch::Preparation) follows the sending.

use rackferry_model::view::Preparation;
use rackferry_proto::{convert::all, v1};

use crate::{Client, Connection, Error};

/// The API level of coordinators that know preparations.
const LEVEL: u32 = 4;
const FEATURE: &str = "preparations";

impl Client {
    /// Returns the preparation, and warnings for people.
    pub async fn prepare(
        &self,
        request: v1::CreatePreparationRequest,
    ) -> Result<(Preparation, Vec<String>), Error> {
        let send = |at: Connection, request: v1::CreatePreparationRequest| async move {
            at.preparations().create_preparation(request).await
        };
        let answer = self.call_needing(LEVEL, FEATURE, request, send).await?;
        Ok((answer.preparation.ok_or(Error::Answer("the preparation"))?.into(), answer.warnings))
    }

    /// All preparations, with their forecasts. An older coordinator has none.
    pub async fn preparations(&self) -> Result<Vec<Preparation>, Error> {
        self.list_preparations(v1::ListPreparationsRequest::default()).await
    }

    /// Does what [`preparations`](Self::preparations) does, with all options.
    pub async fn list_preparations(
        &self,
        request: v1::ListPreparationsRequest,
    ) -> Result<Vec<Preparation>, Error> {
        let send = |at: Connection, request: v1::ListPreparationsRequest| async move {
            at.preparations().list_preparations(request).await
        };
        match self.call_needing(LEVEL, FEATURE, request, send).await {
            Err(Error::TooOld(_)) => Ok(Vec::new()),
            answer => Ok(all(answer?.preparations)),
        }
    }

    /// `sources` are racks, hosts, or ids of preparations. Returns the VMs that were prepared.
    pub async fn unprepare(&self, sources: Vec<String>) -> Result<Vec<String>, Error> {
        let send = |at: Connection, request: v1::DeletePreparationRequest| async move {
            at.preparations().delete_preparation(request).await
        };
        let request = v1::DeletePreparationRequest { sources };
        Ok(self.call_needing(LEVEL, FEATURE, request, send).await?.vms)
    }
}

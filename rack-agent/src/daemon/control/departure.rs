//! Asks the coordinator what has become of a VM whose old images are here.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use async_trait::async_trait;
use rackferry_proto::v1::{GetDepartureRequest, GetDepartureResponse};
use tokio::time::timeout;
use tonic::Status;

use super::owner::ask_leader;
use crate::daemon::Agent;
use crate::libvirt::Libvirt;
use crate::libvirt::left_images::{Coordinator, Keeper};

/// An election takes no longer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

pub async fn keep_images(agent: Arc<Agent>, libvirt: Libvirt) {
    let keeper = Keeper { vms: agent.vms(), libvirt: &libvirt, coordinator: &*agent };
    tokio::join!(keeper.run(), libvirt.check_lineages(agent.vms()));
}

#[async_trait]
impl Coordinator for Agent {
    async fn departure(&self, mut request: GetDepartureRequest) -> Result<GetDepartureResponse> {
        request.host = self.config().host.clone();
        let request = &request;
        let mut last = Status::deadline_exceeded("no answer");
        let asked = ask_leader(self, &mut last, |mut client| async move {
            client.get_departure(request.clone()).await
        });
        let answer = timeout(ANSWER_WITHIN, asked).await;
        let answer = answer.map_err(|_| anyhow!("no coordinator answers: {}", last.message()))?;
        answer.context("the coordinator is of an earlier version")
    }
}

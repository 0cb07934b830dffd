//! Asks the coordinator what has become of a VM whose old images are here.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use async_trait::async_trait;
use rackferry_proto::v1::{GetDepartureRequest, GetDepartureResponse};
use tokio::time::timeout;
use tonic::Status;

use super::owner::ask_leader;
use crate::daemon::image_collector::{Coordinator, ImageCollector, Limits};
use crate::daemon::{Agent, inspection};
use crate::libvirt::Libvirt;
use crate::vm::Vm;
use crate::vm::left_images::lineage;

/// An election takes no longer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

pub async fn keep_images(agent: Arc<Agent>, libvirt: Option<Libvirt>) {
    let vms = agent.vms();
    let config = agent.config();
    let libvirt = libvirt.as_ref();
    let of_domains = config.libvirt.as_ref().map(|it| Limits {
        mib: it.left_images_mib,
        days: it.left_days,
        keeps: it.keep_left_images,
    });
    let collector = ImageCollector {
        vms,
        libvirt,
        of_domains: of_domains.unwrap_or_default(),
        of_others: Limits { mib: config.left_images_mib, days: config.left_days, keeps: false },
        coordinator: &*agent,
    };
    let guest = |vm: &Vm| libvirt.and_then(|it| it.guest(vms, vm)).or_else(|| vms.guest(vm));
    let of_domains = libvirt.map(Libvirt::local_disks).unwrap_or_default();
    let local = [&config.local_disks[..], of_domains].concat();
    tokio::join!(collector.run(), lineage::check_all(vms, guest), inspection::run(vms, local));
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

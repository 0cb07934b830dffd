//! Asks the agents of hosts that are about to be called empty, or whose lists are about to let
//! another host delete an image. The fleet judges the answers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::{try_join, try_join_all};
use rackferry_fleet::{EvacuationId, HostName, Moment, Remains, StayingVm};
use rackferry_proto::v1::CheckSource;

use crate::{
    driver::Handle, gate::Away, preflight::served, questions::Question, service::agents_back,
};

/// How long an agent has for its answer and its lists. One that is frozen or cut off has been
/// disconnected by then.
const WITHIN: Duration = Duration::from_secs(20);
/// How long the owner of a VM has before a copy of it is deleted. A host that asks waits for 10 s.
pub(in crate::service) const OWNER_WITHIN: Duration = Duration::from_secs(8);
/// The pause between two questions. Each brings a list forward, except from agents of 0.5.
const PAUSE: Duration = Duration::from_millis(100);

/// What is on the sources of an evacuation that is done, or needs them, or may. Cancel safe.
pub(super) async fn remains(handle: &Handle, id: EvacuationId) -> Result<Remains, Away> {
    let hosts = handle.ask(move |fleet, _| fleet.emptied_by(id)).await?;
    let (answers, served) = answers(handle, &hosts).await?;
    let mut remains =
        handle.ask(move |fleet, _| fleet.remains_after_roll_call(id, &answers)).await?;
    remains.vms.extend(served);
    Ok(remains)
}

/// Gets new lists of the hosts of some places. Returns the hosts that give none, and the VMs of other
/// hosts that need these. Cancel safe.
pub(super) async fn doubts(
    handle: &Handle,
    places: Vec<String>,
) -> Result<(Vec<HostName>, Vec<StayingVm>), Away> {
    let hosts = handle.ask(move |fleet, _| fleet.hosts_to_empty(&places)).await?;
    let (answers, served) = answers(handle, &hosts).await?;
    Ok((handle.ask(move |fleet, _| fleet.unheard(hosts, &answers)).await?, served))
}

/// When these hosts have answered, and what they serve.
async fn answers(
    handle: &Handle,
    hosts: &BTreeSet<HostName>,
) -> Result<(BTreeMap<HostName, Moment>, Vec<StayingVm>), Away> {
    agents_back(handle).await?;
    let answers = try_join_all(hosts.iter().map(|host| answer_in(handle, host, WITHIN)));
    let (answers, served) = try_join(answers, served::by(handle, hosts)).await?;
    let answers = hosts.iter().zip(answers).filter_map(|(host, at)| Some((host.clone(), at?)));
    Ok((answers.collect(), served))
}

/// When a host's agent answered, unless its new lists have not come in time. Cancel safe.
pub(in crate::service) async fn answer_in(
    handle: &Handle,
    host: &HostName,
    limit: Duration,
) -> Result<Option<Moment>, Away> {
    tokio::time::timeout(limit, answer(handle, host)).await.unwrap_or(Ok(None))
}

/// Asks an agent for as long as the fleet wants that, and returns when it answered first.
async fn answer(handle: &Handle, host: &HostName) -> Result<Option<Moment>, Away> {
    let mut answered = None;
    loop {
        let host = host.clone();
        let whom = handle.ask(move |fleet, _| fleet.agent_to_ask(&host, answered)).await?;
        let Some(whom) = whom else { return Ok(answered) };
        let answer = handle.check(whom, Question::Source(CheckSource::default())).await;
        if answer.is_some() && answered.is_none() {
            answered = Some(handle.ask(|_, now| now).await?);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

//! Asks the coordinator for a VM's owner before an operator starts it here: a second copy would
//! write to the same disks.

use std::time::Duration;

use rackferry_proto::leader_of;
use rackferry_proto::v1::agent_service_client::AgentServiceClient;
use rackferry_proto::v1::{GetVmOwnerRequest, GetVmOwnerResponse};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};
use tracing::warn;

use crate::agent::Agent;
use crate::control::channel;
use crate::coordinators::Coordinators;

/// An election, and a coordinator that is away, take no longer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// An agent reports a change within this.
const REPORTED_WITHIN: Duration = Duration::from_secs(1);

/// Checks that no other host owns a VM.
pub async fn check(agent: &Agent, vm: &str) -> Result<(), String> {
    let mut last = Status::deadline_exceeded("no answer");
    let asking = async {
        let answer = ask(agent, vm, false, &mut last).await;
        if !owned_elsewhere(answer.as_ref()) {
            return answer;
        }
        // A VM that was ended a moment ago is on record until its host has reported that.
        sleep(REPORTED_WITHIN).await;
        ask(agent, vm, false, &mut last).await
    };
    match timeout(ANSWER_WITHIN, asking).await {
        Ok(Some(GetVmOwnerResponse { host, advice })) if !host.is_empty() => Err(format!(
            "VM {vm} belongs to {host}, and a second copy would write to the same disks: {advice}. If you are certain \
             that it runs nowhere else, start it with --force"
        )),
        Ok(Some(_)) => Ok(()),
        Ok(None) => {
            warn!(
                vm,
                "the coordinator's version cannot tell whether another host owns the VM: update the coordinator"
            );
            Ok(())
        }
        Err(_) => Err(format!(
            "no coordinator can tell whether another host owns VM {vm} ({}). If you are certain that it runs nowhere \
             else, start it with --force",
            last.message()
        )),
    }
}

/// Says that a start which was checked has failed, so that other hosts may start the VM at once.
pub async fn start_failed(agent: &Agent, vm: &str) {
    let mut last = Status::deadline_exceeded("no answer");
    let _ = timeout(REPORTED_WITHIN, ask(agent, vm, true, &mut last)).await;
}

fn owned_elsewhere(answer: Option<&GetVmOwnerResponse>) -> bool {
    answer.is_some_and(|answer| !answer.host.is_empty())
}

/// Asks the coordinator that leads until it answers; none if it is of an earlier version. `last` is
/// the latest error.
async fn ask(
    agent: &Agent,
    vm: &str,
    start_failed: bool,
    last: &mut Status,
) -> Option<GetVmOwnerResponse> {
    let mut coordinators = Coordinators::new(agent.coordinators());
    loop {
        match ask_one(agent, vm, start_failed, coordinators.current()).await {
            Ok(answer) => return Some(answer),
            // With TLS an earlier version refuses what it does not know.
            Err(status)
                if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) =>
            {
                return None;
            }
            Err(status) => {
                let pause = coordinators.next(leader_of(&status));
                *last = status;
                sleep(pause).await;
            }
        }
    }
}

async fn ask_one(
    agent: &Agent,
    vm: &str,
    start_failed: bool,
    at: &str,
) -> Result<GetVmOwnerResponse, Status> {
    let host = agent.config().host.clone();
    let request = GetVmOwnerRequest { vm: vm.to_owned(), host, start_failed };
    let mut client = AgentServiceClient::new(channel(agent, at).await?);
    Ok(client.get_vm_owner(request).await?.into_inner())
}

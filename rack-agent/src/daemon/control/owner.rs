//! Asks the coordinator for a VM's owner before it is started here: a second copy would
//! write to the same disks.

use std::time::Duration;

use rackferry_proto::leader_of;
use rackferry_proto::v1::agent_service_client::AgentServiceClient;
use rackferry_proto::v1::{GetVmOwnerRequest, GetVmOwnerResponse};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use tracing::warn;

use super::channel;
use super::coordinators::Coordinators;
use crate::daemon::Agent;
use crate::metrics::Fallback;

/// An election, and a coordinator that is away, take no longer.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// An agent reports a change within this.
const REPORTED_WITHIN: Duration = Duration::from_secs(1);

/// Checks that no other host owns a VM. Gives a warning if no coordinator can tell: after a power
/// failure VMs must start before the coordinators do, which may be VMs themselves.
pub async fn check(agent: &Agent, vm: &str) -> Result<Option<String>, String> {
    const FORCE: &str = "If you are certain that it runs nowhere else, start it with --force";
    let mut last = Status::deadline_exceeded("no answer");
    let (request, deadline) = (request(agent, vm), Instant::now() + ANSWER_WITHIN);
    let mut answer = timeout_at(deadline, ask(agent, &request, &mut last)).await;
    if matches!(&answer, Ok(Some(owner)) if !owner.host.is_empty()) {
        // A VM that was ended a moment ago is on record until its host has reported that.
        sleep(REPORTED_WITHIN).await;
        answer = timeout_at(deadline, ask(agent, &request, &mut last)).await.or(answer);
    }
    let why = last.message();
    let warning = match answer {
        Ok(Some(GetVmOwnerResponse { host, advice, .. })) if !host.is_empty() => {
            agent.vms().note_elsewhere(vm).await;
            return Err(format!(
                "VM {vm} belongs to {host}, and a second copy would write to the same disks: \
                 {advice}. {FORCE}"
            ));
        }
        Ok(Some(_)) => return Ok(None),
        _ if agent.vms().is_elsewhere(vm) => {
            return Err(format!(
                "VM {vm} has left this host or may run on another, and no coordinator can \
                 tell where it is now ({why}). {FORCE}"
            ));
        }
        Ok(None) => format!(
            "the coordinator's version cannot tell whether another host owns VM {vm}: update the \
             coordinator"
        ),
        Err(_) => format!(
            "no coordinator can tell whether another host owns VM {vm} ({why}): make sure that it \
             runs nowhere else"
        ),
    };
    Fallback::OwnerNotChecked.report(vm, &warning);
    Ok(Some(warning))
}

/// Why the agent does not start a domain by itself.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    /// Another host has it.
    #[error("{0}")]
    Elsewhere(String),
    /// Another host may have it.
    #[error("{0}")]
    Unknown(String),
}

/// Lets the agent start a domain that no other host has, whether it runs there or not. A start that
/// then fails must be [reported](start_failed).
pub async fn prove_alone(agent: &Agent, vm: &str, uuid: String) -> Result<(), Doubt> {
    let mut last = Status::deadline_exceeded("no answer");
    let request = GetVmOwnerRequest { uuid, ..request(agent, vm) };
    let answer = timeout(ANSWER_WITHIN, ask(agent, &request, &mut last))
        .await
        .map_err(|_| Doubt::Unknown(format!("no coordinator answers ({})", last.message())))?;
    let answer = answer.unwrap_or_default();
    let is_kept_for_us = answer.host.is_empty();
    let proved = judge(answer);
    if proved.is_err() && is_kept_for_us {
        start_failed(agent, vm).await;
    }
    proved
}

fn judge(answer: GetVmOwnerResponse) -> Result<(), Doubt> {
    let GetVmOwnerResponse { host, is_alone, also_on, unheard, .. } = answer;
    Err(if !host.is_empty() {
        Doubt::Elsewhere(format!("it belongs to {host}"))
    } else if is_alone {
        return Ok(());
    } else if !also_on.is_empty() {
        Doubt::Elsewhere(format!("{also_on} has it too, and may have its newer disks"))
    } else if !unheard.is_empty() {
        Doubt::Unknown(format!("{unheard} does not say which domains it has"))
    } else {
        Doubt::Unknown("the coordinators' version cannot tell whether another host has it".into())
    })
}

/// Whether the coordinators say that no other host owns a VM.
pub async fn is_free(agent: &Agent, vm: &str) -> bool {
    let mut last = Status::deadline_exceeded("no answer");
    let answer = timeout(ANSWER_WITHIN, ask(agent, &request(agent, vm), &mut last)).await;
    let is_free = matches!(answer, Ok(Some(owner)) if owner.host.is_empty());
    if is_free {
        // The question has kept the name for this host.
        start_failed(agent, vm).await;
    }
    is_free
}

/// Says that a start which was checked has failed, so that other hosts may start the VM at once.
pub async fn start_failed(agent: &Agent, vm: &str) {
    let mut last = Status::deadline_exceeded("no answer");
    let request = GetVmOwnerRequest { start_failed: true, ..request(agent, vm) };
    if timeout(REPORTED_WITHIN, ask(agent, &request, &mut last)).await.is_err() {
        let error = last.message();
        warn!(vm, error, "no coordinator hears that it has not started, so other hosts must wait");
    }
}

fn request(agent: &Agent, vm: &str) -> GetVmOwnerRequest {
    GetVmOwnerRequest { vm: vm.to_owned(), host: agent.config().host.clone(), ..Default::default() }
}

async fn ask(
    agent: &Agent,
    request: &GetVmOwnerRequest,
    last: &mut Status,
) -> Option<GetVmOwnerResponse> {
    ask_leader(agent, last, |mut client| async move { client.get_vm_owner(request.clone()).await })
        .await
}

/// Asks the coordinator that leads until it answers; none if it is of an earlier version. `last` is
/// the latest error.
pub(super) async fn ask_leader<T, F: Future<Output = Result<Response<T>, Status>>>(
    agent: &Agent,
    last: &mut Status,
    call: impl Fn(AgentServiceClient<Channel>) -> F,
) -> Option<T> {
    let mut coordinators = Coordinators::new(agent.coordinators());
    loop {
        let answer = async {
            let channel = channel(agent, coordinators.current()).await?;
            call(AgentServiceClient::new(channel)).await
        };
        match answer.await {
            Ok(answer) => return Some(answer.into_inner()),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_word_that_a_domain_is_alone_lets_the_agent_start_it() {
        let of_0_5 = GetVmOwnerResponse::default;
        let alone = || GetVmOwnerResponse { is_alone: true, ..of_0_5() };
        assert_eq!(judge(alone()), Ok(()));
        for answer in [of_0_5(), GetVmOwnerResponse { unheard: "b".into(), ..of_0_5() }] {
            assert!(matches!(judge(answer), Err(Doubt::Unknown(_))));
        }
        for answer in [
            GetVmOwnerResponse { host: "b".into(), ..alone() },
            GetVmOwnerResponse { also_on: "b".into(), ..of_0_5() },
        ] {
            assert!(matches!(judge(answer), Err(Doubt::Elsewhere(_))));
        }
    }
}

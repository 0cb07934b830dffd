//! Asks the coordinator for a VM's owner before it is started here: a second copy would
//! write to the same disks.

use std::time::Duration;

use rackferry_proto::leader_of;
use rackferry_proto::v1::agent_service_client::AgentServiceClient;
use rackferry_proto::v1::{GetVmOwnerRequest, GetVmOwnerResponse};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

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
    let deadline = Instant::now() + ANSWER_WITHIN;
    let mut answer = timeout_at(deadline, ask(agent, vm, false, &mut last)).await;
    if matches!(&answer, Ok(Some(owner)) if !owner.host.is_empty()) {
        // A VM that was ended a moment ago is on record until its host has reported that.
        sleep(REPORTED_WITHIN).await;
        answer = timeout_at(deadline, ask(agent, vm, false, &mut last)).await.or(answer);
    }
    let why = last.message();
    let warning = match answer {
        Ok(Some(GetVmOwnerResponse { host, advice })) if !host.is_empty() => {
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

/// Why a domain that has missed its autostart must not be started here, if it must not. Without a
/// coordinator an `earlier` reason stands. If there is none, it may start, as it would have at the boot.
pub async fn elsewhere(agent: &Agent, vm: &str, earlier: Option<String>) -> Option<String> {
    let mut last = Status::deadline_exceeded("no answer");
    let answer = timeout(ANSWER_WITHIN, ask(agent, vm, false, &mut last)).await;
    let Ok(Some(GetVmOwnerResponse { host, advice })) = answer else {
        if earlier.is_none() {
            let why =
                format!("no coordinator can tell whether it runs elsewhere ({})", last.message());
            Fallback::OwnerNotChecked.report(vm, why);
        }
        return earlier;
    };
    (!host.is_empty()).then(|| format!("it belongs to {host}: {advice}"))
}

/// Says that a start which was checked has failed, so that other hosts may start the VM at once.
pub async fn start_failed(agent: &Agent, vm: &str) {
    let mut last = Status::deadline_exceeded("no answer");
    let _ = timeout(REPORTED_WITHIN, ask(agent, vm, true, &mut last)).await;
}

async fn ask(
    agent: &Agent,
    vm: &str,
    start_failed: bool,
    last: &mut Status,
) -> Option<GetVmOwnerResponse> {
    let host = agent.config().host.clone();
    let request = &GetVmOwnerRequest { vm: vm.to_owned(), host, start_failed };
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

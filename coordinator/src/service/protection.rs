//! `ProtectionService`.

use std::time::Duration;

use rackferry_fleet::{Done, Fleet, HostName, RecoveryStage, VmName};
use rackferry_proto::v1::{
    FailOverVmRequest, FailOverVmResponse, GetRecoveryRequest, GetRecoveryResponse,
    ListProtectionsRequest, ListProtectionsResponse, ProtectVmRequest, ProtectVmResponse,
    RecoverHostRequest, RecoverHostResponse, Restart, RestartState, UnprotectVmRequest,
    UnprotectVmResponse, protection_service_server::ProtectionService,
};
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};
use tracing::warn;

use super::{
    Reply, Services, agents_back,
    audit::{applied, recorded},
};
use crate::{convert, driver::Handle};

/// An agent ends a pair within this, unless it or its QEMU hangs.
const RELEASED_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Waits until the VM's last pause has ended. A `virsh migrate` or a snapshot that began in it would
/// leave the domain paused.
async fn released(handle: &Handle, vm: &VmName) -> Result<(), &'static str> {
    let deadline = Instant::now() + RELEASED_WITHIN;
    while Instant::now() < deadline {
        let vm = vm.clone();
        match handle.ask(move |fleet, _| fleet.awaits_release(&vm)).await {
            Ok(true) => sleep(LOOK_EVERY).await,
            Ok(false) => return Ok(()),
            Err(_) => return Err("this coordinator no longer leads"),
        }
    }
    Err("its agent has not ended the pair in time")
}

#[tonic::async_trait]
impl ProtectionService for Services {
    async fn protect_vm(&self, request: Request<ProtectVmRequest>) -> Reply<ProtectVmResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let request = convert::protect_request(message)?;
            agents_back(&self.handle).await?;
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                fleet.protect(request, now, out).map(|created| Done::new(created, ""))
            };
            Ok(ProtectVmResponse { created: self.handle.act(act, turn).await? })
        })
        .await
    }

    async fn unprotect_vm(
        &self,
        request: Request<UnprotectVmRequest>,
    ) -> Reply<UnprotectVmResponse> {
        let vm = VmName::new(request.get_ref().vm.as_str());
        let reply =
            applied(&self.handle, request, |UnprotectVmRequest { vm, force }, fleet, now, out| {
                fleet.unprotect(&VmName::new(vm), force, now, out)?;
                Ok(Done::new(UnprotectVmResponse {}, forced(force)))
            })
            .await?;
        if let Err(why) = released(&self.handle, &vm).await {
            warn!(%vm, why, "unprotect returns although the VM may still be paused for a checkpoint");
        }
        Ok(reply)
    }

    async fn fail_over_vm(&self, request: Request<FailOverVmRequest>) -> Reply<FailOverVmResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let FailOverVmRequest { vm, backup_host, force } = message;
            agents_back(&self.handle).await?;
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                fleet.fail_over(&VmName::new(vm), &HostName::new(backup_host), force, now, out)?;
                Ok(Done::new(FailOverVmResponse {}, forced(force)))
            };
            self.handle.act(act, turn).await
        })
        .await
    }

    async fn list_protections(
        &self,
        request: Request<ListProtectionsRequest>,
    ) -> Reply<ListProtectionsResponse> {
        let vm = Some(request.into_inner().vm).filter(|vm| !vm.is_empty()).map(VmName::new);
        let list = move |fleet: &Fleet, _| {
            let unknown = vm.iter().filter(|vm| fleet.vm(vm).is_none());
            ListProtectionsResponse {
                protections: fleet.protections(vm.as_ref()).into_iter().map(Into::into).collect(),
                warnings: unknown.map(|vm| format!("there is no VM {vm}")).collect(),
            }
        };
        Ok(Response::new(self.handle.ask(list).await?))
    }

    async fn recover_host(
        &self,
        request: Request<RecoverHostRequest>,
    ) -> Reply<RecoverHostResponse> {
        recorded(
            &self.handle,
            request,
            |RecoverHostRequest { host, targets, force, as_saved, stays_off }, act| async move {
                let places = convert::places_or_none(targets, "targets")?;
                agents_back(&self.handle).await?;
                let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                    let host = HostName::new(host);
                    fleet.recover(&host, places, force, now, out)?;
                    if as_saved {
                        fleet.trust_saved(&host, now, out);
                    }
                    if stays_off {
                        fleet.trust_off(&host, now, out);
                    }
                    Ok(Done::new(RecoverHostResponse {}, forced(force || as_saved || stays_off)))
                };
                self.handle.act(act, turn).await
            },
        )
        .await
    }

    async fn get_recovery(
        &self,
        request: Request<GetRecoveryRequest>,
    ) -> Reply<GetRecoveryResponse> {
        let host = HostName::new(request.into_inner().host);
        let recovery = self.handle.ask(move |fleet, _| fleet.recovery(&host).cloned()).await?;
        let recovery = recovery.ok_or_else(|| Status::not_found("that host was not recovered"))?;
        let over = recovery.is_over();
        let restarts = recovery.restarts.into_iter().map(|(vm, restart)| Restart {
            vm: vm.to_string(),
            state: RestartState::from(restart.state).into(),
            host: restart.host.map(|host| host.to_string()),
            reason: restart.reason,
        });
        let not_fenced = match recovery.stage {
            RecoveryStage::NotFenced(why) => why,
            _ => String::new(),
        };
        Ok(Response::new(GetRecoveryResponse { over, not_fenced, restarts: restarts.collect() }))
    }
}

const fn forced(force: bool) -> &'static str {
    if force { "forced" } else { "" }
}

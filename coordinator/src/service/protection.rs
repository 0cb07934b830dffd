//! `ProtectionService`.

use rackferry_fleet::{Done, Fleet, HostName, VmName};
use rackferry_proto::v1::{
    FailOverVmRequest, FailOverVmResponse, ListProtectionsRequest, ListProtectionsResponse,
    ProtectVmRequest, ProtectVmResponse, UnprotectVmRequest, UnprotectVmResponse,
    protection_service_server::ProtectionService,
};
use tonic::{Request, Response, Status};

use super::{agents_back, answer, audit::recorded};
use crate::{convert, driver::Handle};

pub struct Protections(pub Handle);

#[tonic::async_trait]
impl ProtectionService for Protections {
    async fn protect_vm(
        &self,
        request: Request<ProtectVmRequest>,
    ) -> Result<Response<ProtectVmResponse>, Status> {
        recorded(&self.0, request, |message, act| async move {
            let request = convert::protect_request(message)?;
            agents_back(&self.0).await?;
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                fleet.protect(request, now, out).map(|created| Done::new(created, ""))
            };
            Ok(ProtectVmResponse { created: answer(self.0.act(act, turn).await?)? })
        })
        .await
    }

    async fn unprotect_vm(
        &self,
        request: Request<UnprotectVmRequest>,
    ) -> Result<Response<UnprotectVmResponse>, Status> {
        recorded(&self.0, request, |UnprotectVmRequest { vm, force }, act| async move {
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                fleet.unprotect(&VmName::new(vm), force, now, out)?;
                Ok(Done::new(UnprotectVmResponse {}, forced(force)))
            };
            answer(self.0.act(act, turn).await?)
        })
        .await
    }

    async fn fail_over_vm(
        &self,
        request: Request<FailOverVmRequest>,
    ) -> Result<Response<FailOverVmResponse>, Status> {
        recorded(&self.0, request, |message, act| async move {
            let FailOverVmRequest { vm, backup_host, force } = message;
            agents_back(&self.0).await?;
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                fleet.fail_over(&VmName::new(vm), &HostName::new(backup_host), force, now, out)?;
                Ok(Done::new(FailOverVmResponse {}, forced(force)))
            };
            answer(self.0.act(act, turn).await?)
        })
        .await
    }

    async fn list_protections(
        &self,
        request: Request<ListProtectionsRequest>,
    ) -> Result<Response<ListProtectionsResponse>, Status> {
        let vm = Some(request.into_inner().vm).filter(|vm| !vm.is_empty()).map(VmName::new);
        let all = self.0.ask(move |fleet, _| fleet.protections(vm.as_ref())).await?;
        let protections = all.into_iter().map(Into::into).collect();
        Ok(Response::new(ListProtectionsResponse { protections }))
    }
}

const fn forced(force: bool) -> &'static str {
    if force { "forced" } else { "" }
}

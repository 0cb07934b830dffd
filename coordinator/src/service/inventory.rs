//! The gRPC service for hosts, VMs and links.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use rackferry_fleet::{
    Act, Done, Fleet, HostName, Installation, Published, RackName, Refusal, VmName,
};
use rackferry_forecast::{RackSharing, Sharing};
use rackferry_model::{
    counted,
    name::{is_received_name, unknown_filters},
};
use rackferry_proto::convert::Invalid;
use rackferry_proto::v1::{
    AcceptVmSpecRequest, AcceptVmSpecResponse, CordonHostsRequest, CordonHostsResponse,
    DeclareHostDeadRequest, DeclareHostDeadResponse, ForgetHostRequest, ForgetHostResponse,
    ForgetVmRequest, ForgetVmResponse, GetInventoryRequest, GetInventoryResponse, GetRackRequest,
    GetRackResponse, GetVmRequest, GetVmResponse, Host, ImportInventoryRequest,
    ImportInventoryResponse, ListHostsRequest, ListHostsResponse, ListLinksRequest,
    ListLinksResponse, ListProblemsRequest, ListProblemsResponse, ListVmsRequest, ListVmsResponse,
    RepairProblemsRequest, RepairProblemsResponse, SetLinkLimitsRequest, SetLinkLimitsResponse,
    UncordonHostsRequest, UncordonHostsResponse, inventory_service_server::InventoryService,
};
use tonic::{Request, Response, Status};

use super::{
    Reply, Services, answer,
    audit::{applied, recorded},
    evacuation::roll_call::{OWNER_WITHIN, answer_in},
    page::Page,
};
use crate::{convert, doctor, forecaster::advice_for_site};

impl Services {
    pub async fn problems(&self) -> Result<ListProblemsResponse, Status> {
        let mut problems = doctor::problems(&self.handle, self.tls.as_ref()).await?;
        problems.extend(self.jobs.problem());
        problems.extend(self.config.without_effect());
        problems
            .extend(self.voters().silent().map(|(id, addr)| doctor::coordinator_away(id, addr)));
        let contents = self.forecaster.contents();
        let uses = contents.storage_uses();
        let advice = match uses.is_empty() {
            true => Vec::new(),
            false => {
                let advice = self.handle.ask(move |fleet, _| advice_for_site(fleet, &uses)).await?;
                advice.sentences(contents)
            }
        };
        Ok(ListProblemsResponse { problems, advice })
    }

    async fn cordon(
        &self,
        places: Vec<String>,
        cordoned: bool,
        reason: String,
        vouches: bool,
        act: Act,
    ) -> Result<Vec<Host>, Status> {
        let places = convert::places(places, "places")?;
        if !reason.is_empty() && !is_received_name(&reason) {
            return Err(Invalid("reason: write one line of at most 255 bytes").into());
        }
        let by = act.by.name.clone();
        let turn = move |fleet: &mut Fleet, now, out: &mut _| {
            if vouches {
                fleet.vouch_for(&places, now, out)?;
            }
            let named = fleet.cordon_as(&by, &reason, &places, cordoned, now, out)?;
            let hosts = named.iter().filter_map(|host| fleet.host(host));
            let hosts: Vec<Host> = hosts.map(convert::host).collect();
            let count = hosts.iter().filter(|host| cordoned || !host.cordoned).count();
            let colon = if reason.is_empty() { "" } else { ": " };
            let vouched = if vouches { ", vouched for" } else { "" };
            Ok(Done::new(hosts, format!("{}{vouched}{colon}{reason}", counted(count, "host"))))
        };
        self.handle.act(act, turn).await
    }
}

fn warnings(published: &Published, rack: &str, host: &str) -> Vec<String> {
    let hosts = published.hosts();
    unknown_filters(hosts.iter().map(|it| (it.name.as_str(), it.rack.as_str())), rack, host)
}

#[tonic::async_trait]
impl InventoryService for Services {
    async fn list_hosts(&self, request: Request<ListHostsRequest>) -> Reply<ListHostsResponse> {
        let ListHostsRequest { rack, page_size, page_token } = request.into_inner();
        let page = Page::new(page_size, &page_token, |token| Some(HostName::from(token)))?;
        let published = self.handle.published().await?;
        let warnings = warnings(&published, &rack, "");
        let hosts = published.hosts().into_iter();
        let hosts = hosts.filter(|host| rack.is_empty() || host.rack.as_str() == rack);
        let revision = published.revision().to_string();
        let (hosts, next_page_token) = page.cut(hosts, |host| host.name.clone(), |_| 1);
        let hosts = hosts.into_iter().cloned().map(convert::host).collect();
        Ok(Response::new(ListHostsResponse { hosts, next_page_token, revision, warnings }))
    }

    async fn list_vms(&self, request: Request<ListVmsRequest>) -> Reply<ListVmsResponse> {
        let ListVmsRequest { rack, host, page_size, page_token } = request.into_inner();
        let page = Page::new(page_size, &page_token, |token| Some(VmName::from(token)))?;
        let published = self.handle.published().await?;
        let warnings = warnings(&published, &rack, &host);
        let vms = published.vms().into_iter();
        let vms = vms
            .filter(|vm| rack.is_empty() || vm.rack.as_str() == rack)
            .filter(|vm| host.is_empty() || vm.owner.as_str() == host);
        let revision = published.revision().to_string();
        let (vms, next_page_token) = page.cut(vms, |vm| vm.name.clone(), |_| 1);
        let vms = vms.into_iter().cloned().map(convert::vm).collect();
        Ok(Response::new(ListVmsResponse { vms, next_page_token, revision, warnings }))
    }

    async fn get_vm(&self, request: Request<GetVmRequest>) -> Reply<GetVmResponse> {
        let name = VmName::new(request.into_inner().vm);
        let published = self.handle.published().await?;
        let sharing = Sharing::of(&name, self.forecaster.contents(), &published);
        drop(published);
        let look = move |fleet: &Fleet, _| {
            let detail = fleet.vm_detail(&name, crate::VERSION);
            let Some(detail) = detail else { return Err(Refusal::UnknownVm(name)) };
            let mut answer = convert::vm_detail(detail, fleet.calendar());
            answer.job = fleet.job_of(&name).cloned().unwrap_or_default();
            answer.suspend_group = fleet.suspend_group_of(&name).cloned().unwrap_or_default();
            answer.group_stage = fleet.group_stage(&name).unwrap_or_default();
            answer.problems.extend(doctor::apart(fleet).filter(|one| one.vm == name.as_str()));
            Ok(answer)
        };
        let mut answer = answer(self.handle.ask(look).await?)?;
        answer.memory = sharing.as_ref().map(convert::memory);
        Ok(Response::new(answer))
    }

    async fn get_rack(&self, request: Request<GetRackRequest>) -> Reply<GetRackResponse> {
        let rack = RackName::new(request.into_inner().rack);
        let published = self.handle.published().await?;
        let hosts = published.hosts().into_iter().filter(|host| host.rack == rack).count();
        if hosts == 0 {
            return answer(Err(Refusal::UnknownPlace(rack.to_string())));
        }
        let contents = self.forecaster.contents().clone();
        let look = tokio::task::spawn_blocking(move || {
            let sharing = RackSharing::of(&rack, &contents, &published);
            let vms = published.vms().into_iter().filter(|vm| vm.rack == rack);
            GetRackResponse {
                rack: rack.to_string(),
                hosts: hosts as u32,
                vms: vms.clone().count() as u32,
                vm_memory_bytes: vms.map(|vm| vm.memory_bytes).sum(),
                ..convert::rack_sharing(sharing)
            }
        });
        let answer = look.await.map_err(|error| Status::internal(format!("sketches: {error}")))?;
        Ok(Response::new(answer))
    }

    async fn import_inventory(
        &self,
        request: Request<ImportInventoryRequest>,
    ) -> Reply<ImportInventoryResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let (text, topology, summary) = convert::import(message)?;
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                fleet.may_import(&topology)?;
                let mut warnings = fleet.inventory_losses(&topology);
                let changed = fleet.import_inventory(text, topology, now, out);
                let detail =
                    if changed { warnings.join(". ") } else { "the same as before".into() };
                warnings.extend(fleet.inventory_warnings());
                Ok(Done::new((changed, warnings), detail))
            };
            let (changed, warnings) = self.handle.act(act, turn).await?;
            let warning_count = warnings.len() as u32;
            *self.import_warnings.lock() = warnings;
            Ok(ImportInventoryResponse { changed, summary: Some(summary), warning_count })
        })
        .await
    }

    async fn get_inventory(&self, _: Request<GetInventoryRequest>) -> Reply<GetInventoryResponse> {
        let mut inventory = self.handle.ask(|fleet, _| convert::inventory(fleet)).await?;
        inventory.summary = convert::summary_of(&inventory.text);
        inventory.import_warnings = self.import_warnings.lock().clone();
        Ok(Response::new(inventory))
    }

    async fn list_links(&self, _: Request<ListLinksRequest>) -> Reply<ListLinksResponse> {
        let links = self.handle.ask(|fleet, _| convert::links(fleet)).await?;
        Ok(Response::new(ListLinksResponse { links }))
    }

    async fn set_link_limits(
        &self,
        request: Request<SetLinkLimitsRequest>,
    ) -> Reply<SetLinkLimitsResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let limits = convert::link_limits(message.limits)?;
            let turn = move |fleet: &mut Fleet, now, out: &mut _| {
                fleet.set_limits(&limits, now, out)?;
                Ok(Done::new(convert::links(fleet), ""))
            };
            let links = self.handle.act(act, turn).await?;
            Ok(SetLinkLimitsResponse { links })
        })
        .await
    }

    async fn cordon_hosts(
        &self,
        request: Request<CordonHostsRequest>,
    ) -> Reply<CordonHostsResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let CordonHostsRequest { places, reason, vouch } = message;
            let hosts = self.cordon(places, true, reason.trim().to_owned(), vouch, act).await?;
            Ok(CordonHostsResponse { hosts })
        })
        .await
    }

    async fn uncordon_hosts(
        &self,
        request: Request<UncordonHostsRequest>,
    ) -> Reply<UncordonHostsResponse> {
        recorded(&self.handle, request, |message, act| async move {
            let hosts = self.cordon(message.places, false, String::new(), false, act).await?;
            let warnings = still_emptied(&*self.handle.published().await?, &hosts);
            Ok(UncordonHostsResponse { hosts, warnings })
        })
        .await
    }

    async fn declare_host_dead(
        &self,
        request: Request<DeclareHostDeadRequest>,
    ) -> Reply<DeclareHostDeadResponse> {
        applied(&self.handle, request, |message, fleet, now, out| {
            let DeclareHostDeadRequest { host, installation_id } = message;
            let name = HostName::new(host);
            let meant = Some(installation_id).filter(|id| !id.is_empty()).map(Installation::new);
            fleet.declare_dead(&name, meant.as_ref(), now, out)?;
            let host = fleet.host(&name).map(convert::host);
            Ok(Done::new(DeclareHostDeadResponse { host }, ""))
        })
        .await
    }

    async fn forget_host(&self, request: Request<ForgetHostRequest>) -> Reply<ForgetHostResponse> {
        applied(&self.handle, request, |message, fleet, now, out| {
            fleet.forget_host(&HostName::new(message.host), now, out)?;
            Ok(Done::new(ForgetHostResponse {}, ""))
        })
        .await
    }

    async fn forget_vm(&self, request: Request<ForgetVmRequest>) -> Reply<ForgetVmResponse> {
        applied(&self.handle, request, |message, fleet, now, out| {
            fleet.forget_vm(&VmName::new(message.vm), now, out)?;
            Ok(Done::new(ForgetVmResponse {}, ""))
        })
        .await
    }

    async fn accept_vm_spec(
        &self,
        request: Request<AcceptVmSpecRequest>,
    ) -> Reply<AcceptVmSpecResponse> {
        applied(&self.handle, request, |message, fleet, now, out| {
            let host = fleet.accept_spec(&VmName::new(message.vm), &message.spec_toml, now, out)?;
            Ok(Done::new(AcceptVmSpecResponse {}, format!("as {host} reports it")))
        })
        .await
    }

    async fn list_problems(&self, _: Request<ListProblemsRequest>) -> Reply<ListProblemsResponse> {
        self.problems().await.map(Response::new)
    }

    async fn repair_problems(
        &self,
        request: Request<RepairProblemsRequest>,
    ) -> Reply<RepairProblemsResponse> {
        // A leftover is the last copy of its VM if the last list of the owner is outdated.
        let owners = self.handle.ask(|fleet, _| owners_of_leftovers(fleet)).await?;
        let asked = owners.iter().map(|host| answer_in(&self.handle, host, OWNER_WITHIN));
        let answers = try_join_all(asked).await?;
        let answers: BTreeMap<_, _> = owners.into_iter().zip(answers).collect();
        applied(&self.handle, request, move |_, fleet, now, out| {
            for owner in owners_of_leftovers(fleet) {
                let answered = answers.get(&owner).copied().flatten();
                if fleet.agent_to_ask(&owner, answered).is_some() {
                    return Err(Refusal::Unheard(owner));
                }
            }
            let repaired = Vec::from_iter(fleet.repair(now, out).into_iter().map(convert::problem));
            let detail = format!("{} removed", counted(repaired.len(), "leftover"));
            Ok(Done::new(RepairProblemsResponse { repaired }, detail))
        })
        .await
    }
}

/// The hosts that own the VMs whose leftovers a repair would remove.
fn owners_of_leftovers(fleet: &Fleet) -> BTreeSet<HostName> {
    let repairable =
        fleet.problems(env!("CARGO_PKG_VERSION")).into_iter().filter(|it| it.repairable);
    repairable.filter_map(|it| Some(fleet.vm(it.vm.as_ref()?)?.owner)).collect()
}

/// Lifting a cordon stops no evacuation, although an operator may expect that.
fn still_emptied(published: &Published, hosts: &[Host]) -> Vec<String> {
    let named: BTreeSet<&str> = hosts.iter().map(|host| &*host.name).collect();
    let running = published.evacuation_records().filter(|it| it.ended.is_none() && !it.cancelled);
    let emptying =
        running.filter(|it| it.source_hosts.iter().any(|at| named.contains(at.as_str())));
    let warning = |(id, sources): (_, String)| {
        format!("{id} goes on emptying {sources}; to stop it: rackferry cancel {id}")
    };
    emptying.map(|it| (it.id, it.sources.join(", "))).map(warning).collect()
}

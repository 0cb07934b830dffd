//! The gRPC service for preflight checks.

use rackferry_proto::{
    Reason,
    convert::word,
    refuse,
    v1::{
        CheckVmsRequest, CheckVmsResponse, Severity, VmCheck, check_service_server::CheckService,
    },
};
use tonic::{Request, Response, Status};

use super::{Reply, Services, agents_back, answer, listed_anew, rules_read};
use crate::{
    convert, definitions,
    preflight::{self, Emptied, Wish},
};

/// The most VMs times targets of one check.
const QUESTIONS: usize = 100_000;

fn too_many(vms: usize, targets: usize) -> Status {
    let text = format!(
        "{vms} VMs times {targets} targets exceed the limit of {QUESTIONS} per check; name fewer"
    );
    refuse(Reason::InvalidArgument, text)
}

impl Services {
    async fn check_protection(
        &self,
        places: Vec<String>,
        targets: Vec<String>,
        mode: i32,
    ) -> Reply<CheckVmsResponse> {
        let unknown = || refuse(Reason::InvalidArgument, "mode is not known".to_owned());
        let mode = (mode != 0).then(|| word(mode).ok_or_else(unknown)).transpose()?;
        let to = targets.clone();
        let found = self.handle.ask(move |fleet, _| {
            answer(fleet.places(&to))?;
            answer(fleet.candidate_names(&places)).map(|names| (names, fleet.strangers_on(&places)))
        });
        let (names, strangers) = found.await??;
        let vms = preflight::protection::all(&self.handle, names, targets, mode).await?;
        let unmanaged = strangers.into_iter().map(preflight::stranger).collect();
        Ok(Response::new(CheckVmsResponse { vms, unmanaged, of_protection: true }))
    }
}

#[tonic::async_trait]
impl CheckService for Services {
    async fn check_vms(&self, request: Request<CheckVmsRequest>) -> Reply<CheckVmsResponse> {
        let CheckVmsRequest { places, targets, verify, protect, mode, post_copy } =
            request.into_inner();
        let targets = convert::places_or_none(targets, "targets")?;
        let places = convert::places(places, "places")?;
        agents_back(&self.handle).await?;
        listed_anew(&self.handle).await?;
        if protect {
            return self.check_protection(places, targets, mode).await;
        }
        let named = places.clone();
        rules_read(&self.handle, move |fleet| fleet.candidate_names(&named).ok()).await?;
        let wishes = self.handle.ask(move |fleet, _| {
            let targets = answer(fleet.places(&targets))?;
            let names = answer(fleet.candidate_names(&places))?;
            if names.len().saturating_mul(targets.len().max(1)) > QUESTIONS {
                return Err(too_many(names.len(), targets.len()));
            }
            let all = names.iter().filter_map(|name| fleet.candidate(name));
            let emptied = Emptied::of(fleet, &places);
            let wishes = all.map(|candidate| Wish {
                candidate,
                targets: targets.clone(),
                verify,
                post_copy: post_copy.then_some(true),
                emptied: emptied.clone(),
            });
            let hosts: Vec<_> = targets.iter().map(|(host, _)| host.clone()).collect();
            let off = fleet.definition_tasks(fleet.definitions_at(&places), &hosts);
            Ok((wishes.collect(), off, fleet.strangers_on(&places), hosts))
        });
        let (wishes, off, strangers, hosts) = wishes.await??;
        let mut vms = preflight::all(&self.handle, wishes).await;
        preflight::rules::block_surplus(&self.handle, &mut vms, &hosts).await?;
        let names = vms.iter().map(|check| check.vm.as_str().into()).collect();
        self.jobs.warn(&self.handle, names, 0, &mut vms).await?;
        let mut unmanaged: Vec<_> = strangers.into_iter().map(preflight::stranger).collect();
        for mut check in definitions::check(&self.handle, off).await {
            let is_it = |one: &VmCheck| one.vm == check.vm && one.host == check.host;
            let Some(at) = unmanaged.iter().position(is_it) else { continue };
            check.can_move |= hosts.is_empty() && preflight::against(&check).is_none();
            if check.can_move {
                unmanaged.remove(at);
                vms.push(check);
            } else {
                for general in &mut unmanaged[at].findings {
                    match definitions::blockers(&check).next() {
                        Some(first) => {
                            let target =
                                check.targets.iter().find(|it| it.findings.contains(first));
                            let place =
                                target.map(|it| format!("on {}: ", it.host)).unwrap_or_default();
                            general.cause =
                                format!("it is shut off, and stays: {place}{}", first.cause);
                            general.fix.clone_from(&first.fix);
                        }
                        None => general.cause += &format!("; {}", definitions::why_not(&check)),
                    }
                }
                if check.findings.iter().all(|it| it.severity() == Severity::Warns) {
                    unmanaged[at].targets = check.targets;
                }
            }
        }
        Ok(Response::new(CheckVmsResponse { vms, unmanaged, of_protection: false }))
    }
}

//! Whether VMs can be protected: what the fleet, their agents and the hosts for backups would refuse.

use futures::{StreamExt, future::join_all, stream};
use rackferry_fleet::{Candidate, Connection, Fleet, Hindrance, HostName, ProtectionCheck, VmName};
use rackferry_model::protection::ProtectionMode;
use rackferry_proto::v1::{
    self, CheckReport, CheckSource, CheckTarget, FindingCode, TargetAddr, TargetCheck, VmCheck,
};

use super::{
    VMS,
    agents::{ask, target_question},
    blocker, is_blocked,
};
use crate::{driver::Handle, questions::Question};

struct Wish {
    candidate: Candidate,
    known: ProtectionCheck,
    targets: Vec<(TargetAddr, Option<Connection>)>,
}

impl Wish {
    fn of(fleet: &Fleet, vm: &VmName, to: &[String], mode: Option<ProtectionMode>) -> Option<Self> {
        let known = fleet.check_protection(vm, to, mode);
        let target = |host: &HostName| {
            let page_addr = fleet.page_addr_of(host).unwrap_or_default().to_owned();
            (TargetAddr { host: host.to_string(), page_addr }, fleet.connection_of(host))
        };
        let targets = known.hosts.iter().map(target).collect();
        Some(Self { candidate: fleet.candidate(vm)?, known, targets })
    }
}

/// Cancel safe.
pub async fn all(
    handle: &Handle,
    vms: Vec<VmName>,
    to: Vec<String>,
    mode: Option<ProtectionMode>,
) -> Result<Vec<VmCheck>, tonic::Status> {
    let checks = vms.into_iter().map(move |vm| {
        let to = to.clone();
        async move {
            // One VM in each turn of the driver: others wait for it.
            let wish = handle.ask(move |fleet: &Fleet, _| Wish::of(fleet, &vm, &to, mode)).await?;
            let Some(wish) = wish else { return Ok(None) };
            Ok::<_, tonic::Status>(Some(one(handle, wish).await))
        }
    });
    let checks: Vec<_> = stream::iter(checks).buffered(VMS).collect().await;
    checks.into_iter().filter_map(Result::transpose).collect()
}

async fn one(handle: &Handle, Wish { candidate, known, targets }: Wish) -> VmCheck {
    let question = Question::Source(CheckSource {
        vm: candidate.vm.to_string(),
        targets: targets.iter().map(|(address, _)| address.clone()).collect(),
        protect: v1::ProtectionMode::from(known.mode).into(),
        ..CheckSource::default()
    });
    let report = match candidate.managed {
        Some(_) => CheckReport::default(),
        None => answer(handle, candidate.connection, question).await,
    };
    let mut findings = Vec::from_iter(known.obstacle.map(|Hindrance { cause, fix }| {
        let fix = fix.as_deref().unwrap_or("change that, or choose other hosts with --to");
        blocker(FindingCode::VmState, &cause, fix)
    }));
    findings.extend(report.findings.iter().cloned());
    let mut checks = Vec::new();
    for (TargetAddr { host, .. }, connection) in targets {
        let question = CheckTarget { backup: true, ..target_question(&candidate, &report) };
        let unreached = report.targets.iter().find(|it| it.host == host).cloned();
        checks.extend(report.of_protection.then_some(async move {
            let mut findings = unreached.unwrap_or_default().findings;
            findings.extend(answer(handle, connection, Question::Target(question)).await.findings);
            TargetCheck { host, findings }
        }));
    }
    let mut targets = join_all(checks).await;
    let has_it = |host: HostName| TargetCheck { host: host.to_string(), findings: Vec::new() };
    targets.extend(known.backup.map(has_it));
    let can_move = !is_blocked(&findings) && targets.iter().any(|it| !is_blocked(&it.findings));
    let vm = candidate.vm.to_string();
    VmCheck { vm, host: candidate.host.to_string(), findings, targets, can_move }
}

/// An older agent answers as for a migration.
async fn answer(handle: &Handle, whom: Option<Connection>, question: Question) -> CheckReport {
    let finding = match ask(handle, whom, question).await {
        Ok(report) if report.of_protection => return report,
        Ok(_) => blocker(FindingCode::Protocol, "its agent is too old for this check", "update it"),
        Err(silent) => silent,
    };
    CheckReport { findings: vec![finding], ..CheckReport::default() }
}

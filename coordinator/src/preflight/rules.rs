//! Findings that name the placement rules of a manager, and what its migrations will not save.

use std::collections::BTreeMap;

use rackferry_fleet::{
    Fleet, HostName, Move, Ruling, Shortfall, StayingVm, VmName,
    placement::{Member, SoftGroup, surplus},
};
use rackferry_proto::v1::{
    Finding,
    FindingCode::{Network, Policy},
    VmCheck,
};

use super::{A_TURN, Wish, blocker, is_blocked, warning};
use crate::driver::Handle;

const FIX: &str = "name other targets, change that in its manager, or leave the VM out";

/// For those VMs that a manager migrates. Cancel safe.
pub(super) async fn of(handle: &Handle, wishes: &[Wish]) -> BTreeMap<VmName, Ruling> {
    let mut all = BTreeMap::new();
    for some in wishes.chunks(A_TURN) {
        let asked: Vec<_> = some.iter().filter_map(question).collect();
        if asked.is_empty() {
            continue;
        }
        let rulings = move |fleet: &Fleet, _| -> Vec<_> {
            asked.iter().map(|(vm, hosts)| (vm.clone(), fleet.ruling(vm, hosts))).collect()
        };
        all.extend(handle.ask(rulings).await.unwrap_or_default());
    }
    all
}

fn question(wish: &Wish) -> Option<(VmName, Vec<HostName>)> {
    wish.candidate.managed.as_ref()?;
    Some((wish.candidate.vm.clone(), wish.targets.iter().map(|(host, _)| host.clone()).collect()))
}

/// There is no ruling if this coordinator has stopped leading.
pub(super) fn applied(mut check: VmCheck, ruling: Option<&Ruling>) -> VmCheck {
    let unknown = |why: &str| {
        let cause = format!("its manager's placement rules are not all known: {why}");
        warning(Policy, &cause, "correct that, or expect vetoes, after which other hosts are tried")
    };
    let Some(Ruling { rules, nowhere, gaps, shortfalls }) = ruling else {
        check.findings.push(unknown("the leader has changed"));
        return check;
    };
    check.findings.extend(nowhere.iter().map(|why| blocker(Policy, why, FIX)));
    check.findings.extend((!gaps.is_empty()).then(|| unknown(&gaps.join("; "))));
    let short_at = |host: Option<&HostName>| -> Vec<Finding> {
        shortfalls.iter().filter(|it| it.target.as_ref() == host).map(shortfall).collect()
    };
    check.findings.extend(short_at(None));
    for target in &mut check.targets {
        let host = HostName::from(target.host.as_str());
        if target.findings.is_empty() {
            target.findings = short_at(Some(&host));
        }
        let joined = rules.soft.iter().filter(|it| it.is_apart && it.members.contains_key(&host));
        target.findings.extend(joined.map(|it| soft_warning(&SoftGroup::joins(&it.group))));
        if let Some(why) = rules.against(&host, 0) {
            let cause = format!("its manager would refuse this target: {why}");
            target.findings.push(blocker(Policy, &cause, FIX));
        } else if let Some(doubt) = rules.doubted.get(&host) {
            let cause = format!("its manager may refuse this target: {}", doubt.why);
            let fix = "an evacuation prefers other targets, so name one that fits";
            target.findings.push(warning(Policy, &cause, fix));
        }
    }
    check.can_move &= nowhere.is_none()
        && (check.targets.is_empty() || check.targets.iter().any(|it| !is_blocked(&it.findings)));
    check
}

fn shortfall(Shortfall { blocks, cause, fix, .. }: &Shortfall) -> Finding {
    if *blocks { blocker(Network, cause, fix) } else { warning(Network, cause, fix) }
}

fn soft_warning(cause: &str) -> Finding {
    warning(Policy, cause, "name other targets if that matters; its manager allows it")
}

/// The warnings about soft groups that only all moves together show, by VM. Cancel safe.
pub(super) async fn against_soft_groups(
    handle: &Handle,
    moves: &[Move],
) -> Result<BTreeMap<VmName, String>, tonic::Status> {
    let moves = moves.to_vec();
    Ok(handle.ask(move |fleet, _| fleet.against_soft_groups(&moves)).await?)
}

/// Each of these checks is of one move.
pub(super) fn add_soft_groups(checks: &mut [VmCheck], found: &BTreeMap<VmName, String>) {
    for check in checks {
        let Some(cause) = found.get(&VmName::from(check.vm.as_str())) else { continue };
        let finding = soft_warning(cause);
        for target in check.targets.iter_mut().filter(|it| !it.findings.contains(&finding)) {
            target.findings.push(finding.clone());
        }
    }
}

/// Blocks the members of groups that do not fit if all of these VMs move to `targets`.
pub async fn block_surplus(
    handle: &Handle,
    checks: &mut [VmCheck],
    targets: &[HostName],
) -> Result<(), tonic::Status> {
    let leaves = |it: &&VmCheck| it.can_move && targets.iter().all(|to| to.as_str() != it.host);
    let open = |check: &VmCheck| -> (VmName, Vec<HostName>) {
        let free = check.targets.iter().filter(|it| !is_blocked(&it.findings));
        (check.vm.as_str().into(), free.map(|it| HostName::from(it.host.as_str())).collect())
    };
    let mut asked: Vec<_> = checks.iter().filter(leaves).map(open).collect();
    asked.retain(|(_, hosts)| !hosts.is_empty());
    let mut members: Vec<Member> = Vec::new();
    while !asked.is_empty() {
        let some = asked.split_off(asked.len().saturating_sub(A_TURN));
        let find = move |fleet: &Fleet, _| -> Vec<Member> {
            let member = |(vm, hosts): (VmName, Vec<HostName>)| {
                let quota = fleet.ruling(&vm, &hosts).rules.quota?;
                Some(Member { vm, quota, hosts })
            };
            some.into_iter().filter_map(member).collect()
        };
        members.extend(handle.ask(find).await?);
    }
    let staying = surplus(members);
    for check in checks {
        if let Some(why) = staying.get(&VmName::from(check.vm.as_str())) {
            check.findings.insert(0, blocker(Policy, why, FIX));
            check.can_move = false;
        }
    }
    Ok(())
}

/// Checks without targets do not find what has kept VMs from the targets of a plan.
pub fn add_reasons(checks: &mut [VmCheck], left_out: &[StayingVm]) {
    for check in checks.iter_mut().filter(|check| check.can_move) {
        let is_it = |one: &&StayingVm| one.vm.as_str() == check.vm && one.has_no_target();
        if let Some(one) = left_out.iter().find(is_it) {
            check.findings.insert(0, blocker(Policy, &one.why, FIX));
            check.can_move = false;
        }
    }
}

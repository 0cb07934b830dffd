//! Preflight checks: questions to the agents of VMs and of their targets, all at once.

mod agents;
mod needs_source;
pub mod network_disks;
mod post_copy;
pub mod protection;
pub mod rules;
pub mod served;

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use rackferry_fleet::{
    AskedOptions, Candidate, Checked, Connection, EvacuationRequest, Fleet, HostName, Immovable,
    ManagedCandidate, Move, Plan, StayingVm, Stranger, VmName, shorten,
};
use rackferry_proto::{
    Reason, refuse,
    v1::{Finding, FindingCode, Severity, TargetCheck, VmCheck},
};
use tonic::Status;

use crate::{convert, driver::Handle};

pub use agents::clock;
pub use needs_source::Emptied;

/// VMs looked at at a time.
const VMS: usize = 16;
/// VMs whose specs are copied in one turn of the driver: others wait for it.
const A_TURN: usize = 512;
/// What to do about a VM with two copies.
const SEE_DOCTOR: &str = "start, resume and end no copy before you have read: rackferry doctor";

/// Where agents serve pages.
type Addresses = BTreeMap<HostName, String>;

/// A VM, and the hosts it could move to.
pub struct Wish {
    pub candidate: Candidate,
    /// The hosts, and their agents.
    pub targets: Vec<(HostName, Option<Connection>)>,
    /// The VM moves in verify mode.
    pub verify: bool,
    /// None: as its policies say.
    pub post_copy: Option<bool>,
    /// None of these hosts may serve the VM afterwards.
    pub emptied: Emptied,
}

/// Checks every VM against its targets. Cancel safe.
pub async fn all(handle: &Handle, wishes: Vec<Wish>) -> Vec<VmCheck> {
    let hosts = wishes.iter().flat_map(|wish| &wish.targets).map(|(host, _)| host.clone());
    let hosts: BTreeSet<HostName> = hosts.collect();
    let addresses = move |fleet: &Fleet, _| -> Addresses {
        let address = |host: HostName| Some((host.clone(), fleet.page_addr_of(&host)?.to_owned()));
        hosts.into_iter().filter_map(address).collect()
    };
    // Without a leader nothing is known of the VMs' agents either.
    let addresses = handle.ask(addresses).await.unwrap_or_default();
    let addresses = &addresses;
    let rulings = &rules::of(handle, &wishes).await;
    let checks = wishes.into_iter().map(|wish| async move {
        let wanted = wish.post_copy.unwrap_or(wish.candidate.post_copy);
        let excluded = post_copy::excluded(&wish).filter(|_| wanted);
        let mut check = if let Some(managed) = &wish.candidate.managed {
            rules::applied(of_manager(&wish, managed), rulings.get(&wish.candidate.vm))
        } else if wish.candidate.is_protected {
            protected(&wish.candidate)
        } else {
            agents::one(handle, wish, addresses, wanted && excluded.is_none()).await
        };
        check.findings.extend(excluded);
        check
    });
    stream::iter(checks).buffered(VMS).collect().await
}

/// Refuses moves that cannot be, and returns those with warnings. Cancel safe.
pub async fn before(
    handle: &Handle,
    moves: Vec<Move>,
    options: &AskedOptions,
) -> Result<Vec<VmCheck>, Status> {
    let Found { blocked, warned } = of_moves(handle, moves, options).await?;
    refuse_if(&blocked).map(|()| warned)
}

/// Refuses moves of which some cannot be.
pub fn refuse_if(checks: &[VmCheck]) -> Result<(), Status> {
    let blocked: Vec<String> = checks.iter().filter_map(blocked).collect();
    if blocked.is_empty() {
        return Ok(());
    }
    Err(refuse(Reason::VmNotMovable, format!("cannot move: {}", shorten(&blocked))))
}

/// What agents have found about moves.
#[derive(Debug, Default)]
pub struct Found {
    /// Moves that cannot be.
    pub blocked: Vec<VmCheck>,
    /// Moves that can be, with warnings.
    pub warned: Vec<VmCheck>,
}

/// Has agents look at moves. One that does not answer blocks its VMs: what it would have found is
/// not known. Cancel safe.
pub async fn of_moves(
    handle: &Handle,
    moves: Vec<Move>,
    options: &AskedOptions,
) -> Result<Found, Status> {
    of_moves_from(handle, moves, options, Emptied::default()).await
}

/// As [`of_moves`], and a VM is blocked if one of the sources would still serve it. Cancel safe.
pub async fn of_evacuation(
    handle: &Handle,
    moves: Vec<Move>,
    request: &EvacuationRequest,
) -> Result<Found, Status> {
    let sources = request.sources.clone();
    let emptied = handle.ask(move |fleet, _| Emptied::of(fleet, &sources)).await?;
    of_moves_from(handle, moves, &request.options, emptied).await
}

async fn of_moves_from(
    handle: &Handle,
    moves: Vec<Move>,
    options: &AskedOptions,
    emptied: Emptied,
) -> Result<Found, Status> {
    let AskedOptions { verify, post_copy, .. } = *options;
    let mut found = Found::default();
    let soft = rules::against_soft_groups(handle, &moves).await?;
    let mut moves = moves.into_iter().peekable();
    while moves.peek().is_some() {
        let some: Vec<Move> = moves.by_ref().take(A_TURN).collect();
        let emptied = emptied.clone();
        let wishes = move |fleet: &Fleet, _| {
            let wish = |step: &Move| {
                let candidate = fleet.candidate(&step.vm)?;
                let target = (step.target.clone(), fleet.connection_of(&step.target));
                Some(Wish {
                    candidate,
                    targets: vec![target],
                    verify,
                    post_copy,
                    emptied: emptied.clone(),
                })
            };
            some.iter().filter_map(wish).collect()
        };
        let mut checks = all(handle, handle.ask(wishes).await?).await;
        rules::add_soft_groups(&mut checks, &soft);
        let (blocked, free): (Vec<_>, Vec<_>) =
            checks.into_iter().partition(|check| blocked(check).is_some());
        found.blocked.extend(blocked);
        found.warned.extend(free.into_iter().filter(has_warnings));
    }
    Ok(found)
}

/// Checks these VMs against each of these hosts. Cancel safe.
pub async fn everywhere(
    handle: &Handle,
    vms: Vec<VmName>,
    hosts: Vec<HostName>,
    options: &AskedOptions,
) -> Result<Vec<VmCheck>, Status> {
    let AskedOptions { verify, post_copy, .. } = *options;
    let wishes = move |fleet: &Fleet, _| -> Vec<Wish> {
        let targets = hosts.into_iter().map(|host| (host.clone(), fleet.connection_of(&host)));
        let targets: Vec<_> = targets.collect();
        let wish = |candidate| Wish {
            candidate,
            targets: targets.clone(),
            verify,
            post_copy,
            emptied: Emptied::default(),
        };
        vms.iter().filter_map(|vm| fleet.candidate(vm)).map(wish).collect()
    };
    Ok(all(handle, handle.ask(wishes).await?).await)
}

/// A plan without the moves that cannot be: their VMs stay, each for what was found.
pub fn without(plan: Plan, blocked: &[VmCheck]) -> Plan {
    let stays = |check: &VmCheck| {
        let mut why = against(check)?;
        why.truncate(why.floor_char_boundary(convert::REASON_LIMIT));
        Some((check.vm.as_str().into(), why))
    };
    plan.without(blocked.iter().filter_map(stays))
}

/// VMs that could leave, and the targets that cannot run them.
pub fn unfit_targets(blocked: &[VmCheck]) -> Vec<(VmName, HostName)> {
    let leaving = blocked.iter().filter(|check| !is_blocked(&check.findings));
    let unfit = leaving.flat_map(|check| {
        let targets = check.targets.iter().filter(|target| is_blocked(&target.findings));
        targets.map(|target| (check.vm.as_str().into(), target.host.as_str().into()))
    });
    unfit.collect()
}

/// Has agents look at moves of a batch, and adds what they say. Cancel safe.
pub async fn look(
    handle: &Handle,
    moves: Vec<Move>,
    options: &AskedOptions,
    checked: &mut Checked,
) -> Result<(), Status> {
    let checks = of_moves(handle, moves.clone(), options).await?.blocked;
    for Move { vm, target, .. } in moves {
        let is_it = |check: &&VmCheck| {
            check.vm == vm.as_str() && check.targets.iter().all(|one| one.host == target.as_str())
        };
        let Some(check) = checks.iter().find(is_it) else {
            checked.passed.insert((vm, target));
            continue;
        };
        let why = against(check).unwrap_or_default();
        if is_blocked(&check.findings) {
            checked.stuck.insert(vm, why);
        } else {
            checked.blocked.insert((vm, target), why);
        }
    }
    Ok(())
}

/// VMs that cannot leave, each with what was found where it is. Cancel safe.
pub async fn stuck(handle: &Handle, vms: Vec<VmName>) -> Result<Vec<VmCheck>, Status> {
    everywhere(handle, vms, Vec::new(), &AskedOptions::default()).await
}

pub fn has_warnings(check: &VmCheck) -> bool {
    let there = check.targets.iter().flat_map(|target| &target.findings);
    check.findings.iter().chain(there).any(|finding| finding.severity() == Severity::Warns)
}

/// A VM that cannot move, and why.
fn blocked(check: &VmCheck) -> Option<String> {
    against(check).map(|why| format!("{} ({why})", check.vm))
}

/// What speaks against one VM's move, as one text.
pub fn against(check: &VmCheck) -> Option<String> {
    let here = check.findings.iter().map(|finding| (&check.host, finding));
    let there = check.targets.iter().flat_map(|t| t.findings.iter().map(|f| (&t.host, f)));
    let against = here.chain(there).filter(|(_, finding)| finding.severity() == Severity::Blocks);
    let texts: Vec<String> =
        against.map(|(host, f)| format!("on {host}: {}: {}", f.cause, f.fix)).collect();
    (!texts.is_empty()).then(|| texts.join("; "))
}

/// Agents check a backup when they make it, by other rules than a migration.
fn protected(candidate: &Candidate) -> VmCheck {
    let mut findings = Vec::new();
    add_obstacles(candidate, &mut findings);
    let can_move = !is_blocked(&findings);
    let cause = "it is protected: it moves by a failover, and then needs a new backup";
    let fix = "none needed; a target that lacks its backup is checked when it gets one";
    findings.push(warning(FindingCode::VmState, cause, fix));
    let vm = candidate.vm.to_string();
    VmCheck { vm, host: candidate.host.to_string(), findings, targets: Vec::new(), can_move }
}

/// A manager checks CPUs, disks and networks itself, when it is asked.
fn of_manager(wish: &Wish, managed: &ManagedCandidate) -> VmCheck {
    let Wish { candidate, targets, verify, .. } = wish;
    let blocks = |cause: &str, fix: &str| blocker(FindingCode::VmState, cause, fix);
    let mut findings: Vec<_> = managed.obstacle.iter().map(|(why, fix)| blocks(why, fix)).collect();
    findings.extend(verify.then(|| {
        blocks("its manager migrates it, and does not wait for a comparison", "leave out --verify")
    }));
    findings.extend(candidate.suspend_group.as_ref().map(|_| {
        blocks("its manager does not wait for a suspension", "remove its label suspend_group")
    }));
    add_obstacles(candidate, &mut findings);
    let others = || targets.iter().filter(|(host, _)| *host != candidate.host);
    let closed = |(host, agent): &(HostName, Option<Connection>)| match agent {
        None => Some(blocks("its agent is not connected", "start the agent")),
        Some(_) => managed.closed.get(host).map(|why| blocks(why, "enable it there")),
    };
    let can_move = findings.is_empty()
        && (others().next().is_none() || others().any(|it| closed(it).is_none()));
    let targets = others().map(|it| TargetCheck {
        host: it.0.to_string(),
        findings: closed(it).into_iter().collect(),
    });
    VmCheck {
        vm: candidate.vm.to_string(),
        host: candidate.host.to_string(),
        findings,
        targets: targets.collect(),
        can_move,
    }
}

/// Adds what the coordinator itself knows against a move.
fn add_obstacles(candidate: &Candidate, findings: &mut Vec<Finding>) {
    let blocks = |why: &String, fix: &str| blocker(FindingCode::VmState, why, fix);
    if candidate.has_rival {
        // Its agent would advise to resume or start it.
        findings.clear();
    }
    // The agent says the same in its own words.
    if let Some(why) = &candidate.obstacle
        && !is_blocked(findings)
    {
        let fix = match candidate.immovable {
            Some(Immovable::OtherSpec) => "if its user has changed it: rackferry vm accept-spec",
            _ if candidate.has_rival => SEE_DOCTOR,
            Some(Immovable::PausedAndProtected) => {
                "resume it, or let it move paused: rackferry unprotect"
            }
            _ => "wait until it runs and is not being migrated, then check again",
        };
        findings.push(blocks(why, fix));
    }
    let fix = "have that VM run, or remove its label suspend_group";
    findings.extend(candidate.group_obstacle.as_ref().map(|why| blocks(why, fix)));
    findings.extend(candidate.namesakes.iter().map(|(host, fix)| {
        let cause = format!("another domain of this name, with another UUID, is on {host}");
        warning(FindingCode::NameTaken, &cause, fix)
    }));
}

/// What Rackferry does not move.
pub fn stranger(stranger: Stranger) -> VmCheck {
    let Stranger { staying: StayingVm { vm, host, why, .. }, fix, is_unknown, .. } = stranger;
    let code = if is_unknown { FindingCode::Silent } else { FindingCode::VmState };
    VmCheck {
        vm: vm.to_string(),
        host: host.map(|host| host.to_string()).unwrap_or_default(),
        findings: vec![blocker(code, &why, &fix)],
        ..VmCheck::default()
    }
}

/// A finding that keeps the VM from moving.
pub fn blocker(code: FindingCode, cause: &str, fix: &str) -> Finding {
    Finding { severity: Severity::Blocks.into(), ..warning(code, cause, fix) }
}

/// A finding that lets the VM move.
pub fn warning(code: FindingCode, cause: &str, fix: &str) -> Finding {
    let severity = Severity::Warns.into();
    let (cause, fix) = (cause.to_owned(), fix.to_owned());
    Finding { severity, code: code.into(), cause, fix, ..Finding::default() }
}

fn is_blocked(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.severity() == Severity::Blocks)
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn found(severity: Severity, code: FindingCode) -> Finding {
        Finding { severity: severity.into(), ..warning(code, "the disk is away", "bring it") }
    }

    pub(super) fn check(findings: Vec<Finding>) -> VmCheck {
        let target = TargetCheck { host: "b-1".into(), findings };
        VmCheck {
            vm: "web".into(),
            host: "a-1".into(),
            targets: vec![target],
            ..VmCheck::default()
        }
    }

    #[test]
    fn what_blocks_is_told_with_its_place_and_its_cure() {
        let all = check(vec![found(Severity::Blocks, FindingCode::File)]);
        assert_eq!(blocked(&all).unwrap(), "web (on b-1: the disk is away: bring it)");
    }

    #[test]
    fn silence_refuses_a_move_and_a_warning_does_not() {
        let warned = found(Severity::Warns, FindingCode::QemuOlder);
        let warned = check(vec![warned]);
        assert_eq!((blocked(&warned), has_warnings(&warned)), (None, true));
        assert!(!has_warnings(&check(Vec::new())));
        let silent = found(Severity::Blocks, FindingCode::Silent);
        assert!(blocked(&check(vec![silent])).is_some());
    }
}

//! The steps of each stage of a definition's move. Any order and any answer may be lost, and a
//! stage may be done again.
//!
//! Invariants: a host removes the definition only after the other one was seen to have it, and at
//! most one has autostart. The same holds for local disks, which only a target ever deletes. A
//! target's definition is barred until that host is told its autostart, which it is only when the
//! source has no definition any more.

use std::collections::BTreeMap;

use rackferry_fleet::{
    Connection, DefinitionMove, DefinitionStage, DefinitionTask, Digests, DiskCopy, HostName, Reach,
};
use rackferry_model::Counters;
use rackferry_proto::v1::{
    CheckReport, Definition, DefinitionOrder, DefinitionStep, DiskPlace, DiskUsage, Finding,
    FindingCode, Severity, TargetCheck, VmCheck,
};
use tracing::warn;

use crate::preflight::network_disks::{not_compared, unlisted};
use crate::preflight::{Emptied, against, has_warnings};
use crate::{convert::REASON_LIMIT, preflight::blocker};

/// The agents of the site.
pub trait Agents: Sync {
    /// Gives an order; none if the agent does not answer.
    fn order(
        &self,
        whom: Connection,
        order: DefinitionOrder,
    ) -> impl Future<Output = Option<CheckReport>> + Send;
}

/// Which targets are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Targets {
    All,
    /// Until one can take the domain.
    FirstFit,
}

/// Why a step is not done.
#[derive(Debug)]
enum Failure {
    /// The host has no such domain, or is dead.
    Absent,
    /// Nothing was changed.
    Refused(Vec<Finding>),
    /// The step may have been done.
    Unknown(Vec<Finding>),
}

impl Failure {
    fn findings(self) -> Vec<Finding> {
        match self {
            Self::Absent => {
                vec![blocker(FindingCode::VmState, "the domain is gone", "check again")]
            }
            Self::Refused(findings) | Self::Unknown(findings) => findings,
        }
    }

    fn text(self, host: &impl std::fmt::Display) -> String {
        let findings = self.findings();
        why_not(&VmCheck { host: host.to_string(), findings, ..VmCheck::default() })
    }
}

fn is_free(findings: &[Finding]) -> bool {
    findings.iter().all(|one| one.severity() == Severity::Warns)
}

/// The domain on one host.
struct At<'a, A> {
    agents: &'a A,
    reach: Reach,
    task: &'a DefinitionTask,
}

impl<A: Agents> At<'_, A> {
    async fn order(
        &self,
        step: DefinitionStep,
        order: DefinitionOrder,
    ) -> Result<CheckReport, Failure> {
        let uuid = self.task.of.uuid.clone();
        let copy = self.task.copy.as_ref().map_or(0, |copy| copy.id.0);
        let order = DefinitionOrder { step: step.into(), uuid, copy, ..order };
        let report = match self.reach {
            Reach::At(whom) => self.agents.order(whom, order).await,
            Reach::Away => None,
            Reach::Dead => return Err(Failure::Absent),
        };
        let Some(report) = report else {
            let fix = "start the agent, or read its log: journalctl -u rackferry-agent";
            let silent = blocker(FindingCode::Silent, "its agent does not answer", fix);
            return Err(Failure::Unknown(vec![silent]));
        };
        if report.no_domain {
            Err(Failure::Absent)
        } else if report.findings.iter().any(|one| one.code() == FindingCode::Silent) {
            Err(Failure::Unknown(report.findings))
        } else if is_free(&report.findings) {
            Ok(report)
        } else {
            Err(Failure::Refused(report.findings))
        }
    }

    async fn read(&self) -> Result<(Definition, Vec<Finding>), Failure> {
        let with_disks = self.task.of.has_disks || self.task.of.stage == DefinitionStage::Waiting;
        let order = DefinitionOrder { with_disks, ..Default::default() };
        let report = self.order(DefinitionStep::Read, order).await?;
        Ok((report.definition.ok_or(Failure::Absent)?, report.findings))
    }

    async fn send(&self, step: DefinitionStep, it: Definition) -> Result<CheckReport, Failure> {
        let source_host = self.task.of.source.to_string();
        self.order(
            step,
            DefinitionOrder { definition: Some(it), source_host, ..Default::default() },
        )
        .await
    }

    async fn steer(&self, step: DefinitionStep, copy: &DiskCopy) -> Result<CheckReport, Failure> {
        let order =
            DefinitionOrder { route: copy.route.clone().map(Into::into), ..Default::default() };
        self.order(step, order).await
    }

    async fn find(&self) -> Result<CheckReport, Failure> {
        self.order(DefinitionStep::Find, DefinitionOrder::default()).await
    }

    async fn set_autostart(&self, autostart: bool) -> Result<(), Failure> {
        let order = DefinitionOrder { autostart, ..Default::default() };
        self.order(DefinitionStep::Autostart, order).await.map(drop)
    }

    async fn remove(
        &self,
        Digests { xml, firmware }: Digests,
        with_disks: bool,
    ) -> Result<(), Failure> {
        let order = DefinitionOrder {
            xml_digest: xml,
            firmware_digest: firmware,
            with_disks,
            ..Default::default()
        };
        match self.order(DefinitionStep::Remove, order).await {
            Ok(_) | Err(Failure::Absent) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}

/// Checks a domain and its targets; also gives its definition, whose bases are `sendable` only if
/// the last target lacks them. Changes nothing.
pub async fn check(
    agents: &impl Agents,
    task: &DefinitionTask,
    which: Targets,
) -> (VmCheck, Definition) {
    check_beside(agents, task, which, &Planned::new()).await
}

/// The disks of other domains that a plan copies to each host.
pub type Planned = BTreeMap<String, Vec<DiskPlace>>;

/// As [`check`], but a target must have room for the `planned` disks too.
pub async fn check_beside(
    agents: &impl Agents,
    task: &DefinitionTask,
    which: Targets,
    planned: &Planned,
) -> (VmCheck, Definition) {
    let at = |reach| At { agents, reach, task };
    let host = task.of.source.to_string();
    let mut check = VmCheck { vm: task.of.vm.to_string(), host, ..VmCheck::default() };
    let mut definition;
    (definition, check.findings) = match at(task.source).read().await {
        Ok(read) => read,
        Err(failure) => {
            return (VmCheck { findings: failure.findings(), ..check }, Definition::default());
        }
    };
    check.findings.extend(unlisted(&definition.xml, &definition.network_disks));
    // A domain that is shut off loses nothing with its server, so this never blocks.
    check.findings.extend(Emptied::default().serving(&task.of.source, &definition.network_disks));
    let mut lacked = Vec::new();
    for (host, reach) in &task.targets {
        let mut together = definition.clone();
        together.disks.extend(planned.get(host.as_str()).cloned().unwrap_or_default());
        let answer = at(*reach).send(DefinitionStep::Check, together).await;
        check.can_move |= answer.is_ok();
        lacked = answer.as_ref().map(|report| report.disks.clone()).unwrap_or_default();
        let findings = answer.map_or_else(Failure::findings, |report| {
            [not_compared(&definition.network_disks, &report), report.findings].concat()
        });
        check.targets.push(TargetCheck { host: host.to_string(), findings });
        if check.can_move && which == Targets::FirstFit {
            break;
        }
    }
    for disk in &mut definition.disks {
        disk.sendable &= lacked.iter().any(|base| base.path == disk.path);
    }
    (check, definition)
}

/// The first target that can take a domain.
pub fn fit(check: &VmCheck) -> Option<String> {
    check.targets.iter().find(|target| is_free(&target.findings)).map(|target| target.host.clone())
}

/// The check of a domain with network disks, if it warns, for the last target alone.
pub fn warned(check: &VmCheck, definition: &Definition) -> Option<VmCheck> {
    let targets = Vec::from_iter(check.targets.last().cloned());
    let check = VmCheck { targets, ..check.clone() };
    let has_disks =
        !definition.network_disks.is_empty() || !unlisted(&definition.xml, &[]).is_empty();
    (check.can_move && has_disks && has_warnings(&check)).then_some(check)
}

/// What keeps a domain on its source, and from each target.
pub fn blockers(check: &VmCheck) -> impl Iterator<Item = &Finding> {
    let there = check.targets.iter().flat_map(|target| &target.findings);
    check.findings.iter().chain(there).filter(|one| one.severity() != Severity::Warns)
}

/// Why a domain stays.
pub fn why_not(check: &VmCheck) -> String {
    let none = "no target takes it: one must be connected and not cordoned, with [libvirt] and an agent of this version";
    let mut why = against(check).unwrap_or_else(|| none.to_owned());
    why.truncate(why.floor_char_boundary(REASON_LIMIT));
    why
}

/// Does the steps of a move's stage. Gives the move in its next stage; none if the steps are to be
/// repeated.
pub async fn advance(agents: &impl Agents, task: &DefinitionTask) -> Option<DefinitionMove> {
    let of = &task.of;
    if of.stage == DefinitionStage::Waiting {
        return begin(agents, task).await;
    }
    let (to, reach) = task.targets.first()?;
    let [source, target] = [task.source, *reach].map(|reach| At { agents, reach, task });
    let ends = Ends { task, source, target, to };
    let mut sent = of.sent;
    let stage = match of.stage.clone() {
        DefinitionStage::Copying { autostart } => ends.copy(autostart, &mut sent).await?,
        DefinitionStage::Committed { autostart, digests } => {
            ends.commit(autostart, digests).await?
        }
        DefinitionStage::Undoing { autostart, digests, why } => {
            match ends.source.set_autostart(autostart && ends.may_start(&of.source)).await {
                Ok(()) => DefinitionStage::Clearing { digests, why },
                // The target may have the last definition.
                Err(Failure::Absent) => ends.keep(autostart).await?,
                Err(_) => return None,
            }
        }
        DefinitionStage::Clearing { digests, why } => ends.clear(digests, why).await?,
        _ => return None,
    };
    Some(DefinitionMove { stage, sent, ..of.clone() })
}

async fn begin(agents: &impl Agents, task: &DefinitionTask) -> Option<DefinitionMove> {
    if task.source == Reach::Away {
        return None;
    }
    let (check, definition) = check(agents, task, Targets::FirstFit).await;
    // Its evacuation may have begun without a plan, which would have shown these.
    if let Some(VmCheck { vm, findings, targets, .. }) = warned(&check, &definition) {
        for finding in findings.into_iter().chain(targets.into_iter().flat_map(|it| it.findings)) {
            warn!(vm, "{}", finding.cause);
        }
    }
    let Definition { autostart, disks, .. } = definition;
    let target = fit(&check).map(|host| host.as_str().into());
    let stage = match target {
        Some(_) => DefinitionStage::Copying { autostart },
        None if task.is_patient
            && blockers(&check).any(|one| one.code() == FindingCode::Silent) =>
        {
            return None;
        }
        None => DefinitionStage::Stays { why: why_not(&check) },
    };
    let has_disks = disks.iter().any(|disk| disk.usage() == DiskUsage::Copied || disk.sendable);
    Some(DefinitionMove { target, stage, has_disks, ..task.of.clone() })
}

/// Whether the target can define a domain.
enum Prepared {
    Ready(Box<Definition>),
    /// Its disks are on their way.
    Sending,
    /// Its source has just sent them, and says this only once.
    Sent(Counters),
    /// An agent is away.
    Unknown,
}

/// Both hosts of a move.
struct Ends<'a, A> {
    task: &'a DefinitionTask,
    source: At<'a, A>,
    target: At<'a, A>,
    to: &'a HostName,
}

impl<A: Agents> Ends<'_, A> {
    fn may_start(&self, host: &HostName) -> bool {
        self.task.used_on.iter().all(|other| other == host)
    }

    async fn copy(&self, autostart: bool, sent: &mut Option<Counters>) -> Option<DefinitionStage> {
        let undo = |digests, why| Some(DefinitionStage::Undoing { autostart, digests, why });
        let definition = match self.prepare().await {
            Ok(Prepared::Ready(definition)) => *definition,
            // The stage is renewed now and then, so that its evacuation goes on waiting.
            Ok(Prepared::Sending) => {
                return (!self.task.is_patient).then_some(DefinitionStage::Copying { autostart });
            }
            Ok(Prepared::Sent(counters)) => {
                *sent.get_or_insert_default() += counters;
                return Some(DefinitionStage::Copying { autostart });
            }
            Ok(Prepared::Unknown) => return None,
            Err(why) => return undo(Digests::default(), why),
        };
        let xml = definition.xml_digest.clone();
        let digests = Digests { xml, firmware: definition.firmware_digest.clone() };
        match self.target.send(DefinitionStep::Define, definition).await {
            Ok(_) => Some(DefinitionStage::Committed { autostart, digests }),
            Err(failure) => undo(digests, failure.text(self.to)),
        }
    }

    /// Does what comes before the target defines the domain. No order waits for a copy of disks.
    async fn prepare(&self) -> Result<Prepared, String> {
        let at_source = |failure: Failure| failure.text(&self.task.of.source);
        if let Some(copy) = &self.task.copy {
            if copy.is_cancelled {
                return Err("cancelled".to_owned());
            }
            match self.source.steer(DefinitionStep::Poll, copy).await {
                Ok(CheckReport { copying: true, .. }) => return Ok(Prepared::Sending),
                Ok(CheckReport { sent: Some(sent), .. }) => return Ok(Prepared::Sent(sent.into())),
                Ok(_) if self.target.reach != Reach::Away => {}
                // A change of the leader must not cost hours of copying.
                Ok(_) | Err(Failure::Unknown(_)) => return Ok(Prepared::Unknown),
                Err(failure) => return Err(at_source(failure)),
            }
        }
        self.source.set_autostart(false).await.map_err(at_source)?;
        let (definition, _) = self.source.read().await.map_err(at_source)?;
        if let Some(copy) = &self.task.copy {
            let expected = self.target.send(DefinitionStep::Expect, definition.clone()).await;
            if expected.map_err(|failure| failure.text(self.to))?.copying {
                self.source.steer(DefinitionStep::Send, copy).await.map_err(at_source)?;
                return Ok(Prepared::Sending);
            }
        }
        Ok(Prepared::Ready(Box::new(definition)))
    }

    async fn commit(&self, autostart: bool, digests: Digests) -> Option<DefinitionStage> {
        let why = match self.target.find().await {
            Err(failure) => failure.text(self.to),
            Ok(found) if found.disks_lost => format!("{} has lost the copy of a disk", self.to),
            Ok(_) => match self.source.remove(digests.clone(), false).await {
                Err(Failure::Unknown(_)) => return None,
                Err(failure) => failure.text(&self.task.of.source),
                Ok(()) => return self.keep(autostart).await,
            },
        };
        Some(DefinitionStage::Undoing { autostart, digests, why })
    }

    /// The source has no definition any more.
    async fn keep(&self, autostart: bool) -> Option<DefinitionStage> {
        match self.target.set_autostart(autostart && self.may_start(self.to)).await {
            Ok(()) => Some(DefinitionStage::Moved),
            Err(Failure::Absent) => {
                Some(DefinitionStage::Stays { why: "neither host has it any more".to_owned() })
            }
            Err(_) => None,
        }
    }

    async fn clear(&self, digests: Digests, why: String) -> Option<DefinitionStage> {
        if self.target.reach == Reach::Away {
            return None;
        }
        let digests = Digests { xml: String::new(), ..digests };
        let why = match self.source.find().await {
            Ok(found) => match self.target.remove(digests, !found.disks_lost).await {
                Ok(()) => why,
                Err(Failure::Unknown(_)) => return None,
                Err(failure) => self.keep_both(failure.text(self.to)).await?,
            },
            // Its operator has chosen: what the target has may be the last definition.
            Err(Failure::Absent) => self.lift_bar(why).await?,
            Err(_) => return None,
        };
        Some(DefinitionStage::Stays { why })
    }

    /// The target has refused to remove something. If that is the definition, the domain may have
    /// run there, so the source may be outdated and must not start with its host.
    async fn keep_both(&self, why: String) -> Option<String> {
        if self.task.used_on.contains(&self.task.of.source) {
            return Some(why);
        }
        match self.target.find().await {
            Err(Failure::Absent) => return Some(why),
            Err(Failure::Unknown(_)) => return None,
            // A target that cannot tell may have the definition.
            Ok(_) | Err(Failure::Refused(_)) => {}
        }
        match self.source.set_autostart(false).await {
            Ok(()) => Some(format!("{why}. Both hosts have it, so its autostart stays off")),
            Err(Failure::Absent) => Some(why),
            Err(Failure::Unknown(_)) => None,
            Err(refused) => Some(format!(
                "{why}. Both hosts have it, so turn its autostart off: {}",
                refused.text(&self.task.of.source)
            )),
        }
    }

    /// Leaves the target's definition to its operator, with the autostart that it has.
    async fn lift_bar(&self, why: String) -> Option<String> {
        let lifted = async {
            let (definition, _) = self.target.read().await?;
            self.target.set_autostart(definition.autostart).await
        };
        match lifted.await {
            Ok(()) | Err(Failure::Absent) => Some(why),
            Err(Failure::Unknown(_)) => None,
            Err(refused) => Some(format!(
                "{why}. Its definition may still be barred: {}",
                refused.text(self.to)
            )),
        }
    }
}

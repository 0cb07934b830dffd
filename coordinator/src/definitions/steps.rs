//! The steps of each stage of a definition's move. Any order and any answer may be lost, and a stage may be done again.
//!
//! Invariants: a host removes the definition only after the other one was seen to have it, and at most one has autostart.

use rackferry_fleet::{Connection, DefinitionMove, DefinitionStage, DefinitionTask, Reach};
use rackferry_proto::v1::{
    CheckReport, Definition, DefinitionOrder, DefinitionStep, Finding, FindingCode, Severity,
    TargetCheck, VmCheck,
};

use crate::convert::REASON_LIMIT;
use crate::preflight::{against, finding};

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
    /// It may have been done.
    Unknown(Vec<Finding>),
}

impl Failure {
    fn findings(self) -> Vec<Finding> {
        match self {
            Self::Absent => vec![blocks(FindingCode::VmState, "the domain is gone", "check again")],
            Self::Refused(findings) | Self::Unknown(findings) => findings,
        }
    }

    fn text(self, host: &impl std::fmt::Display) -> String {
        let findings = self.findings();
        why_not(&VmCheck { host: host.to_string(), findings, ..VmCheck::default() })
    }
}

fn blocks(code: FindingCode, cause: &str, fix: &str) -> Finding {
    finding(Severity::Blocks, code, cause.to_owned(), fix.to_owned())
}

fn is_free(findings: &[Finding]) -> bool {
    findings.iter().all(|one| one.severity() == Severity::Warns)
}

/// The domain on one host.
struct At<'a, A> {
    agents: &'a A,
    reach: Reach,
    uuid: &'a str,
}

impl<A: Agents> At<'_, A> {
    async fn order(
        &self,
        step: DefinitionStep,
        order: DefinitionOrder,
    ) -> Result<CheckReport, Failure> {
        let order = DefinitionOrder { step: step.into(), uuid: self.uuid.to_owned(), ..order };
        let report = match self.reach {
            Reach::At(whom) => self.agents.order(whom, order).await,
            Reach::Away => None,
            Reach::Dead => return Err(Failure::Absent),
        };
        let Some(report) = report else {
            let fix = "start the agent, or read its log: journalctl -u rackferry-agent";
            let silent = blocks(FindingCode::Silent, "its agent does not answer", fix);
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
        let report = self.order(DefinitionStep::Read, DefinitionOrder::default()).await?;
        Ok((report.definition.ok_or(Failure::Absent)?, report.findings))
    }

    async fn send(&self, step: DefinitionStep, it: Definition) -> Result<CheckReport, Failure> {
        self.order(step, DefinitionOrder { definition: Some(it), ..Default::default() }).await
    }

    /// Also proves that the host has the domain.
    async fn set_autostart(&self, autostart: bool) -> Result<(), Failure> {
        let order = DefinitionOrder { autostart, ..Default::default() };
        self.order(DefinitionStep::Autostart, order).await.map(drop)
    }

    async fn remove(&self, digest: &str) -> Result<(), Failure> {
        let order = DefinitionOrder { digest: digest.to_owned(), ..Default::default() };
        match self.order(DefinitionStep::Remove, order).await {
            Ok(_) | Err(Failure::Absent) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}

/// Checks a domain and its targets; also whether it starts with its host. Changes nothing.
pub async fn check(agents: &impl Agents, task: &DefinitionTask, which: Targets) -> (VmCheck, bool) {
    let at = |reach| At { agents, reach, uuid: &task.of.uuid };
    let (vm, host) = (task.of.vm.to_string(), task.of.source.to_string());
    let mut check = VmCheck { vm, host, ..VmCheck::default() };
    let definition;
    (definition, check.findings) = match at(task.source).read().await {
        Ok(read) => read,
        Err(failure) => return (VmCheck { findings: failure.findings(), ..check }, false),
    };
    for (host, reach) in &task.targets {
        let answer = at(*reach).send(DefinitionStep::Check, definition.clone()).await;
        check.can_move |= answer.is_ok();
        let findings = answer.map_or_else(Failure::findings, |report| report.findings);
        check.targets.push(TargetCheck { host: host.to_string(), findings });
        if check.can_move && which == Targets::FirstFit {
            break;
        }
    }
    (check, definition.autostart)
}

/// The first target that can take a domain.
pub fn fit(check: &VmCheck) -> Option<String> {
    check.targets.iter().find(|target| is_free(&target.findings)).map(|target| target.host.clone())
}

/// Why a domain stays.
pub fn why_not(check: &VmCheck) -> String {
    let none = "no target accepts definitions: each needs [libvirt] and an agent of this version";
    let mut why = against(check).unwrap_or_else(|| none.to_owned());
    why.truncate(why.floor_char_boundary(REASON_LIMIT));
    why
}

/// Does the steps of a move's stage. Gives the move in its next stage; none if the steps are to be repeated.
pub async fn advance(agents: &impl Agents, task: &DefinitionTask) -> Option<DefinitionMove> {
    let of = &task.of;
    if of.stage == DefinitionStage::Waiting {
        return begin(agents, task).await;
    }
    let (to, reach) = task.targets.first()?;
    let [source, target] = [task.source, *reach].map(|reach| At { agents, reach, uuid: &of.uuid });
    let stage = match &of.stage {
        &DefinitionStage::Copying { autostart } => {
            let copied = async {
                let here = |failure: Failure| failure.text(&of.source);
                source.set_autostart(false).await.map_err(here)?;
                let (definition, _) = source.read().await.map_err(here)?;
                let digest = definition.digest.clone();
                let defined = target.send(DefinitionStep::Define, definition).await;
                defined.map(|_| digest).map_err(|failure| failure.text(to))
            };
            match copied.await {
                Ok(digest) => DefinitionStage::Committed { autostart, digest },
                Err(why) => DefinitionStage::Undoing { autostart, why },
            }
        }
        &DefinitionStage::Committed { autostart, ref digest } => {
            let undo = |why| DefinitionStage::Undoing { autostart, why };
            match target.set_autostart(false).await {
                Err(Failure::Unknown(_)) => return None,
                Err(failure) => undo(failure.text(to)),
                Ok(()) => match source.remove(digest).await {
                    Err(Failure::Unknown(_)) => return None,
                    Err(failure) => undo(failure.text(&of.source)),
                    Ok(()) => keep(&target, autostart).await?,
                },
            }
        }
        &DefinitionStage::Undoing { autostart, ref why } => {
            match source.set_autostart(autostart).await {
                // The target may have the last definition.
                Err(Failure::Absent) => keep(&target, autostart).await?,
                Err(_) => return None,
                Ok(()) => match target.remove("").await {
                    Err(Failure::Unknown(_)) => return None,
                    Err(failure) => DefinitionStage::Stays { why: failure.text(to) },
                    Ok(()) => DefinitionStage::Stays { why: why.clone() },
                },
            }
        }
        _ => return None,
    };
    Some(DefinitionMove { stage, ..of.clone() })
}

async fn begin(agents: &impl Agents, task: &DefinitionTask) -> Option<DefinitionMove> {
    if task.source == Reach::Away {
        return None;
    }
    let (check, autostart) = check(agents, task, Targets::FirstFit).await;
    let target = fit(&check).map(|host| host.as_str().into());
    let stage = match target {
        Some(_) => DefinitionStage::Copying { autostart },
        None => DefinitionStage::Stays { why: why_not(&check) },
    };
    Some(DefinitionMove { target, stage, ..task.of.clone() })
}

/// The source has no definition any more.
async fn keep(target: &At<'_, impl Agents>, autostart: bool) -> Option<DefinitionStage> {
    match target.set_autostart(autostart).await {
        Ok(()) => Some(DefinitionStage::Moved),
        Err(Failure::Absent) => {
            Some(DefinitionStage::Stays { why: "neither host has it any more".to_owned() })
        }
        Err(_) => None,
    }
}

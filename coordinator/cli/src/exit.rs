//! Failures of commands, and their exit codes.

use rackferry_model::{ProblemCode, Reason, view};
use rackferry_text::causes;
use rackferry_tls::authority::AuthorityError;
use thiserror::Error;
use tonic::Status;

pub use rackferry_model::ResultCode as Code;

use crate::plan_file::PlanError;

/// Whether all VMs are known, and can move. Unmanaged QEMUs do not count, except for a shut-off domain
/// that only its targets refuse.
pub fn of_checks(vms: &[view::VmCheck], unmanaged: &[view::VmCheck]) -> Code {
    let mut findings = unmanaged.iter().flat_map(|vm| &vm.findings);
    let is_unknown = findings.any(|it| it.code.0 == Some(rackferry_model::FindingCode::Silent));
    let is_refused = unmanaged.iter().any(|vm| !vm.targets.is_empty());
    let can_move = !is_unknown && !is_refused && vms.iter().all(|vm| vm.can_move);
    if can_move { Code::Done } else { Code::NotFeasible }
}

/// Whether the site has problems.
pub fn of_problems(problems: &[view::Problem]) -> Code {
    // A problem of a later version is one, too.
    let code = |problem: &view::Problem| problem.code.0.unwrap_or(ProblemCode::Leftover);
    ProblemCode::result(problems.iter().filter(|it| !is_warning(it)).map(code))
}

/// A warning changes no exit code: a site may keep its one dedup domain, and label VMs that are
/// yet to be made.
pub fn is_warning(problem: &view::Problem) -> bool {
    match problem.code.0 {
        Some(ProblemCode::DedupDomain) => problem.host.is_none(),
        code => code == Some(ProblemCode::NoEffect),
    }
}

/// Whether a VM is stopped, or it is uncertain which host may run it.
pub fn needs_operator(problem: &view::Problem) -> bool {
    problem.code.0.is_some_and(ProblemCode::needs_operator)
}

/// Why a command did not do what it should.
#[derive(Debug, Error)]
pub enum Failure {
    #[error(transparent)]
    Client(#[from] rackferry_client::Error),
    /// What is wrong with the arguments, and what to do.
    #[error("{0}")]
    Usage(String),
    /// A step of `setup` or `dashboard` has failed on this machine.
    #[error("{0}")]
    Local(String),
    /// The name is neither an evacuation's nor a migration's nor a batch's.
    #[error(
        "{0:?} is not the id of an evacuation (evac-N), a migration (mig-N) or a batch of moves (batch-N)"
    )]
    Name(String),
    /// The name is no evacuation's.
    #[error("{0:?} is not the id of an evacuation (evac-N); rackferry status lists them")]
    Evacuation(String),
    /// The name is no migration's.
    #[error("{0:?} is not the id of a migration (mig-N); rackferry migration list shows them")]
    Migration(String),
    /// The inventory file has mistakes.
    #[error("{0}")]
    Inventory(Box<rackferry_inventory::Mistakes>),
    /// A plan file is not as it was written.
    #[error("{} cannot be applied: {why}", path.display())]
    NoPlan { path: std::path::PathBuf, why: PlanError },
    /// A file cannot be read.
    #[error("cannot read {}", path.display())]
    File { path: std::path::PathBuf, source: std::io::Error },
    /// A file cannot be written.
    #[error("cannot write {}", path.display())]
    Write { path: std::path::PathBuf, source: std::io::Error },
    /// The simulator refused the plan.
    #[error("the plan cannot be simulated: {0}")]
    Simulation(String),
    /// The simulator is not installed.
    #[error(
        "--simulate needs the program rackferry-sim, which is neither in the folder of rackferry nor in PATH: \
         install it too, or plan without --simulate"
    )]
    NoSimulator,
    /// The user said no.
    #[error("nothing was started")]
    Declined,
    /// The command would ask, and cannot.
    #[error(
        "{0} asks for confirmation, which needs a terminal and table output; use --yes to start without asking"
    )]
    NotConfirmed(&'static str),
    /// There is no certificate to show.
    #[error(
        "there is no certificate in {0}: ask an admin for one (`rackferry issue`), and name its folder with --tls DIR or \
         RACKFERRY_TLS. For a site without TLS use --tls off"
    )]
    NoCertificate(String),
    /// A certificate, a key or the CA is no good, or cannot be made.
    #[error("certificates")]
    Certificates(#[from] AuthorityError),
    /// The terminal or the signal handler failed.
    #[error("cannot read from or write to the terminal")]
    Io(#[from] std::io::Error),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Client(status.into())
    }
}

impl Failure {
    /// The exit code.
    pub fn code(&self) -> Code {
        match self {
            Self::Client(error) => error.code(),
            Self::NoCertificate(_) => Code::Unreachable,
            Self::Certificates(AuthorityError::Exists(_) | AuthorityError::Name(_)) => Code::Usage,
            Self::Certificates(AuthorityError::File(_)) => Code::Unreachable,
            Self::Usage(_)
            | Self::Name(_)
            | Self::Evacuation(_)
            | Self::Migration(_)
            | Self::NotConfirmed(_)
            | Self::Inventory(_)
            | Self::NoPlan { .. }
            | Self::File { .. }
            | Self::Write { .. } => Code::Usage,
            Self::Local(_)
            | Self::Simulation(_)
            | Self::NoSimulator
            | Self::Io(_)
            | Self::Certificates(_) => Code::Unexpected,
            Self::Declined => Code::Cancelled,
        }
    }

    /// The coordinator's reason, if it gave one.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Client(error) => error.reason(),
            _ => None,
        }
    }

    /// The whole chain of causes.
    pub fn text(&self) -> String {
        causes(self)
    }
}

#[cfg(test)]
mod tests {
    use rackferry_proto::{refuse, v1};

    use super::*;

    fn code(reason: Reason) -> Code {
        Failure::from(refuse(reason, "")).code()
    }

    #[test]
    fn refusals_have_their_codes() {
        assert_eq!(code(Reason::DoesNotFit), Code::NotFeasible);
        assert_eq!(code(Reason::KeptApart), Code::NotFeasible);
        assert_eq!(code(Reason::VmBusy), Code::NotFeasible);
        assert_eq!(code(Reason::UnknownPlace), Code::Usage);
        assert_eq!(code(Reason::UnknownLink), Code::Usage);
        assert_eq!(code(Reason::InvalidInventory), Code::Usage);
        assert_eq!(code(Reason::HostCordoned), Code::NotFeasible);
        assert_eq!(code(Reason::EvacuationEnded), Code::NotFeasible);
        assert_eq!(code(Reason::EvacuationRunning), Code::NotFeasible);
        assert_eq!(code(Reason::PlanChanged), Code::NotFeasible);
        assert_eq!(code(Reason::NothingToMove), Code::Done);
        assert_eq!(code(Reason::NotEmpty), Code::Incomplete);
        assert_eq!(code(Reason::ShuttingDown), Code::Unreachable);
        assert_eq!(code(Reason::NotPermitted), Code::Unreachable);
    }

    #[test]
    fn the_manual_has_the_same_table() {
        let manual = include_str!("../../../docs/codes.md");
        let part = manual.split("## Exit codes").nth(1).expect("it has a section");
        let rows =
            part.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| code"));
        let rows: Vec<&str> = rows.take(Code::ALL.len()).collect();
        let wanted = Code::ALL.map(|code| format!("| {} | {} |", code as u8, code.meaning()));
        assert_eq!(rows, wanted);
    }

    #[test]
    fn other_errors_have_theirs() {
        for (status, code) in [
            (Status::unavailable(""), Code::Unreachable),
            (Status::permission_denied(""), Code::Unreachable),
            (Status::deadline_exceeded(""), Code::StillRunning),
            (Status::internal(""), Code::Unexpected),
        ] {
            assert_eq!(Failure::from(status).code(), code);
        }
        assert_eq!(Failure::Declined.code(), Code::Cancelled);
        assert_eq!(Failure::Name("x".to_owned()).code(), Code::Usage);
    }

    #[test]
    fn a_vm_that_cannot_move_has_its_code() {
        let vm = |can_move| v1::VmCheck { can_move, ..Default::default() }.into();
        assert_eq!(of_checks(&[vm(true), vm(false)], &[]), Code::NotFeasible);
        let unmanaged = |code: v1::FindingCode| {
            let findings = vec![v1::Finding { code: code.into(), ..Default::default() }];
            [v1::VmCheck { findings, ..Default::default() }.into()]
        };
        assert_eq!(of_checks(&[vm(true)], &unmanaged(v1::FindingCode::VmState)), Code::Done);
        assert_eq!(of_checks(&[], &unmanaged(v1::FindingCode::Silent)), Code::NotFeasible);
        assert_eq!(of_checks(&[vm(true)], &[]), Code::Done);
    }

    #[test]
    fn problems_have_their_codes() {
        let of = |code: i32| view::Problem::from(v1::Problem { code, ..v1::Problem::default() });
        let leftover = of(v1::ProblemCode::Leftover.into());
        let later = of(1000);
        assert_eq!(of_problems(&[]), Code::Done);
        let shared = of(v1::ProblemCode::DedupDomain.into());
        let old_agent = view::Problem { host: Some("a1".to_owned()), ..shared.clone() };
        assert_eq!(of_problems(&[shared]), Code::Done);
        assert_eq!(of_problems(&[old_agent]), Code::Incomplete);
        assert_eq!(of_problems(&[leftover.clone(), later]), Code::Incomplete);
        let halted = of(v1::ProblemCode::Halted.into());
        assert!(needs_operator(&halted) && !needs_operator(&leftover));
        assert_eq!(of_problems(&[leftover, halted]), Code::OperatorNeeded);
    }
}

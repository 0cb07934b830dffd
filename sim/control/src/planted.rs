//! The test of the simulation: every bug that is planted is found. Only with the feature
//! `planted-bugs`.

use rackferry_agent_core::PlantedBug as Agent;
use rackferry_fleet::PlantedBug as Fleet;
use rackferry_libvirt::PlantedBug as Libvirt;

use crate::sweep::sweep;
use crate::{Bug, play};

/// Seeds within which each must be found. Every change of the world shuffles them: the rarest bugs
/// need tens of thousands.
const SEEDS: u64 = 200_000;

/// Every bug that must be found, with the seed that found it last.
const BUGS: &[(Bug, u64)] = &[
    (Bug::InFleet(Fleet::ResumesBeforeStopped), 0),
    (Bug::InFleet(Fleet::CommitWrittenLate), 0),
    (Bug::InFleet(Fleet::AbortKeepsGeneration), 0),
    (Bug::InFleet(Fleet::SilenceIsEvidence), 963),
    (Bug::InFleet(Fleet::AskedAgainRefused), 27),
    (Bug::InFleet(Fleet::SlotsForAll), 0),
    (Bug::InFleet(Fleet::LeavesCopies), 35),
    (Bug::InFleet(Fleet::WholeBudgetForAll), 3),
    (Bug::InFleet(Fleet::CordonOverlooked), 140),
    (Bug::InFleet(Fleet::PauseOverlooked), 27),
    (Bug::InFleet(Fleet::JobOverlooked), 4),
    (Bug::InFleet(Fleet::JobForgotten), 4),
    (Bug::InFleet(Fleet::MovesBeforeClosed), 8),
    (Bug::InFleet(Fleet::ApartForgotten), 378),
    (Bug::InFleet(Fleet::RetriesAtOnce), 6),
    (Bug::InFleet(Fleet::ForcesDespiteLimit), 14),
    (Bug::InFleet(Fleet::AntiAffinityOverlooked), 42),
    (Bug::InFleet(Fleet::SaysBeforeDurable), 0),
    (Bug::InFleet(Fleet::NoBarrier), 6143),
    (Bug::InFleet(Fleet::DiedIsGone), 34),
    (Bug::InFleet(Fleet::ClonesAdmitted), 3),
    (Bug::InFleet(Fleet::DeadIsGone), 50),
    (Bug::InFleet(Fleet::OnlyCopyStranded), 1159),
    (Bug::InFleet(Fleet::ForgetsWaiting), 6),
    (Bug::InFleet(Fleet::PassesReportedSpec), 491),
    (Bug::InFleet(Fleet::RegistersEachReport), 4),
    (Bug::InFleet(Fleet::AcceptsUnseen), 1865),
    (Bug::InFleet(Fleet::TimeByWallClock), 11),
    (Bug::InFleet(Fleet::IdsSuffice), 318),
    (Bug::InFleet(Fleet::TurnsOverlooked), 245),
    (Bug::InFleet(Fleet::MergedForgotten), 458),
    (Bug::InBoth(Fleet::StraysInherit, Agent::SilentIsAsBefore), 40),
    (Bug::InLog, 43),
    (Bug::InFleet(Fleet::EarlyListsCount), 15),
    (Bug::InAgent(Agent::LossUnnoticed), 11235),
    (Bug::InAgent(Agent::RunsUnwritten), 13_829),
    (Bug::InAgent(Agent::ExpectsTheCalled), 3576),
    (Bug::InAgent(Agent::DiscardedInPrepare), 12),
    (Bug::InAgent(Agent::LostIsStopped), 814),
    (Bug::InAgent(Agent::ModifiedKeepsDomain), 3),
    (Bug::InAgent(Agent::WrittenIsPublic), 3),
    (Bug::InAgent(Agent::RemainsStayInSite), 35),
    (Bug::InAgent(Agent::NeverRan), 34),
    (Bug::InLibvirt(Libvirt::LostIsOver), 127),
    (Bug::InLibvirt(Libvirt::FailedIsSent), 6),
    (Bug::InLibvirt(Libvirt::StoppedGoesOn), 823),
    (Bug::InLibvirt(Libvirt::PausedGoesOn), 9575),
    (Bug::InLibvirt(Libvirt::OffNeverRan), 6004),
    (Bug::InAgent(Agent::LastPassIsSent), 7),
    (Bug::InAgent(Agent::ForeignPauseIsOurs), 6663),
    (Bug::InAgent(Agent::OrphanNotBarred), 3415),
    (Bug::InAgent(Agent::ArrivingNeverRan), 1000),
    (Bug::InAgent(Agent::PauseEndsLoan), 33),
    (Bug::InAgent(Agent::LenderShutsDown), 2835),
    (Bug::InAgent(Agent::HandoverNotAwaited), 1407),
    (Bug::InAgent(Agent::UnguardedIsProven), 3073),
    (Bug::InFleet(Fleet::ObligationsOverlooked), 7459),
    (Bug::InFleet(Fleet::LastListTrusted), 166),
    (Bug::TargetNotBarred, 327),
    (Bug::DefinedByCookie, 15),
    (Bug::DisksComparedOnce, 855),
    (Bug::RequestIsGrant, 14),
    (Bug::InFleet(Fleet::UnloadedAwaited), 2820),
    (Bug::InAgent(Agent::AutostartInMoves), 7),
    (Bug::InAgent(Agent::DefinitionStays), 7),
    (Bug::InAgent(Agent::DestroyUndefines), 23),
    (Bug::InAgent(Agent::OldAdviceObeyed), 167),
    (Bug::InFleet(Fleet::LostSourceKept), 119),
    (Bug::InFleet(Fleet::StrangersOverlooked), 1599),
    (Bug::InFleet(Fleet::PauseIsEnd), 176),
    (Bug::InFleet(Fleet::SilentLenderIsGone), 4895),
    (Bug::InFleet(Fleet::PostCopyTimesOut), 891),
    (Bug::InFleet(Fleet::StandbyTrustsSilence), 21),
    (Bug::InFleet(Fleet::DeviceTrustsSilence), 383),
    (Bug::InFleet(Fleet::RollbackSkipped), 111),
    (Bug::InFleet(Fleet::RollbackGivenUp), 427),
    (Bug::InFleet(Fleet::FailsOverUnseeded), 15),
    (Bug::InFleet(Fleet::PrimaryNotFenced), 0),
    (Bug::InFleet(Fleet::LoadsBeforeHandOver), 6),
    (Bug::InFleet(Fleet::KeepsUnseededCopy), 2),
    (Bug::InFleet(Fleet::BackupGoesWithLabel), 454),
    (Bug::InFleet(Fleet::BackupDiscarded), 2),
    (Bug::InFleet(Fleet::OwnerOfCopyNotFenced), 23),
    (Bug::InAgent(Agent::DeletesUnproven), 0),
    (Bug::InAgent(Agent::ReplacesUnproven), 1),
    (Bug::InAgent(Agent::NamesBeforeCommit), 1),
    (Bug::InAgent(Agent::DeletesUnsettled), 1),
    (Bug::InAgent(Agent::HungIsDead), 17),
    (Bug::InAgent(Agent::HandedOverResumes), 98),
    (Bug::InAgent(Agent::FailureReleases), 1),
    (Bug::InAgent(Agent::ReadyBeforeHeld), 56),
    (Bug::InAgent(Agent::RunsOnceLoaded), 0),
    (Bug::InAgent(Agent::NoListIsEmpty), 2),
    (Bug::InAgent(Agent::RunsUnswapped), 5),
    (Bug::InAgent(Agent::SwapUnmarked), 13),
    (Bug::InAgent(Agent::CopyNotRevoked), 29),
    (Bug::InAgent(Agent::PlacedBesideImage), 5),
    (Bug::InAgent(Agent::AnyLinkCounts), 13),
    (Bug::InAgent(Agent::FilesRolledBackAlone), 991),
    (Bug::InAgent(Agent::UnsealsBeforeSwap), 23),
    (Bug::InAgent(Agent::SealsUnderGuest), 19),
    (Bug::InAgent(Agent::RestartNotRevoked), 13),
    (Bug::InAgent(Agent::LaterWriterOverlooked), 13),
    (Bug::InAgent(Agent::OverdueNotBarred), 5),
    (Bug::InAgent(Agent::BarLiftedAtOnce), 9_201_977),
    (Bug::InAgent(Agent::NewcomerRuns), 5),
    (Bug::InAgent(Agent::SilentPrimaryMigrates), 58),
    (Bug::InAgent(Agent::NewcomerMigrates), 238),
    (Bug::InAgent(Agent::RollbackOverrules), 238),
    (Bug::InAgent(Agent::ReleaseResumes), 5),
    (Bug::InAgent(Agent::SuccessorConfirms), 89),
    (Bug::InAgent(Agent::OutrunOverlooked), 2),
    (Bug::InFleet(Fleet::OldCheckpointTrusted), 7),
    (Bug::InFleet(Fleet::BootsBesidePrimary), 177),
    (Bug::InFleet(Fleet::ResumesBeside), 222),
    (Bug::InFleet(Fleet::OrphanReleased), 87),
    (Bug::InFleet(Fleet::StartsBesideOrphan), 153),
    (Bug::InFleet(Fleet::FailedFenceCounts), 2),
    (Bug::InFleet(Fleet::SilenceIsRefusal), 18),
    (Bug::InFleet(Fleet::AgentEndForgotten), 10),
    (Bug::InFleet(Fleet::UnheardHostIgnored), 138),
    (Bug::InFleet(Fleet::AsksManagerAgain), 8),
    (Bug::InFleet(Fleet::OldManagerRecordCounts), 8),
    (Bug::InFleet(Fleet::ManagerBelieved), 24),
    (Bug::InFleet(Fleet::ManagerLimitOverlooked), 0),
    (Bug::InFleet(Fleet::RoundsGoOn), 7),
    (Bug::InFleet(Fleet::AdviceEndsUnknown), 9559),
    (Bug::InFleet(Fleet::AdviceUndefinesRunner), 1159),
    (Bug::InAgent(Agent::PivotOverlooked), 0),
    (Bug::InAgent(Agent::OlderOverlayIsSpare), 3),
    (Bug::InAgent(Agent::LateLookTrusted), 0),
];

/// Bugs that are not found alone: other rules cover for the one that is broken.
const COVERED: [Bug; 9] = [
    Bug::InFleet(Fleet::StraysInherit),
    Bug::InFleet(Fleet::LostGoesOn),
    Bug::InFleet(Fleet::CommitsInDoubt),
    Bug::InAgent(Agent::SilentIsAsBefore),
    Bug::InAgent(Agent::UnknownObeyed),
    Bug::InAgent(Agent::ReleasesAnything),
    Bug::InAgent(Agent::StoppedLeaves),
    Bug::InAgent(Agent::EvidenceReplaced),
    Bug::InAgent(Agent::AdoptsMoving),
];

/// The bug of this name; `A+B` is one in the fleet and one in agents.
pub fn bug(name: &str) -> Result<Bug, String> {
    let bugs = || BUGS.iter().map(|(bug, _)| *bug).chain(COVERED);
    let fleet = |name| bugs().filter_map(Bug::in_fleet).find(|bug| format!("{bug:?}") == name);
    let agent = |name| bugs().filter_map(Bug::in_agent).find(|bug| format!("{bug:?}") == name);
    let found = match name.split_once('+') {
        Some((one, other)) => fleet(one).zip(agent(other)).map(|(f, a)| Bug::InBoth(f, a)),
        None => bugs().find(|bug| bug.name() == name),
    };
    found.ok_or_else(|| format!("no bug is called {name}"))
}

/// Plants one bug after the other. What becomes of each, and whether it was found; `anew`: by the
/// first seed that does.
pub fn find_all(threads: usize, anew: bool) -> impl Iterator<Item = (String, bool)> {
    let by_seeds = BUGS.iter().map(move |&(bug, last)| {
        let known = if anew { None } else { finds(last, bug).map(|invariant| (last, invariant)) };
        match known.or_else(|| first(bug, threads)) {
            Some((seed, invariant)) => {
                // Else it is not the bug that was found.
                let clean = play(seed, None).violation.is_none();
                let not = if clean { "" } else { ", but fails without it, too" };
                (format!("{}: found by seed {seed}, by \"{invariant}\"{not}", bug.name()), clean)
            }
            None => (format!("{}: not found in {SEEDS} seeds", bug.name()), false),
        }
    });
    by_seeds.chain(crate::disks::crashes::find_planted())
}

/// By which invariant a seed finds a bug, if it does.
fn finds(seed: u64, bug: Bug) -> Option<&'static str> {
    play(seed, Some(bug)).violation.map(|violation| violation.invariant)
}

/// The first seed that finds it, and by which invariant.
fn first(bug: Bug, threads: usize) -> Option<(u64, &'static str)> {
    let sum = sweep(0, SEEDS, threads, 1, Some(bug));
    let first = sum.failed.into_iter().next()?;
    Some((first.seed, first.violation?.invariant))
}

//! Simulation of the control plane with faults.
//!
//! Coordinators, agents and QEMUs live in one deterministic world: virtual time, everything by
//! chance from one seed. The coordinators run the production [`rackferry_fleet::Fleet`] over a
//! small replicated log, the agents run the production [`rackferry_agent_core::Core`] and the
//! session machines of `rackferry_migrator_protocol`; what is modelled is what lies around them:
//! streams, disks, processes, QEMU. Things break at every step, and after every event all
//! [invariants] are looked at.
//!
//! * [`world`]: what there is and what happens next; [`plan`]: what a seed makes of it.
//! * [`raft`], [`leader`], [`machine`], [`truth`]: the coordinators; [`host`]: agents and their
//!   QEMUs; [`net`]: what connects them.
//! * [`faults`], [`operator`], [`heal`]: trouble, wishes, and the end; [`jobs`], [`group`]: what
//!   runs in the VMs.
//! * [`protection`], [`manager`], [`recovery`], [`sharing`], [`disks`], [`edits`]: small
//!   further worlds of a seed.
//! * [`sweep`]: many seeds on all cores; [`replay`]: one seed with everything that happened.

pub mod clock;
pub mod coverage;
pub mod dice;
pub mod disks;
pub mod edits;
pub mod faults;
pub mod group;
pub mod heal;
pub mod host;
pub mod invariants;
pub mod jobs;
pub mod leader;
pub mod machine;
pub mod manager;
pub mod net;
pub mod operator;
pub mod plan;
#[cfg(feature = "planted-bugs")]
pub mod planted;
pub mod protection;
pub mod raft;
pub mod recovery;
pub mod sharing;
mod solo;
pub mod sweep;
pub mod trace;
pub mod truth;
pub mod world;

use coverage::Coverage;
use invariants::Violation;
use world::{START, World};

/// Seeds with this divisor and remainder are played a second time, with an operator who also prepares
/// and follows `doctor`. All their worlds have definitions. The first run stays as it was, and with it
/// the seeds that find the rarest bugs.
const THOROUGH: (u64, u64) = (16, 7);

/// A bug that is put in to see that it is found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Coordinators acknowledge entries of the log before these are on their disks.
    InLog,
    /// A domain's definition travels in libvirt's last cookie alone.
    DefinedByCookie,
    /// A target defines a domain so that `virsh start` can start it before it has arrived.
    TargetNotBarred,
    /// A target compares disks in the first attempt only.
    DisksComparedOnce,
    /// A source hands its VM over without the answer to its request to commit.
    RequestIsGrant,
    /// One in the fleet, or in the turns of its leader.
    #[cfg(feature = "planted-bugs")]
    InFleet(rackferry_fleet::PlantedBug),
    /// One in the rules of every agent.
    #[cfg(feature = "planted-bugs")]
    InAgent(rackferry_agent_core::PlantedBug),
    /// One in the rules for who may run a domain of libvirt.
    #[cfg(feature = "planted-bugs")]
    InLibvirt(rackferry_libvirt::PlantedBug),
    /// One in each: either rule covers for the other.
    #[cfg(feature = "planted-bugs")]
    InBoth(rackferry_fleet::PlantedBug, rackferry_agent_core::PlantedBug),
}

#[cfg(feature = "planted-bugs")]
impl Bug {
    /// Its name, as it is planted by.
    pub fn name(self) -> String {
        match self {
            Self::InLog => "AcknowledgesUnwritten".to_owned(),
            Self::DefinedByCookie
            | Self::TargetNotBarred
            | Self::DisksComparedOnce
            | Self::RequestIsGrant => {
                format!("{self:?}")
            }
            Self::InFleet(bug) => format!("{bug:?}"),
            Self::InAgent(bug) => format!("{bug:?}"),
            Self::InLibvirt(bug) => format!("{bug:?}"),
            Self::InBoth(fleet, agent) => format!("{fleet:?}+{agent:?}"),
        }
    }

    /// What is planted in the fleet.
    pub fn in_fleet(self) -> Option<rackferry_fleet::PlantedBug> {
        match self {
            Self::InFleet(bug) | Self::InBoth(bug, _) => Some(bug),
            _ => None,
        }
    }

    fn in_agent(self) -> Option<rackferry_agent_core::PlantedBug> {
        match self {
            Self::InAgent(bug) | Self::InBoth(_, bug) => Some(bug),
            _ => None,
        }
    }

    fn in_libvirt(self) -> Option<rackferry_libvirt::PlantedBug> {
        match self {
            Self::InLibvirt(bug) => Some(bug),
            _ => None,
        }
    }
}

/// What became of a world.
#[derive(Debug)]
pub struct Report {
    pub seed: u64,
    /// What did not hold.
    pub violation: Option<Violation>,
    /// What it reached.
    pub coverage: Coverage,
    /// What happened, if it was kept.
    pub trace: Vec<String>,
}

/// Runs the world of a seed.
pub fn play(seed: u64, bug: Option<Bug>) -> Report {
    live(seed, bug, false)
}

/// Runs the world of a seed, keeping everything that happens.
pub fn replay(seed: u64, bug: Option<Bug>) -> Report {
    live(seed, bug, true)
}

fn live(seed: u64, bug: Option<Bug>, traced: bool) -> Report {
    #[cfg(feature = "planted-bugs")]
    {
        rackferry_agent_core::plant(bug.and_then(Bug::in_agent));
        rackferry_libvirt::plant(bug.and_then(Bug::in_libvirt));
    }
    let mut world = World::new(seed, bug, traced);
    world.live();
    let World { mut violation, mut coverage, mut trace, .. } = world;
    if violation.is_none() && seed % THOROUGH.0 == THOROUGH.1 {
        trace.say(START, || "AGAIN, with an operator who prepares and follows doctor".to_owned());
        let mut again = World::new(seed, bug, false);
        (again.trace, again.operator.is_thorough) = (trace, true);
        again.live();
        coverage.add(&Coverage { worlds: 0, ..again.coverage });
        (violation, trace) = (again.violation, again.trace);
    }
    let violation = violation.or_else(|| protection::play(seed, bug, &mut trace).err());
    let violation = violation.or_else(|| manager::play(seed, bug, &mut trace).err());
    let violation = violation.or_else(|| recovery::play(seed, bug, &mut trace).err());
    let violation = violation.or_else(|| sharing::play(seed, &mut trace).err());
    let violation = violation.or_else(|| disks::play(seed, &mut trace).err());
    let violation = violation.or_else(|| recovery::snapshots::play(seed, &mut trace).err());
    let violation = violation.or_else(|| edits::play(seed).err());
    Report { seed, violation, coverage, trace: trace.into_lines() }
}

//! What happens in a soak. The seed alone decides it.

use crate::real::data::Random;

/// A host, by its part in an episode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The domain runs there when the episode begins.
    Home,
    /// The product is told to move the domain there, or to keep its backup there.
    Peer,
    Third,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Product(Command),
    Fault(Fault),
    Operator(Act),
    /// Waits until the migration has reached this phase, or has ended.
    Reach(&'static str),
    Sleep {
        ms: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    Migrate,
    PostCopy,
    Protect,
    Failover,
    Cancel,
    /// If that exits with 0, the operator cuts the host's power.
    Evacuate(Role),
    /// Restarts the VMs of a host, if its power is cut.
    Recover(Role),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    KillAgent(Role),
    RestartAgent(Role),
    FreezeAgent(Role),
    /// The daemon starts again at once, as under systemd.
    KillLibvirt(Role),
    KillCoordinator,
    CutCore,
    CutPower(Role),
}

/// What an administrator does with `virsh` alone, wherever that shows the domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Act {
    Migrate(Role),
    DestroyAndStart,
    Suspend,
    Resume,
    /// Changes the description, of the running domain and of its definition.
    Describe,
}

impl Step {
    /// The name by which steps are counted; none for those that only wait.
    pub fn kind(self) -> Option<String> {
        let name = match self {
            Self::Product(it) => format!("rackferry {it:?}"),
            Self::Fault(it) => format!("fault {it:?}"),
            Self::Operator(it) => format!("virsh {it:?}"),
            Self::Reach(_) | Self::Sleep { .. } => return None,
        };
        name.split('(').next().map(str::to_owned)
    }
}

/// Steps from one quiet site to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Episode {
    /// Which of the two other hosts is the peer.
    pub peer: usize,
    pub steps: Vec<Step>,
}

/// Endless episodes.
pub struct Schedule(Random);

impl Schedule {
    pub fn of(seed: u64) -> Self {
        Self(Random(seed))
    }

    fn one<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.0.below(of.len() as u64) as usize]
    }

    fn role(&mut self) -> Role {
        self.one(&[Role::Home, Role::Peer])
    }

    /// A command, and the wait for a moment in its work.
    fn opening(&mut self) -> Vec<Step> {
        let (command, phases): (_, &[_]) = match self.0.below(3) {
            0 => (Command::Migrate, &["preparing", "copying", "copying", "switching"]),
            1 => (Command::PostCopy, &["copying", "switching", "post_copy", "post_copy"]),
            _ => return vec![Step::Product(Command::Protect)],
        };
        vec![Step::Product(command), Step::Reach(self.one(phases))]
    }

    fn fault(&mut self) -> Step {
        let role = self.role();
        Step::Fault(self.one(&[
            Fault::KillAgent(role),
            Fault::KillAgent(role),
            Fault::RestartAgent(role),
            Fault::FreezeAgent(role),
            Fault::KillLibvirt(role),
            Fault::KillCoordinator,
            Fault::CutCore,
        ]))
    }

    fn act(&mut self) -> Step {
        let to = self.one(&[Role::Peer, Role::Peer, Role::Third]);
        Step::Operator(self.one(&[
            Act::Migrate(to),
            Act::Migrate(to),
            Act::DestroyAndStart,
            Act::Suspend,
            Act::Resume,
            Act::Describe,
        ]))
    }

    fn ending(&mut self) -> Vec<Step> {
        let role = self.role();
        let (cut, run) = (Step::Fault(Fault::CutPower(role)), Step::Product);
        match self.0.below(8) {
            0 => vec![cut],
            1 => vec![cut, run(Command::Recover(role))],
            2 => vec![run(Command::Evacuate(role))],
            3 => vec![run(Command::Cancel)],
            4 => vec![run(Command::Failover)],
            _ => Vec::new(),
        }
    }
}

impl Iterator for Schedule {
    type Item = Episode;

    /// The operator acts after the faults, because people do so when a tool is down or slow.
    fn next(&mut self) -> Option<Episode> {
        let mut steps = self.opening();
        for _ in 0..self.one(&[0, 1, 1, 2]) {
            steps.push(self.fault());
        }
        for _ in 0..self.one(&[0, 1, 1, 2]) {
            steps.push(Step::Sleep { ms: self.one(&[0, 200, 1000, 4000]) });
            steps.push(self.act());
        }
        steps.push(Step::Sleep { ms: self.one(&[0, 1000, 8000]) });
        steps.extend(self.ending());
        Some(Episode { peer: self.one(&[0, 1]), steps })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_seed_repeats_its_schedule_and_has_every_kind_of_step() {
        let of = |seed| Schedule::of(seed).take(100).collect::<Vec<_>>();
        assert!(of(1) == of(1) && of(1) != of(2));
        let steps = of(1).into_iter().flat_map(|episode| episode.steps);
        assert_eq!(steps.filter_map(Step::kind).collect::<BTreeSet<_>>().len(), 7 + 7 + 5);
    }
}

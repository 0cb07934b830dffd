//! Short disturbances that a migration or a protection is meant to outlast.
//!
//! Starting the work is what an episode spends most CPU time on, and its first lasting fault mostly
//! ends that work. Hiccups come before that fault, so that more steps meet the work. Half of the
//! episodes have none, so that their fault meets the very moment that they have waited for.

use super::step::{Act, Command, Fault, Mend, Role, Step};
use crate::real::data::Random;

/// Each fault among these steps is mended at once. A suspension from before them lasts.
pub fn hiccups(random: &mut Random, is_suspended: bool) -> Vec<Step> {
    let mut steps = Vec::new();
    for _ in 0..[0, 0, 0, 8, 12, 16][random.below(6) as usize] {
        let role = [Role::Home, Role::Peer][random.below(2) as usize];
        let pause = Step::SleepMs([20, 100, 300][random.below(3) as usize]);
        let mended = |fault, mend| [Step::Fault(fault), pause, Step::Mend(mend)];
        match random.below(12) {
            0..2 => steps.extend(mended(Fault::FreezeAgent(role), Mend::Host(role))),
            2..4 => steps.extend(mended(Fault::CutLink(role), Mend::Cuts)),
            4 => steps.extend(mended(Fault::Isolate(role), Mend::Cuts)),
            5..7 => steps.extend(mended(Fault::KillCoordinator, Mend::Coordinator)),
            7 => steps.extend(mended(Fault::SlowStorage(role), Mend::Storage)),
            8..11 if !is_suspended => {
                steps.extend([Step::Operator(Act::Suspend), pause, Step::Operator(Act::Resume)]);
            }
            _ => steps.push(Step::Product(Command::FollowDoctor)),
        }
    }
    steps
}

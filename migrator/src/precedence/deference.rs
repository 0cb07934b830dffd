//! The agent gives way to guests while it copies, unless a VM waits for it (decision 176).
//!
//! The whole process changes its weight. Nice values of single threads would not act beyond its
//! control group, and a thread that waits for a CPU could hold a lock that the downtime needs.

use std::cell::Cell;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::geteuid;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::needs::{Kind, Needs, nice_of};
use super::weight::Weight;
use super::{Process, weight_of};

/// While the agent yields, it looks so often how late its runtime is.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// A process has one weight, whichever of its parts copies.
static AGENT: Mutex<Agent> = Mutex::new(Agent { needs: Needs::NONE, share: None });
static YIELDS: Notify = Notify::const_new();

thread_local! {
    static IS_BACKGROUND: Cell<bool> = const { Cell::new(false) };
}

struct Agent {
    needs: Needs,
    /// None in a process that is not an agent's daemon.
    share: Option<Share>,
}

/// What decides the share of a process beside that of VMs.
#[derive(Debug)]
struct Share {
    /// Its control group, if the VMs' groups are beside it.
    group: Option<Weight>,
    /// The session that it leads, and the usual nice value of that.
    session: Option<(Process, i32)>,
    /// As how many VMs it counts at present; none if it has its usual weight.
    vms: Option<f64>,
    /// Is told of the first failure only, as each connection would repeat it.
    report: Option<fn(String)>,
}

/// Work that needs the CPUs until this is dropped.
#[derive(Debug)]
pub struct Need(Kind);

impl Need {
    /// A copy gives way to guests. While any work `is_urgent`, the agent has its usual weight.
    #[must_use]
    pub fn new(is_urgent: bool) -> Self {
        Self::of(match is_urgent {
            true => Kind::Urgent,
            false if IS_BACKGROUND.get() => Kind::Background,
            false => Kind::Copy,
        })
    }

    /// Work that nobody waits for.
    #[must_use]
    pub fn background() -> Self {
        Self::of(Kind::Background)
    }

    fn of(kind: Kind) -> Self {
        change(|needs| *needs.count(kind) += 1);
        Self(kind)
    }

    /// Work that a VM waits for.
    #[must_use]
    pub fn urgent() -> Self {
        Self::new(true)
    }

    /// Returns whether that is a change.
    pub fn set_urgent(&mut self, is_urgent: bool) -> bool {
        let differs = (self.0 == Kind::Urgent) != is_urgent;
        if differs {
            *self = Self::new(is_urgent);
        }
        differs
    }
}

impl Drop for Need {
    fn drop(&mut self) {
        change(|needs| *needs.count(self.0) -= 1);
    }
}

/// From now on, copies that begin on the calling thread count as work in the background.
pub fn work_in_background() {
    IS_BACKGROUND.set(true);
}

/// Lets the weight of this process follow its [`Need`]s, for as long as it runs. Does nothing
/// without the rights.
pub async fn defer_to_guests(report: fn(String)) {
    if !geteuid().is_root() {
        return;
    }
    AGENT.lock().share = Some(Share::of(std::process::id(), report));
    loop {
        let began = Instant::now();
        sleep(LOOK_EVERY).await;
        if !change(|needs| needs.looked(began.elapsed().saturating_sub(LOOK_EVERY))) {
            YIELDS.notified().await;
        }
    }
}

/// Returns whether the agent yields afterwards.
fn change(how: impl FnOnce(&mut Needs)) -> bool {
    let mut agent = AGENT.lock();
    let before = agent.needs.vms();
    how(&mut agent.needs);
    let vms = agent.needs.vms();
    if let Some(share) = &mut agent.share {
        share.set(vms);
    }
    if before.is_none() && vms.is_some() {
        YIELDS.notify_one();
    }
    vms.is_some()
}

impl Share {
    fn of(pid: u32, report: fn(String)) -> Self {
        let group = weight_of(pid).filter(|weight| is_beside_vms(weight.group()));
        let session = Process::open(pid).ok().filter(|it| it.leads_session).and_then(|process| {
            let usual = process.session_nice()?;
            // A process that may not set its usual value could not return to it.
            process.set_session(usual).ok()?;
            Some((process, usual))
        });
        Self { group, session, vms: None, report: Some(report) }
    }

    /// What fails is tried again with the next change or look.
    fn set(&mut self, vms: Option<f64>) {
        if vms == self.vms {
            return;
        }
        match self.set_group(vms).and(self.set_session(vms)) {
            Ok(()) => self.vms = vms,
            Err(error) => {
                // No weight is equal to this, so the next one is set whatever it is.
                self.vms = Some(f64::NAN);
                if let Some(report) = self.report.take() {
                    report(format!("the agent's own CPU weight: {error}"));
                }
            }
        }
    }

    fn set_group(&self, vms: Option<f64>) -> io::Result<()> {
        let Some(group) = &self.group else { return Ok(()) };
        group.restore()?;
        vms.map_or(Ok(()), |vms| group.lower(vms))
    }

    fn set_session(&self, vms: Option<f64>) -> io::Result<()> {
        let Some((process, usual)) = &self.session else { return Ok(()) };
        process.set_session(vms.map_or(*usual, nice_of).max(*usual))
    }
}

/// In another slice, a lower weight would give way to other services, and not to VMs. A scope is
/// a container, whose VMs would be lowered too.
fn is_beside_vms(group: &Path) -> bool {
    group.extension().is_some_and(|kind| kind == "service")
        && group.parent().is_some_and(|slice| slice.ends_with("machine.slice"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::precedence::tests::{Sleeper, may_go_first};

    #[test]
    fn a_session_is_lowered_but_never_raised_above_its_usual_weight() {
        let sleeper = Sleeper::start();
        if !may_go_first() || sleeper.nice().session.is_none() {
            return rackferry_test_support::skip("not root, or no autogroups");
        }
        Process::open(sleeper.0.id()).unwrap().set_session(-12).unwrap();
        let mut share = Share::of(sleeper.0.id(), |why| panic!("{why}"));
        share.group = None;
        let after = |vms| {
            share.set(vms);
            sleeper.nice().session.unwrap()
        };
        assert_eq!(
            [Some(0.5), Some(2.0), None, Some(1.0), Some(64.0)].map(after),
            [3, -3, -12, 0, -12]
        );
    }

    #[test]
    fn a_copy_that_begins_on_a_thread_of_the_background_counts_as_that_unless_it_is_urgent() {
        let kinds = || [false, true].map(|is_urgent| Need::new(is_urgent).0);
        let background = std::thread::spawn(move || {
            work_in_background();
            kinds()
        });
        assert_eq!(background.join().unwrap(), [Kind::Background, Kind::Urgent]);
        assert_eq!(kinds(), [Kind::Copy, Kind::Urgent]);
    }

    #[test]
    fn the_session_of_a_shell_is_left_alone() {
        let child = std::process::Command::new("sleep").arg("60").spawn().map(Sleeper).unwrap();
        assert!(Share::of(child.0.id(), drop).session.is_none());
    }

    #[test]
    fn only_a_service_beside_the_vms_is_lowered() {
        let groups =
            ["/g/machine.slice/a.service", "/g/system.slice/a.service", "/g/machine.slice/a.scope"];
        assert_eq!(groups.map(|group| is_beside_vms(Path::new(group))), [true, false, false]);
    }
}

//! The table of faults in a domain's migration: at which hold point, on which host, and what.
//! `power` runs it with a local disk and autostart, and `after_copy` with a Linux guest.

use std::thread::sleep;
use std::time::Duration;

use rackferry_tests::lab::hold::{Point, Role};
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::Site;
use rackferry_tests::libvirt::Libvirt;
use rustix::process::{Signal, kill_process};

use super::{CHECK, wait_for};
use Fault::*;

/// What is killed. Hosts and daemons are started again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    PowerCut,
    Agent,
    Libvirtd,
    /// libvirtd stands still from before Finish, so it dies without having read that call.
    FrozenLibvirtd,
    Qemu,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Strike {
    pub point: Point,
    pub victim: Role,
    pub fault: Fault,
}

const ANY: &[Fault] = &[PowerCut, Agent, Libvirtd, Qemu];

/// Each point, with the faults of the source and those of the target.
const TABLE: [(Point, &[Fault], &[Fault]); 16] = [
    (Point::CopyHidden, &[], &[Agent, PowerCut]),
    (Point::DisksCopied, &[Agent], &[Agent]),
    (Point::Copying, ANY, ANY),
    (Point::CommitDue, ANY, ANY),
    (Point::Committed, ANY, ANY),
    (Point::Performed, &[Agent, Libvirtd], &[]),
    (Point::ResumeDue, ANY, ANY),
    (Point::NamingDue, &[], &[Agent, PowerCut]),
    (Point::CopiesNamed, &[], &[Agent, PowerCut]),
    (Point::FinishDue, &[], &[Agent, Libvirtd]),
    (Point::FinishSent, &[], &[Agent, Libvirtd, FrozenLibvirtd]),
    (Point::Finished, &[], &[Agent, Libvirtd]),
    (Point::Resumed, &[], ANY),
    (Point::ConfirmDue, &[PowerCut, Agent, Libvirtd], &[]),
    (Point::Confirmed, &[Agent], &[]),
    (Point::SourceEnded, &[PowerCut, Agent], &[]),
];

/// libvirtd stays down for so long, while its agent goes on. Even a starved agent then reaches QEMU
/// before the next daemon does.
const DOWN: Duration = Duration::from_secs(1);

/// The rows that a test wants. `RACKFERRY_STRIKES=FinishSent,Resumed` leaves only those points.
pub(super) fn strikes(is_wanted: impl Fn(Strike) -> bool) -> Vec<Strike> {
    let only = std::env::var("RACKFERRY_STRIKES").ok();
    let mut all = Vec::new();
    for (point, of_source, of_target) in TABLE {
        let name = format!("{point:?}");
        if only.as_ref().is_none_or(|only| only.split(',').any(|it| it == name)) {
            for (victim, faults) in [(Role::Source, of_source), (Role::Target, of_target)] {
                all.extend(faults.iter().map(|&fault| Strike { point, victim, fault }));
            }
        }
    }
    all.retain(|strike| is_wanted(*strike));
    all
}

/// The place of a role in a pair of hosts.
pub(super) fn side(role: Role) -> usize {
    usize::from(role == Role::Target)
}

impl Strike {
    /// Has `begin` start a migration from the first host to the second, strikes at the point, and
    /// starts again what was killed.
    pub(super) fn hit<T>(
        self,
        site: &mut Site<'_>,
        hosts: &mut [Libvirt<'_>; 2],
        domain: &str,
        begin: impl FnOnce(&Site<'_>) -> T,
    ) -> T {
        let Self { point, victim, fault } = self;
        println!("{self:?}");
        let lab = site.lab();
        let arm = |point: Point| lab.arm(&hosts[side(point.role())].host.name(), point).unwrap();
        let hold = arm(point);
        let before_finish = (fault == FrozenLibvirtd).then(|| arm(Point::FinishDue));
        if point == Point::Copying {
            // The fault is to find pages on their way.
            lab.core().shape(Rate::mbit(40)).unwrap();
        }
        let begun = begin(site);
        if let Some(before_finish) = before_finish {
            before_finish.wait(CHECK).unwrap();
            hosts[side(victim)].freeze_daemon().unwrap();
        }
        hold.wait(CHECK).unwrap();
        if point == Point::Copying {
            let job = || hosts[0].virsh(&["domjobinfo", domain]).unwrap();
            wait_for(|| job().contains("Memory processed"));
        }
        let host = &mut hosts[side(victim)];
        let name = host.host.name();
        match fault {
            PowerCut => {
                site.agent(&name).unwrap().signal(Signal::KILL).unwrap();
                host.cut_power().unwrap();
                site.kill_agent(&name).unwrap();
            }
            Agent => site.kill_agent(&name).unwrap(),
            Libvirtd | FrozenLibvirtd => host.kill_daemon(),
            Qemu => kill_process(host.pid_of(domain).unwrap(), Signal::KILL).unwrap(),
        }
        drop(hold);
        if point == Point::Copying {
            lab.core().shape(Rate::gbit(1)).unwrap();
        }
        match fault {
            PowerCut => {
                host.boot_again().unwrap();
                // libvirt has done what autostart does, and no agent could prevent that.
                let states = hosts.each_ref().map(|host| host.state_of(domain));
                assert!(states.iter().any(|it| it.as_deref() != Some("running")), "it runs twice");
                site.start_agent(&name).unwrap();
            }
            Agent => site.start_agent(&name).unwrap(),
            Libvirtd | FrozenLibvirtd => {
                sleep(DOWN);
                host.start_daemon().unwrap();
            }
            Qemu => {}
        }
        begun
    }
}

//! What happens in a soak. The seed alone decides it.

use super::hiccups::hiccups;
use super::preparations;
use super::step::Role::{Home, Peer, Third};
use super::step::{Act, Command, Fault, Mend, Mode, Phase, Role, Step, Way};
use super::storage::Layout;
use crate::lab::hold::{self, Occasion, Point};
use crate::real::data::Random;

/// Steps from one quiet site to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Episode {
    /// Which of the two other hosts is the peer.
    pub peer: usize,
    pub steps: Vec<Step>,
}

/// Endless episodes.
pub struct Schedule {
    random: Random,
    /// Hiccups have their own numbers, so that a change of them leaves a seed's other steps alone.
    for_hiccups: Random,
    /// So have preparations.
    for_preparations: Random,
    layout: Layout,
    steps: Vec<Step>,
}

impl Schedule {
    pub fn of(seed: u64) -> Self {
        Self {
            random: Random(seed),
            for_hiccups: Random(!seed),
            for_preparations: Random(!seed << 32),
            layout: Layout::of(seed),
            steps: Vec::new(),
        }
    }

    /// For another kind of disk than the seed's.
    pub fn on(self, layout: Layout) -> Self {
        Self { layout, ..self }
    }

    /// The daemons of a release are replaced in the manual's order, in the middle of their work.
    /// Nothing else happens, because the release has known faults.
    pub fn upgrade(mut self) -> Episode {
        let mode = self.mode();
        match self.one(&[Command::Migrate, Command::Protect(mode)]) {
            Command::Migrate => {
                let phase = self.one(&[Phase::Preparing, Phase::Copying, Phase::Switching]);
                self.steps.extend([Step::Product(Command::Migrate), Step::Reach(phase)]);
            }
            protect => self.run(protect),
        }
        self.strike(Fault::UpgradeCoordinator);
        let mut roles = [Home, Peer, Third];
        roles.rotate_left(self.one(&[0, 1, 2]));
        for role in roles {
            self.pause();
            self.strike(Fault::UpgradeAgent(role));
        }
        Episode { peer: 0, steps: self.steps }
    }

    fn one<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.random.below(of.len() as u64) as usize]
    }

    /// The index of one of the shares.
    fn by_share(&mut self, shares: &[usize]) -> usize {
        let lots = shares.iter().enumerate().flat_map(|(at, share)| vec![at; *share]);
        self.one(&lots.collect::<Vec<_>>())
    }

    fn percent(&mut self, chance: u64) -> bool {
        self.random.below(100) < chance
    }

    fn role(&mut self) -> Role {
        self.one(&[Home, Peer])
    }

    fn mode(&mut self) -> Mode {
        self.one(&[Mode::Standby, Mode::Full])
    }

    fn run(&mut self, command: Command) {
        self.steps.push(Step::Product(command));
    }

    fn strike(&mut self, fault: Fault) {
        self.steps.push(Step::Fault(fault));
    }

    fn act(&mut self, act: Act) {
        self.steps.push(Step::Operator(act));
    }

    fn pause(&mut self) {
        match self.one(&[0, 0, 0, 0, 200, 200, 700, 2000]) {
            0 => {}
            ms => self.steps.push(Step::SleepMs(ms)),
        }
    }

    fn is_suspended(&self) -> bool {
        let last = |act| self.steps.iter().rposition(|it| *it == Step::Operator(act));
        last(Act::Suspend) > last(Act::Resume)
    }

    /// Orders the episode's work. If what the operator has prepared makes the product refuse that,
    /// the operator ends it, and orders the work again.
    fn begin(&mut self, command: Command) {
        self.run(command);
        let merges = self.steps.contains(&Step::Operator(Act::Blockcommit));
        let is_migration = matches!(command, Command::Migrate | Command::PostCopy);
        if !merges && (is_migration || !self.is_suspended()) {
            return;
        }
        if self.is_suspended() {
            self.act(Act::Resume);
        }
        if merges {
            self.act(Act::Blockcommit);
            self.accept_spec();
        }
        self.run(command);
    }

    fn accept_spec(&mut self) {
        self.steps.push(Step::SleepMs(2000));
        self.run(Command::AcceptSpec);
    }

    fn hiccups(&mut self) {
        let is_suspended = self.is_suspended();
        self.steps.extend(hiccups(&mut self.for_hiccups, is_suspended));
    }

    /// The state in which the product's work finds the site.
    fn set_scene(&mut self) {
        if self.percent(20) {
            let changes: [&[Act]; 3] =
                [&[Act::AttachDisk], &[Act::Snapshot], &[Act::Snapshot, Act::Blockcommit]];
            self.one(&changes).iter().for_each(|act| self.act(*act));
            self.accept_spec();
        }
        if self.percent(40) {
            let act = self.one(&[Act::Describe, Act::Describe, Act::Suspend]);
            self.act(act);
        }
        if self.percent(25) {
            let role = self.role();
            self.strike(Fault::Delay(role));
        }
    }

    /// Arms one of the points that lie on the way of this work.
    fn arm(&mut self, occasions: &[Occasion]) -> Step {
        let mut points = Point::ALL.to_vec();
        points.retain(|point| occasions.contains(&point.occasion()));
        let point = self.one(&points);
        self.steps.push(Step::Arm(point));
        Step::Held(match (point.occasion(), point.role()) {
            (Occasion::PostCopy, _) => Phase::PostCopy,
            (Occasion::Migration | Occasion::DomainMigration, hold::Role::Target) => {
                Phase::Switching
            }
            _ => Phase::Copying,
        })
    }

    /// A migration, up to some moment of it.
    fn migrate(&mut self, is_post_copy: bool) {
        let mut occasions = vec![Occasion::Migration, Occasion::DomainMigration];
        if self.layout.is_local() {
            occasions.extend([Occasion::DiskCopy, Occasion::DomainDiskCopy]);
        }
        let (command, phases) = if is_post_copy {
            if self.percent(50) {
                occasions = vec![Occasion::PostCopy];
            }
            (Command::PostCopy, [Phase::Switching, Phase::PostCopy, Phase::PostCopy])
        } else {
            (Command::Migrate, [Phase::Preparing, Phase::Copying, Phase::Copying])
        };
        let moment =
            if self.percent(50) { self.arm(&occasions) } else { Step::Reach(self.one(&phases)) };
        self.begin(command);
        self.steps.push(moment);
        self.hiccups();
        if !is_post_copy && self.percent(10) {
            self.steps.push(Step::Mend(Mend::Links));
            let held = self.arm(&[Occasion::LogWrite]);
            self.steps.push(held);
        }
    }

    fn protect(&mut self) {
        let mode = self.mode();
        if self.layout == Layout::Ceph {
            // The protection is refused, and must leave nothing in the way of a migration.
            self.run(Command::Protect(mode));
            return self.migrate(false);
        }
        if self.percent(20) {
            self.begin(Command::BeginProtection(mode));
            let ms = self.one(&[500, 2000]);
            self.steps.push(Step::SleepMs(ms));
            return self.hiccups();
        }
        self.begin(Command::Protect(mode));
        self.hiccups();
        if self.percent(20) {
            let held = self.arm(&[Occasion::Checkpoint]);
            self.steps.push(held);
        } else if self.percent(30) {
            self.fail_over();
        }
    }

    /// A failover, up to some point of it.
    fn fail_over(&mut self) {
        let cause =
            self.one(&[Step::Product(Command::Failover), Step::Fault(Fault::KillQemu(Home))]);
        let mut occasions = vec![Occasion::Failover];
        occasions.extend(match (cause, self.layout) {
            (Step::Product(_), _) => Some(Occasion::PlannedFailover),
            (_, Layout::Block) => Some(Occasion::DeviceRollback),
            _ => None,
        });
        if matches!(self.layout, Layout::SharedRaw | Layout::SharedQcow2) {
            occasions.push(Occasion::Swap);
        }
        let held = self.arm(&occasions);
        self.steps.extend([cause, held]);
    }

    /// A fault that is no reason for the guest to end.
    fn fault(&mut self) {
        let role = self.role();
        let fault = self.one(&[
            Fault::KillAgent(role),
            Fault::KillAgent(role),
            Fault::KillAgent(role),
            Fault::RestartAgent(role),
            Fault::FreezeAgent(role),
            Fault::KillLibvirt(role),
            Fault::KillCoordinator,
            Fault::CutLink(role),
            Fault::Isolate(role),
            Fault::Delay(role),
            Fault::SlowStorage(role),
            Fault::FullStorage(role),
        ]);
        self.strike(fault);
    }

    /// Something that the operator does to a domain that runs.
    fn work(&mut self) {
        let to = self.one(&[Peer, Peer, Third, Home]);
        let acts: [&[Act]; 10] = [
            &[Act::Migrate(to)],
            &[Act::Migrate(to)],
            &[Act::Suspend],
            &[Act::Suspend, Act::Resume],
            &[Act::Resume],
            &[Act::Describe],
            &[Act::Describe],
            &[Act::AttachDisk],
            &[Act::Snapshot],
            &[Act::Snapshot, Act::Blockcommit, Act::Blockcommit],
        ];
        self.one(&acts).iter().for_each(|act| self.act(*act));
    }

    fn mend(&mut self) {
        let role = self.role();
        let mends = [Mend::Hold, Mend::Links, Mend::Storage, Mend::Coordinator];
        let mend = if self.percent(50) { Mend::Host(role) } else { self.one(&mends) };
        self.steps.push(Step::Mend(mend));
    }

    fn mix(&mut self, steps: usize) {
        for _ in 0..steps {
            self.pause();
            match self.random.below(20) {
                0..5 => self.fault(),
                5..13 => self.work(),
                13..16 => self.mend(),
                16..18 => self.run(Command::FollowDoctor),
                _ => {
                    let all = [Command::Cancel, Command::Failover, Command::Unprotect];
                    let command = self.one(&all);
                    self.run(command);
                }
            }
        }
    }

    /// The operator ends the domain, and works on its image.
    fn shut_off(&mut self) {
        self.act(Act::Destroy);
        let way = self.one(&[Way::Overwrite, Way::Rename]);
        if let Some(act) =
            self.one(&[None, Some(Act::Nbd), Some(Act::Nbd), Some(Act::Restore(way))])
        {
            self.act(act);
        }
        if self.percent(70) {
            // Only then is the domain listed as shut off.
            let ms = self.one(&[200, 2000, 2000]);
            self.steps.extend([Step::SleepMs(ms), Step::Product(Command::Evacuate(Home))]);
        }
        if self.percent(80) {
            self.act(Act::Start);
        }
    }

    /// A host or a QEMU ends.
    fn crash(&mut self) {
        let role = self.role();
        let faults = [Fault::CutPower(role), Fault::Shutdown(role), Fault::KillQemu(role)];
        let fault = faults[self.one(&[0, 0, 1, 1, 2])];
        self.strike(fault);
        self.pause();
        match self.random.below(4) {
            0 | 1 => self.run(Command::Recover(role)),
            2 => self.steps.extend([Step::Mend(Mend::Host(role)), Step::Operator(Act::Start)]),
            _ => {}
        }
    }

    /// A part of Rackferry goes down, and the operator does its work by hand. The part then returns
    /// to a site that has changed, and has time to act on what it remembers.
    fn take_over(&mut self) {
        let role = self.one(&[Home, Peer, Peer]);
        let (kill, freeze) = (Fault::KillAgent(role), Fault::FreezeAgent(role));
        let agent = (self.one(&[kill, kill, kill, kill, freeze]), Mend::Host(role));
        let (fault, mend) =
            self.one(&[agent, agent, agent, (Fault::KillCoordinator, Mend::Coordinator)]);
        self.steps.extend([Step::Fault(fault), Step::Mend(Mend::Links)]);
        self.pause();
        let moves = self.percent(if fault == Fault::KillCoordinator { 30 } else { 85 });
        if moves {
            let to = self.one(&[Peer, Peer, Peer, Peer, Third]);
            self.act(Act::Migrate(to));
        } else {
            self.shut_off();
        }
        self.steps.push(Step::Confirm);
        // The host that knows of the change may be silent when the part returns.
        match self.random.below(4) {
            _ if moves => {}
            0 => self.crash(),
            1 | 2 => self.strike(Fault::Isolate(Home)),
            _ => {}
        }
        if self.percent(70) {
            self.steps.extend([Step::Mend(mend), Step::SleepMs(if moves { 2000 } else { 8000 })]);
        }
    }

    /// The operator needs a host for something else, in the middle of its work.
    fn leave(&mut self) {
        let role = self.one(&[Home, Home, Home, Peer]);
        match self.random.below(10) {
            0..5 => self.run(Command::Evacuate(role)),
            5..8 => self.strike(Fault::Shutdown(role)),
            8 => self.crash(),
            _ => self.shut_off(),
        }
    }

    /// Boots are what a soak spends most on, so many episodes have no such ending.
    fn ending(&mut self) {
        match self.random.below(20) {
            0..2 => self.crash(),
            2..4 => {
                let role = self.one(&[Home, Home, Peer]);
                self.run(Command::Evacuate(role));
            }
            4 => self.shut_off(),
            _ => {}
        }
    }
}

impl Iterator for Schedule {
    type Item = Episode;

    /// The operator acts after the first faults, because people do so when a tool is down or slow.
    fn next(&mut self) -> Option<Episode> {
        self.set_scene();
        let work = self.steps.len();
        // A local disk is at stake when it is copied, a shared one when it is protected.
        let shares = if self.layout.is_local() { [7, 4, 4, 4, 1] } else { [3, 6, 9, 1, 1] };
        let kind = self.by_share(&shares);
        match kind {
            0 => self.migrate(false),
            1 => self.migrate(true),
            2 => self.protect(),
            3 => self.shut_off(),
            _ => self.crash(),
        }
        let under_way = self.steps.len();
        // `virsh` can do little in a post-copy, whose danger is that a host leaves.
        match self.by_share(if kind == 1 { &[3, 11, 2, 4] } else { &[11, 4, 1, 4] }) {
            0 => self.take_over(),
            1 => self.leave(),
            2 => self.work(),
            _ => {
                (0..self.one(&[1, 1, 2])).for_each(|_| self.fault());
                self.work();
            }
        }
        let before = self.one(&[1, 2, 3, 5]);
        self.mix(before);
        self.ending();
        let after = self.one(&[0, 2, 3, 5]);
        self.mix(after);
        if self.percent(50) {
            self.run(Command::Cancel);
        }
        preparations::add(&mut self.for_preparations, &mut self.steps, work, under_way);
        Some(Episode { peer: self.one(&[0, 1]), steps: std::mem::take(&mut self.steps) })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_seed_repeats_its_schedule_and_has_every_kind_of_step() {
        let of = |seed| Schedule::of(seed).take(200).collect::<Vec<_>>();
        assert!(of(1) == of(1) && of(1) != of(6));
        let episodes = of(1).into_iter().chain([Schedule::of(1).upgrade()]);
        let kinds = episodes.flat_map(|episode| episode.steps).filter_map(Step::kind);
        assert_eq!(kinds.collect::<BTreeSet<_>>().len(), 15 + 15 + 11);
    }

    #[test]
    fn every_hold_point_of_a_running_domain_is_armed() {
        let episodes = (0..5).flat_map(|seed| Schedule::of(seed).take(2000));
        let steps: Vec<_> = episodes.flat_map(|episode| episode.steps).collect();
        for point in Point::ALL.iter().filter(|it| it.occasion() != Occasion::FileCopy) {
            assert!(steps.contains(&Step::Arm(*point)), "{point:?}");
        }
    }
}

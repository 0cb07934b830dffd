//! The invariants of [`super::steps`], with every pair of faults at every pair of orders.

use parking_lot::Mutex;
use rackferry_fleet::{
    Connection, DefinitionMove, DefinitionStage, DefinitionTask, DiskCopy, MigrationId, Moment,
    Reach,
};
use rackferry_proto::v1::{
    CheckReport, Definition, DefinitionOrder, DefinitionStep, DiskPlace, DiskUsage, FindingCode,
};

use super::steps::{Agents, advance};
use crate::preflight::blocker;

const SOURCE: usize = 0;
const TARGET: usize = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    OrderLost,
    AnswerLost,
    /// The next stage does not reach the log.
    LeaderLost,
    /// An operator changes the source's definition.
    Edited,
    /// An operator sees two definitions, and removes the one of this host.
    Undefined(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Defined {
    version: u32,
    autostart: bool,
    is_barred: bool,
}

#[derive(Debug, Default)]
struct World {
    hosts: [Option<Defined>; 2],
    latest: u32,
    orders: usize,
    faults: Vec<(usize, Fault)>,
    loses_stage: bool,
    has_disks: bool,
    /// Polls until the source has sent its disk.
    sending: Option<u32>,
    has_copy: bool,
    /// Somebody has run the domain on its target, whose agent sets no bar.
    is_used_on_target: bool,
    /// A step that one host refuses.
    refused: Option<(usize, DefinitionStep)>,
}

impl World {
    fn obey(&mut self, host: usize, order: &DefinitionOrder) -> CheckReport {
        let mut report = CheckReport::default();
        if host == SOURCE && order.step() == DefinitionStep::Autostart {
            self.sending = None;
        }
        if order.step() == DefinitionStep::Remove && order.with_disks {
            assert_eq!(host, TARGET);
            self.has_copy = false;
        }
        match (order.step(), &mut self.hosts[host]) {
            (step, _) if self.refused == Some((host, step)) => {
                report.findings.push(blocker(FindingCode::VmState, "libvirt refuses", ""));
            }
            (DefinitionStep::Check, _) => {}
            (DefinitionStep::Expect, _) => report.copying = !self.has_copy,
            (DefinitionStep::Define, here) => {
                let version = order.definition.as_ref().unwrap().xml_digest.parse().unwrap();
                *here = Some(Defined { version, autostart: false, is_barred: true });
            }
            (_, None) => report.no_domain = true,
            (DefinitionStep::Read, Some(Defined { version, autostart, .. })) => {
                let (xml_digest, autostart) = (version.to_string(), *autostart);
                let disk = DiskPlace { usage: DiskUsage::Copied.into(), ..Default::default() };
                let disks = Vec::from_iter(self.has_disks.then_some(disk));
                report.definition =
                    Some(Definition { xml_digest, autostart, disks, ..Default::default() });
            }
            (DefinitionStep::Find, _) => {}
            (DefinitionStep::Send, _) => self.sending = Some(1),
            (DefinitionStep::Poll, _) => {
                report.sent = (self.sending == Some(0)).then(Default::default);
                self.has_copy |= self.sending == Some(0);
                self.sending = self.sending.and_then(|polls| polls.checked_sub(1));
                report.copying = self.sending.is_some();
            }
            (DefinitionStep::Autostart, Some(here)) => {
                (here.autostart, here.is_barred) = (order.autostart, false);
            }
            (DefinitionStep::Remove, _) if host == TARGET && self.is_used_on_target => {
                report.findings.push(blocker(FindingCode::VmState, "it was used", ""));
            }
            (_, Some(here)) if !["", &here.version.to_string()].contains(&&*order.xml_digest) => {
                report.findings.push(blocker(FindingCode::VmState, "", ""));
            }
            (_, here) => *here = None,
        }
        report
    }
}

impl Agents for Mutex<World> {
    async fn order(&self, whom: Connection, order: DefinitionOrder) -> Option<CheckReport> {
        let world = &mut *self.lock();
        world.orders += 1;
        let now = world.faults.iter().filter(|(at, _)| *at == world.orders);
        let faults: Vec<_> = now.map(|(_, fault)| *fault).collect();
        for fault in &faults {
            match (*fault, &mut world.hosts) {
                (Fault::LeaderLost, _) => world.loses_stage = true,
                (Fault::Edited, [Some(source), _]) => {
                    source.version += 1;
                    world.latest = source.version;
                }
                // Not in the moment between the proof that the other host has it and the removal.
                (Fault::Undefined(host), hosts @ [Some(_), Some(_)])
                    if order.step() != DefinitionStep::Remove =>
                {
                    hosts[host] = None;
                    world.latest = hosts[1 - host].unwrap().version;
                }
                _ => {}
            }
        }
        if faults.contains(&Fault::OrderLost) {
            return None;
        }
        let report = world.obey(whom.0 as usize, &order);
        let all = || world.hosts.iter().flatten();
        assert!(all().any(|one| one.version == world.latest), "it is lost: {world:?}");
        assert!(all().filter(|one| one.autostart).count() <= 1, "it starts twice: {world:?}");
        assert!(all().filter(|one| !one.is_barred).count() <= 1, "both can start it: {world:?}");
        assert!(world.hosts[TARGET].is_none() || world.has_copy == world.has_disks, "{world:?}");
        (!faults.contains(&Fault::AnswerLost)).then_some(report)
    }
}

const AT_FIRST: Defined = Defined { version: 0, autostart: true, is_barred: false };

fn waiting() -> DefinitionTask {
    let [source, target] = [SOURCE, TARGET].map(|host| Reach::At(Connection(host as u64)));
    let of = DefinitionMove {
        vm: "web".into(),
        uuid: String::new(),
        source: "a1".into(),
        target: None,
        stage: DefinitionStage::Waiting,
        since: Moment(0),
        has_disks: false,
        sent: None,
    };
    let (targets, used_on) = (vec![("b1".into(), target)], Default::default());
    DefinitionTask { of, source, targets, used_on, is_patient: true, copy: None }
}

/// The host that has the definition in the end, and the orders until then.
async fn moved_with(has_disks: bool, faults: Vec<(usize, Fault)>) -> (usize, usize) {
    let hosts = [Some(AT_FIRST), None];
    let world = Mutex::new(World { hosts, faults, has_disks, ..World::default() });
    let mut task = waiting();
    while !task.of.is_over() {
        let next = advance(&world, &task).await;
        let mut world = world.lock();
        assert!(world.orders < 50, "it does not end: {world:?}");
        if let Some(next) = next.filter(|_| !std::mem::take(&mut world.loses_stage)) {
            let copy = DiskCopy { id: MigrationId(1), route: None, is_cancelled: false };
            task.copy = next.has_disks.then_some(copy);
            task.of = next;
        }
    }
    let world = world.into_inner();
    assert!(!world.faults.is_empty() || task.of.sent.is_some() == has_disks);
    // Its operator has removed the source's when the move was undone.
    let was_chosen = world.hosts[SOURCE].is_none() && task.of.stage != DefinitionStage::Moved;
    assert!(!was_chosen || world.faults.iter().any(|(_, it)| *it == Fault::Undefined(SOURCE)));
    let host = if task.of.stage == DefinitionStage::Moved || was_chosen { TARGET } else { SOURCE };
    let whole = Defined { version: world.latest, autostart: !was_chosen, is_barred: false };
    assert_eq!((world.hosts[host], world.hosts[1 - host]), (Some(whole), None), "{world:?}");
    assert_eq!((world.has_copy, world.sending), (has_disks && host == TARGET, None), "{world:?}");
    (host, world.orders)
}

#[test]
fn a_plan_counts_a_lacked_base_once_per_rack() {
    let disk = DiskPlace { usage: DiskUsage::Copied.into(), bytes: 1, ..Default::default() };
    let present = DiskPlace { usage: DiskUsage::BaseOfCopy.into(), takes: 10, ..disk.clone() };
    let lacked = DiskPlace { sendable: true, ..present.clone() };
    let disks = [disk, present, lacked];
    let mut brought = Default::default();
    let bytes = ["b", "b", "c"].map(|rack| super::disk_bytes(&disks, &rack.into(), &mut brought));
    assert_eq!(bytes, [11, 1, 11]);
}

#[tokio::test]
async fn a_definition_ends_whole_on_one_host_whatever_fails() {
    try_all_faults(false).await;
}

#[tokio::test]
async fn a_target_has_the_disks_of_its_definition_and_no_others() {
    try_all_faults(true).await;
}

#[tokio::test]
async fn a_source_has_no_autostart_beside_a_target_that_was_used() {
    let hosts = [Some(AT_FIRST), None];
    let world = Mutex::new(World { hosts, is_used_on_target: true, ..World::default() });
    let mut task = waiting();
    while !task.of.is_over() {
        if matches!(task.of.stage, DefinitionStage::Committed { .. }) {
            world.lock().hosts[SOURCE].as_mut().unwrap().version += 1;
        }
        task.of = advance(&world, &task).await.unwrap();
    }
    let autostarts = world.into_inner().hosts.map(|host| host.map(|it| it.autostart));
    assert_eq!(autostarts, [Some(false); 2], "{task:?}");
}

#[tokio::test]
async fn a_refused_step_at_the_end_of_an_undone_move_is_told() {
    let barred = Defined { autostart: false, is_barred: true, ..AT_FIRST };
    for (source, refused, words) in [
        (Some(AT_FIRST), (TARGET, DefinitionStep::Find), "its autostart stays off"),
        (Some(AT_FIRST), (SOURCE, DefinitionStep::Autostart), "turn its autostart off"),
        (None, (TARGET, DefinitionStep::Autostart), "may still be barred"),
    ] {
        let (hosts, refused) = ([source, Some(barred)], Some(refused));
        let world = World { hosts, refused, is_used_on_target: true, ..World::default() };
        let mut task = waiting();
        task.of.stage = DefinitionStage::Clearing { digests: Default::default(), why: "x".into() };
        let stage = advance(&Mutex::new(world), &task).await.unwrap().stage;
        assert!(
            matches!(&stage, DefinitionStage::Stays { why } if why.contains(words)),
            "{stage:?}"
        );
    }
}

async fn try_all_faults(has_disks: bool) {
    let (host, orders) = moved_with(has_disks, Vec::new()).await;
    assert_eq!(host, TARGET);
    let lost = [Fault::OrderLost, Fault::AnswerLost, Fault::LeaderLost];
    let kinds = [&lost[..], &[Fault::Edited, Fault::Undefined(SOURCE), Fault::Undefined(TARGET)]];
    let kinds = kinds.concat();
    let each = |at| kinds.iter().map(move |fault| (at, *fault));
    let faults: Vec<_> = (1..=2 * orders).flat_map(each).collect();
    let mut ends = [0, 0];
    for first in &faults {
        for second in &faults {
            ends[moved_with(has_disks, vec![*first, *second]).await.0] += 1;
        }
    }
    assert!(ends[SOURCE] > 0 && ends[TARGET] > 0, "{ends:?}");
}

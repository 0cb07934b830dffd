//! Changes of wall clocks and of leaders.

use crate::common::{Desk, SECOND, ended, moving, progress, request, vm};
use rackferry_fleet::{
    Act, Action, Caller, Change, Clocks, Connection, Disruption, Done, Event, EventOutcome, Key,
    Mark, MigrationId, Moment, Numbers, Order, Outcome, Phase, Record, RunState, Said,
};

const HOUR: u64 = 3600 * SECOND;
const DAY: u64 = 24 * HOUR;
/// When the sites of these tests begin, by a right clock.
const BEGIN: u64 = 1_800_000_000 * SECOND;

/// A fleet with the clocks of the machine that leads.
struct Leader {
    desk: Desk,
    clocks: Clocks,
    begun: Mark,
    agents: [Connection; 2],
}

impl Leader {
    fn new() -> Self {
        Self::of(Desk::new(), Clocks { boot: 1, uptime_ns: DAY, unix_ns: BEGIN }, None)
    }

    /// A leader begins with the log of a desk; the agents of a1 and b1 come to it.
    fn of(mut desk: Desk, clocks: Clocks, heard: Option<Mark>) -> Self {
        let records: Vec<Record> = desk.log.values().cloned().collect();
        let begun = Mark::take_up(heard, &records, &clocks);
        desk.now = begun.at;
        desk.restart();
        desk.fleet.see_clocks(desk.now, &clocks);
        let moves = desk.fleet.migration(MigrationId(1)).is_some_and(|one| one.record.is_ordered());
        let lists = match moves {
            true => {
                [RunState::Running, RunState::Incoming].map(|state| vec![moving("one", state, 1)])
            }
            false => [vec![vm("one", RunState::Running)], vec![]],
        };
        let [a1, b1] = lists;
        let agents = [desk.connect("a1", "a", "a1", a1), desk.connect("b1", "b", "b1", b1)];
        Self { desk, clocks, begun, agents }
    }

    /// Another machine leads, which has followed all the time; its clock shows this.
    fn lead_elsewhere(self, unix_ns: u64) -> Self {
        let clocks = Clocks { boot: self.clocks.boot + 1, uptime_ns: 90 * DAY, unix_ns };
        let heard = written(&self.desk).map(|mark| {
            let ago = self.desk.now.since(mark.at);
            Mark { at: mark.at, boot: clocks.boot, uptime_ns: clocks.uptime_ns - ago }
        });
        Self::of(self.desk, clocks, heard)
    }

    /// Time passes, and a tick comes.
    fn pass(&mut self, ns: u64) {
        self.clocks.uptime_ns += ns;
        self.clocks.unix_ns += ns;
        self.desk.now = self.begun.now(&self.clocks);
        self.desk.fleet.see_clocks(self.desk.now, &self.clocks);
        self.desk.handle(Event::Tick);
    }

    /// Someone sets the clock.
    fn set_clock(&mut self, unix_ns: u64) {
        self.clocks.unix_ns = unix_ns;
        self.pass(SECOND);
    }

    /// The first attempt fails, and another one waits for its pause.
    fn fail_once(&mut self) {
        let [a1, b1] = self.agents;
        self.desk.evacuate("a", "b");
        self.desk.say(b1, Said::TargetReady(MigrationId(1)));
        self.desk.say(a1, Said::Ended(MigrationId(1), ended(Outcome::RolledBack)));
        assert_eq!(self.desk.phase(2), Phase::Queued);
    }

    /// Seconds until the second attempt begins.
    fn waits(&mut self) -> u64 {
        let begins = |_: &u64| {
            self.pass(SECOND);
            self.desk.phase(2) != Phase::Queued
        };
        (1..10_000).find(begins).expect("it begins")
    }

    /// An evacuation that may stop its VM after eight hours, under way.
    fn with_deadline() -> Self {
        let mut leader = Self::new();
        let mut wanted = request("a", "b");
        wanted.options.disruption = Some(Disruption::Allow);
        wanted.evacuation_options.deadline_ms = 8 * HOUR / 1_000_000;
        leader.desk.try_evacuate(&wanted).unwrap();
        leader.copy();
        leader
    }

    fn copy(&mut self) {
        let [a1, b1] = self.agents;
        self.desk.say(b1, Said::TargetReady(MigrationId(1)));
        self.desk.say(a1, Said::Progress(MigrationId(1), progress(0.1)));
        self.desk.told();
    }

    /// Whether the VM was told to stop for as long as it takes.
    fn forces(&mut self) -> bool {
        let forced = |(_, order): &(_, Order)| matches!(order, Order::ForceSwitchover(_));
        self.desk.told().iter().any(forced)
    }

    fn events(&self) -> usize {
        self.desk.log.keys().filter(|key| matches!(key, Key::Event(_))).count()
    }

    /// When it shows that its first evacuation was asked for, in hours since the site began.
    fn shown_at(&mut self, moment: Moment) -> i64 {
        let shown = self.desk.fleet.published().calendar().unix_ms(moment);
        (shown as i64 - (BEGIN / 1_000_000) as i64) / 3_600_000
    }
}

fn written(desk: &Desk) -> Option<Mark> {
    match desk.log.get(&Key::Numbers) {
        Some(Record::Numbers(numbers)) => numbers.time,
        _ => None,
    }
}

#[test]
fn a_clock_that_is_set_back_prolongs_no_pause() {
    let mut leader = Leader::new();
    leader.fail_once();
    leader.set_clock(BEGIN - HOUR);
    assert!(leader.waits() <= 2);
    assert!(!leader.desk.fleet.awaits_agents(leader.desk.now, 1), "they are there");
}

#[test]
fn the_next_leader_keeps_pauses_whatever_its_clock_shows() {
    for unix_ns in [BEGIN - 2 * HOUR, BEGIN + 2 * HOUR, 0] {
        let mut leader = Leader::new();
        leader.fail_once();
        let mut leader = leader.lead_elsewhere(unix_ns);
        assert_eq!(leader.waits(), 2, "its clock shows {unix_ns}");
    }
}

#[test]
fn the_record_of_events_outlives_a_clock_that_was_ahead() {
    let mut leader = Leader::new();
    for n in 0..5 {
        let act = Act::new(Caller::new("operator", "anna"), Action::Cordon, format!("rack {n}"));
        let mut out = Vec::new();
        let done = |_: &mut _, _, _: &mut _| Ok(Done::new((), ""));
        leader.desk.fleet.act(act, leader.desk.now, &mut out, done).unwrap();
        leader.desk.take(out);
    }
    let before = leader.events();
    leader.set_clock(BEGIN + 91 * DAY);
    leader.pass(SECOND);
    leader.set_clock(BEGIN);
    // That the clock was set is an event, too.
    assert_eq!(leader.events(), before + 1);
}

#[test]
fn a_clock_that_is_ahead_stops_no_vm() {
    let mut leader = Leader::with_deadline();
    leader.pass(SECOND);
    leader.set_clock(BEGIN + 9 * HOUR);
    leader.pass(HOUR);
    assert!(!leader.forces());
    leader.pass(7 * HOUR);
    assert!(leader.forces(), "eight hours have passed");
}

#[test]
fn a_deadline_comes_when_it_should_under_the_next_leader() {
    for unix_ns in [BEGIN, BEGIN + 100 * DAY] {
        let mut leader = Leader::with_deadline();
        for _ in 0..3 {
            leader.pass(HOUR);
        }
        // Since the last mark that was written.
        leader.pass(40 * SECOND);
        let mut leader = leader.lead_elsewhere(unix_ns);
        leader.copy();
        leader.pass(5 * HOUR - 42 * SECOND);
        assert!(!leader.forces());
        leader.pass(3 * SECOND);
        assert!(leader.forces(), "its clock began at {unix_ns}");
    }
}

#[test]
fn a_leader_that_is_restarted_on_its_machine_counts_the_time_between() {
    let mut leader = Leader::new();
    leader.pass(SECOND);
    let heard = written(&leader.desk);
    let before = leader.desk.now;
    let up = leader.clocks.uptime_ns + 3 * HOUR;
    let clocks = Clocks { uptime_ns: up, unix_ns: 0, ..leader.clocks };
    let leader = Leader::of(leader.desk, clocks, heard);
    assert_eq!(leader.desk.now, Moment(before.0 + 3 * HOUR));
}

#[test]
fn time_without_any_machine_does_not_count() {
    let mut leader = Leader::new();
    leader.pass(90 * SECOND);
    leader.pass(59 * SECOND);
    let (before, heard) = (leader.desk.now, written(&leader.desk));
    let clocks = Clocks { boot: 7, uptime_ns: 5 * SECOND, unix_ns: BEGIN + 10 * HOUR };
    let mut leader = Leader::of(leader.desk, clocks, heard);
    let lost = before.since(leader.desk.now);
    assert!(leader.desk.now <= before && lost <= 60 * SECOND, "{lost}");
    let now = leader.desk.now;
    assert_eq!(leader.shown_at(now), 10, "people see what the clock shows");
}

#[test]
fn people_see_times_as_their_clock_had_them() {
    let mut leader = Leader::new();
    leader.pass(HOUR);
    let first = leader.desk.now;
    leader.set_clock(BEGIN + 5 * HOUR);
    leader.pass(HOUR);
    let second = leader.desk.now;
    leader.pass(SECOND);
    assert_eq!([first, second].map(|moment| leader.shown_at(moment)), [1, 6]);
    let mut leader = leader.lead_elsewhere(BEGIN + 2 * HOUR);
    leader.pass(60 * SECOND);
    let third = leader.desk.now;
    assert_eq!([first, second, third].map(|moment| leader.shown_at(moment)), [1, 6, 2]);
}

#[test]
fn a_clock_that_is_set_is_reported_and_does_not_fill_the_record() {
    let mut leader = Leader::new();
    for n in 0..200 {
        leader.set_clock(BEGIN + (n % 2) * HOUR + n * 61 * SECOND);
        leader.pass(60 * SECOND);
    }
    assert!(
        leader
            .desk
            .notices
            .iter()
            .any(|notice| notice.urgent && notice.text.contains(" 1 h ahead"))
    );
    let steps = leader.desk.log.values().filter(|record| match record {
        Record::Event(event) => {
            event.outcome == EventOutcome::Happened && event.act.action == "clock-step"
        }
        _ => false,
    });
    assert_eq!(steps.count(), 1);
}

/// What a coordinator of an earlier version left: no mark, and the moments are those of its wall
/// clock.
fn older(leader: Leader) -> Desk {
    let mut desk = leader.desk;
    if let Some(Record::Numbers(numbers)) = desk.log.get_mut(&Key::Numbers) {
        *numbers = Numbers { time: None, calendar: Default::default(), ..numbers.clone() };
    }
    desk
}

#[test]
fn logs_of_earlier_versions_go_on_by_the_clock_unless_it_is_behind() {
    let mut leader = Leader::with_deadline();
    leader.pass(HOUR);
    let clocks = Clocks { boot: 3, uptime_ns: SECOND, unix_ns: BEGIN + 2 * HOUR };
    let mut leader = Leader::of(older(leader), clocks, None);
    leader.copy();
    leader.pass(6 * HOUR - 2 * SECOND);
    assert!(!leader.forces());
    leader.pass(3 * SECOND);
    assert!(leader.forces(), "two of eight hours had passed");

    let mut leader = Leader::new();
    leader.fail_once();
    let clocks = Clocks { boot: 3, uptime_ns: SECOND, unix_ns: BEGIN - DAY };
    let mut leader = Leader::of(older(leader), clocks, None);
    assert_eq!(leader.waits(), 2);
}

#[test]
fn what_an_older_coordinator_wrote_reads_as_before() {
    let text = r#"{"Put":{"numbers.v1":{"host":2,"migration":5,"evacuation":1,"crossing":3,"generation":9,"epoch":4}}}"#;
    let change: Change = serde_json::from_str(text).unwrap();
    let Change::Put(Record::Numbers(numbers)) = &change else { panic!("{change:?}") };
    assert_eq!((numbers.epoch, numbers.time), (4, None));
    let written = serde_json::to_string(&change).unwrap();
    assert!(!written.contains("time") && !written.contains("calendar"), "{written}");
}

#[test]
fn events_keep_their_dates_when_the_machine_boots_again_and_again() {
    let mut leader = Leader::new();
    let mut events = Vec::new();
    for boot in 2..5 {
        leader.pass(10 * SECOND);
        let act = Act::new(Caller::new("operator", "anna"), Action::Cordon, format!("rack {boot}"));
        let (now, mut out) = (leader.desk.now, Vec::new());
        leader.desk.fleet.act(act, now, &mut out, |_, _, _| Ok(Done::new((), ""))).unwrap();
        leader.desk.take(out);
        events.push(now);
        let clocks = Clocks { boot, uptime_ns: SECOND, unix_ns: leader.clocks.unix_ns + DAY };
        let heard = written(&leader.desk);
        leader = Leader::of(leader.desk, clocks, heard);
    }
    let hours: Vec<_> = events.into_iter().map(|moment| leader.shown_at(moment)).collect();
    assert_eq!(hours, [0, 24, 48]);
}

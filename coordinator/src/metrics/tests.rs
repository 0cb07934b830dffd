#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

use rackferry_fleet::{
    Figures, HostState, LaneView, LinkFigures, LinkView, Phase, Problem, ProblemCode,
};
use rackferry_forecast::{Ending, Estimate};
use rackferry_metrics::{certificates, refused, testing};
use rackferry_tls::Admission;

use super::{sample::Shown, *};
use crate::driver::Waiting;

/// What `/metrics` shows after `act`.
fn shown(act: impl FnOnce()) -> String {
    let recorder = builder().unwrap().build_recorder();
    let handle = recorder.handle();
    ::metrics::with_local_recorder(&recorder, act);
    handle.render()
}

fn figures() -> Figures {
    let lane = LaneView { moves: 2, allotted: 900, sent: 800 };
    let view = LinkView {
        name: "core".into(),
        link: None,
        limit: None,
        lanes: [lane, LaneView::default()],
        evacuation_limits: Default::default(),
        in_force: None,
    };
    Figures {
        phases: [(Phase::Copying, 2)].into(),
        hosts: [(HostState::Connected, 3), (HostState::Away, 1)].into(),
        cordoned: 1,
        vms: 12,
        links: vec![LinkFigures { view, limit: Some(1000) }],
    }
}

fn problem() -> Problem {
    Problem {
        kind: ProblemCode::AgentAway,
        host: "a1".into(),
        vm: None,
        cause: String::new(),
        fix: String::new(),
        repairable: false,
    }
}

/// What a coordinator shows when there is something of everything.
fn all() -> String {
    shown(|| {
        describe(&METRICS, VERSION);
        turned(Duration::from_millis(3));
        committed(Duration::from_millis(2));
        migrations_ended(End::Moved, 2);
        let one = Estimate::exact(2.0);
        let (core_bytes, seconds, stop_ms) = (one, one, one);
        let forecast = Forecast { core_bytes, seconds, stop_ms, ending: Ending::Converges };
        let measured = Measured { core_bytes: 3.0, seconds: 2.0, stop_ms: 0.0 };
        forecast_error("migration", &forecast, &measured);
        let mut shown = Shown::default();
        shown.raft(true, 3, vec![(2, 7)]);
        shown.queues(Waiting { inputs: 4, reads: 5 });
        certificates(6, 7);
        prepared::Prepared::default().show();
        refused([("address", 8)]);
        shown.fleet(&figures(), &[problem()]);
    })
}

#[test]
fn every_metric_is_in_the_manual_and_no_other() {
    let manual = include_str!("../../../docs/monitor.md");
    testing::is_in_the_manual(&METRICS, manual, "Metrics of the coordinator");
}

#[test]
fn every_metric_is_shown_with_its_type() {
    testing::is_shown(&METRICS, &all());
}

#[test]
fn alerts_see_the_first_step() {
    let page = shown(|| {
        describe(&METRICS, VERSION);
        refused(Admission::default().refusals().map(|(why, count)| (why.as_str(), count)));
        Shown::default().fleet(&Figures::default(), &[]);
    });
    let rules = include_str!("../../../docs/alerts/rackferry.rules.yaml");
    testing::counts_from_the_start(&METRICS, &page, rules);
}

#[test]
fn promtool_has_no_objections() {
    testing::promtool_accepts(&all());
}

#[test]
fn a_coordinator_that_leads_no_more_shows_nothing_of_the_fleet() {
    let text = shown(|| {
        let mut shown = Shown::default();
        shown.raft(true, 3, vec![(2, 7)]);
        shown.fleet(&figures(), &[problem()]);
        shown.raft(false, 4, vec![]);
        shown.fleet(&Figures::default(), &[]);
        migrations_ended(End::Moved, 2);
    });
    for line in text.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
        let (what, value) = line.rsplit_once(' ').unwrap();
        let expected = match what.split('{').next().unwrap() {
            "rackferry_coordinator_term" => "4",
            // Ends are not taken back.
            "rackferry_coordinator_migrations_ended_total" if what.contains("\"moved\"") => "2",
            _ => "0",
        };
        assert_eq!(value, expected, "{line}");
    }
    assert!(text.contains("link_sent_bytes_per_second{link=\"core\",direction=\"forth\"} 0"));
}

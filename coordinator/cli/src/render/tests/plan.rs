//! Plans.

use insta::assert_snapshot;
use rackferry_proto::v1;

use super::{check::checks, one, running, view, views};
use crate::{
    exit::Code,
    render::{
        json, plan,
        trace::{self, Simulated},
    },
};

pub(super) fn way_back() -> (v1::Evacuation, Vec<v1::StayingVm>) {
    let plan = v1::Evacuation {
        restores: "evac-1".to_owned(),
        sources: vec!["r2-h1".to_owned()],
        targets: vec!["r1-h1".to_owned()],
        migrations: vec![one("web-1", v1::Phase::Queued)],
        ..v1::Evacuation::default()
    };
    let stays = |vm: &str, host: &str, reason: &str| v1::StayingVm {
        vm: vm.to_owned(),
        host: host.to_owned(),
        reason: reason.to_owned(),
    };
    let staying = vec![
        stays("db-3", "r2-h1", "the agent of r1-h2 is not connected"),
        stays("ci-88", "", "it is gone"),
    ];
    (plan, staying)
}

#[test]
fn plans() {
    assert_snapshot!("plan", plan::screen(&view(&running()), &[], &[]));
    let gpu = one("gpu-1", v1::Phase::Queued);
    let with_gpu =
        v1::Evacuation { migrations: vec![gpu, one("web-1", v1::Phase::Queued)], ..running() };
    let checks = checks();
    let blocked = &checks[1..];
    assert_snapshot!("plan_blocked", plan::screen(&view(&with_gpu), &views(blocked), &[]));
    let nothing = v1::Evacuation { migrations: vec![], ..running() };
    assert!(
        plan::screen(&view(&nothing), &views(blocked), &[])
            .starts_with("Plan: evacuate r1 -> r2, r3  NOT")
    );
    let (way, staying) = way_back();
    let left_out = v1::Evacuation { left_out: staying.clone(), ..running() };
    assert_snapshot!("plan_left_out", plan::screen(&view(&left_out), &[], &[]));
    assert_snapshot!("plan_restore", plan::screen(&view(&way), &[], &views(&staying)));
    assert_snapshot!("staying", plan::staying(&views(&staying)));
    let file = Some("plan-7f3a.json");
    assert_snapshot!(
        "json_plan",
        json::plan(&view(&running()), [&[], &[]], None, file, Code::Done)
    );
    assert_snapshot!(
        "json_plan_blocked",
        json::plan(&view(&with_gpu), [&views(blocked), &[]], None, None, Code::NotFeasible)
    );
    assert_snapshot!("json_restore", json::evacuation(&view(&way), &views(&staying), Code::Done));
}

#[test]
fn a_warning_is_told_once_for_all_vms_that_it_is_about() {
    let warning = v1::Finding {
        severity: v1::Severity::Warns.into(),
        cause: "its QEMU loses writes".to_owned(),
        fix: "move it with --verify".to_owned(),
        ..v1::Finding::default()
    };
    let warned = (1..=7).map(|number| v1::VmCheck {
        vm: format!("web-{number}"),
        findings: vec![warning.clone()],
        ..v1::VmCheck::default()
    });
    assert_eq!(
        plan::warnings(&views(&warned.collect::<Vec<_>>())),
        "\n  warning: its QEMU loses writes\n    for web-1, web-2, web-3, web-4, web-5 and 2 more; fix: move it with --verify"
    );
    assert_eq!(plan::warnings(&[]), "");
}

/// What is forecast for a plan of three VMs.
fn forecast() -> v1::Evacuation {
    let estimate =
        |expected: f64| Some(v1::Estimate { expected, low: expected * 0.8, high: expected * 1.3 });
    let of = |new_bytes, shared_bytes, served_bytes, next: &str, extra| v1::MigrationForecast {
        core_bytes: estimate(2e8),
        seconds: estimate(4.0),
        stop_ms: estimate(90.0),
        known: true,
        new_bytes,
        shared_bytes,
        served_bytes,
        next_best_rack: next.to_owned(),
        next_best_extra_bytes: extra,
        ..v1::MigrationForecast::default()
    };
    let with = |vm: &str, forecast| v1::Migration { forecast, ..one(vm, v1::Phase::Queued) };
    v1::Evacuation {
        migrations: vec![
            with("web-1", Some(of(200_000_000, 0, 900_000_000, "r3", 800_000_000))),
            with("web-2", Some(of(10_000_000, 1_090_000_000, 0, "", 0))),
            v1::Migration {
                policies: Some(v1::AppliedPolicies {
                    names: vec!["databases".to_owned(), "careful".to_owned()],
                    priority: 10,
                    max_downtime_ms: 100,
                    disruption: v1::Disruption::None.into(),
                    post_copy: Some(true),
                }),
                ..with("db-1", Some(v1::MigrationForecast::default()))
            },
        ],
        forecast: Some(v1::EvacuationForecast {
            core_bytes: estimate(1.2e9),
            seconds: estimate(90.0),
            longest_stop_ms: estimate(120.0),
            bound_bytes: 1_100_000_000,
            saved_bytes: Some(700_000_000),
            busiest_link: Some(v1::LinkForecast {
                link: "core0".to_owned(),
                bytes: 1_200_000_000,
                seconds: 80.0,
            }),
            busy_jobs: 0,
            vms_waiting: 0,
            stock_bytes: Some(3_000_000_000),
            disk_bytes: 100_000_000,
            vms_unknown: 1,
            vms_diverging: 1,
            fewer_bytes: Some(v1::FewerBytes { saved_bytes: 300_000_000, more_seconds: 40.0 }),
            prepared: None,
        }),
        ..running()
    }
}

#[test]
fn forecasts() {
    let plan = forecast();
    let text = plan::screen(&view(&plan), &[], &[])
        + &crate::render::forecast::explain(&view(&plan), None);
    assert_snapshot!("plan_forecast", text);
    assert_snapshot!(
        "json_plan_forecast",
        json::plan(&view(&plan), [&[], &[]], None, None, Code::Done)
    );
    let with = |deadline_ms| {
        plan::screen(&view(&v1::Evacuation { deadline_ms, ..plan.clone() }), &[], &[])
    };
    assert!(with(60_000).contains("it takes longer than") && !with(100_000).contains("DEADLINE"));
    assert!(
        crate::render::evacuation::summary(&view(&plan))
            .contains("left    about 1:30 (1:12 to 1:57)")
    );
    let forecast = v1::EvacuationForecast { seconds: None, ..plan.forecast.clone().unwrap() };
    let late = v1::Evacuation { forecast: Some(forecast), ..plan };
    let late = crate::render::evacuation::summary(&view(&late));
    assert!(late.contains("left    unknown: migrations are blocked"), "{late}");
}

#[test]
fn prepared_disks_are_no_measure_of_what_stock_qemu_sends() {
    let mut plan = forecast();
    plan.forecast.as_mut().unwrap().prepared = Some(Default::default());
    let text = plan::screen(&view(&plan), &[], &[]);
    assert!(text.contains(" for the memory, without compression"), "{text}");
}

#[test]
fn a_plan_in_which_no_vm_converges_promises_no_downtime() {
    let mut plan = forecast();
    plan.forecast.as_mut().unwrap().longest_stop_ms = Some(v1::Estimate::default());
    let text = plan::screen(&view(&plan), &[], &[]);
    assert!(text.contains("downtime       unknown: no VM is expected"), "{text}");
}

#[test]
fn plans_and_reports_name_post_copy() {
    let mut plan = forecast();
    let one = &mut plan.migrations[0];
    one.forecast.as_mut().unwrap().diverges = true;
    (one.post_copy_pages, one.post_copy_wait_ms) = (900, 12);
    for (asked, words) in [(Some(true), "post-copy is its last step"), (None, "post-copy is off")] {
        assert_eq!(crate::render::forecast::explain(&view(&plan), asked).matches(words).count(), 1);
    }
    let report = crate::render::report::html(&view(&plan), 0);
    assert!(report.contains("post-copy of 900 pages"), "{report}");
}

#[test]
fn the_wait_for_jobs_is_not_hidden_in_a_time() {
    let mut plan = forecast();
    plan.forecast.as_mut().unwrap().busy_jobs = 4;
    assert!(plan::screen(&view(&plan), &[], &[]).contains("1:57), plus the wait for 4 jobs"));
    assert!(
        crate::render::evacuation::summary(&view(&plan))
            .contains("unknown: waiting for 4 jobs; then about")
    );
    let left = plan.forecast.as_mut().unwrap();
    (left.busy_jobs, left.vms_waiting) = (0, 1);
    assert!(crate::render::evacuation::summary(&view(&plan)).contains("unknown: migrations are"));
}

#[test]
fn simulations() {
    let answer = serde_json::json!({"verdict": "yes", "seconds": 41.5});
    let simulated = Simulated {
        text: "Yes. r1 is empty after 42 s, within the 1 min allowed.\n".to_owned(),
        assumed: vec!["Links have no other traffic.".to_owned()],
        answer: answer.as_object().unwrap().clone(),
    };
    assert_eq!(
        trace::simulated(&simulated),
        "\n\nSimulation: Yes. r1 is empty after 42 s, within the 1 min allowed.\nAssumed:\n  Links have no other traffic."
    );
    let json = json::plan(&view(&running()), [&[], &[]], Some(&simulated), None, Code::Done);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let simulation = &json["simulation"];
    assert_eq!((&simulation["verdict"], &simulation["seconds"]), (&"yes".into(), &41.5.into()));
    assert_eq!(simulation["assumed"][0], "Links have no other traffic.");
}

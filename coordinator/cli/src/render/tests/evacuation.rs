//! Evacuations, running and ended.

use insta::assert_snapshot;
use rackferry_proto::v1;

use super::{
    NOW, copying, host::hosts, incomplete, moved, one, plan::way_back, running, view, views,
};
use crate::{
    exit::Code,
    render::{evacuation, follow, json, left, site},
};

#[test]
fn evacuations() {
    assert_snapshot!("detail", evacuation::detail(&view(&running()), NOW));
    assert_snapshot!("outcome", evacuation::outcome(&view(&incomplete())));
    let left_out = v1::Evacuation { left_out: way_back().1, ..incomplete() };
    assert_snapshot!("outcome_left_out", evacuation::outcome(&view(&left_out)));
    let text = evacuation::detail(&view(&left_out), NOW);
    let line =
        "Left out, 2 VMs:\n    db-3 on r2-h1: the agent of r1-h2 is not connected\n    ci-88:";
    assert!(text.contains(line), "{text}");
    let mut remaining = v1::Evacuation { remaining: way_back().1[..1].into(), ..left_out };
    remaining.silent_hosts = vec!["r1-h2".to_owned()];
    assert_snapshot!("outcome_remaining", evacuation::outcome(&view(&remaining)));
    assert_snapshot!("list", evacuation::list(&views(&[incomplete(), running()])));
    assert_snapshot!("cancelled", evacuation::cancelled(&view(&running())));
    assert_snapshot!("detached", follow::goes_on("evac-1"));
    let late = v1::Evacuation { overdue: true, ..running() };
    assert_snapshot!("overdue", evacuation::overdue(&view(&late)));
    assert_snapshot!("late", evacuation::list(&views(&[late])));
    assert_eq!(evacuation::list(&[]), "No evacuations.");
}

#[test]
fn a_result_says_whether_the_sources_are_empty_and_cordoned_now() {
    let told = |are_empty, cordoned: [bool; 2]| {
        let host = |(name, cordoned): (&str, bool)| v1::Host {
            name: name.into(),
            rack: name[..2].into(),
            cordoned,
            ..Default::default()
        };
        let all = [("r1-h1", cordoned[0]), ("r1-h2", cordoned[1]), ("r2-h1", false)].map(host);
        left::sources(&view(&incomplete()), are_empty, &views(&all))
    };
    assert!(told(true, [true, true]).starts_with("\n\nThe sources are empty.\nThey stay cordoned"));
    assert_eq!(
        told(false, [true, false]),
        "\n\nThe sources are not known to be empty: do not switch them off.\n\
         No cordon keeps VMs from r1-h2."
    );
}

#[test]
fn a_headline_says_what_has_not_moved() {
    let ended =
        |vm, phase, end: v1::MigrationEnd| v1::Migration { end: end.into(), ..one(vm, phase) };
    let stays = |vm: &str| v1::StayingVm { vm: vm.into(), ..v1::StayingVm::default() };
    let evacuation = v1::Evacuation {
        migrations: vec![
            ended("off", v1::Phase::Done, v1::MigrationEnd::Ended),
            ended("deleted", v1::Phase::Done, v1::MigrationEnd::Ended),
            ended("broken", v1::Phase::Failed, v1::MigrationEnd::Lost),
        ],
        remaining: ["off", "p", "q", "r", "s"].map(stays).into(),
        silent_hosts: vec!["h".into()],
        ..incomplete()
    };
    let result = evacuation::result(&view(&evacuation));
    assert_eq!(
        result.lines().next().unwrap().split_once("; ").unwrap().1,
        "operator needed: broken; left on the sources: off, p, q and 2 more; \
         ended, or moved by others: deleted; hosts with unknown VMs: h"
    );
}

#[test]
fn what_goes_on_has_a_result_code_too() {
    let value = |text: String| serde_json::from_str::<serde_json::Value>(&text).unwrap();
    let of_it = value(json::evacuation(&view(&running()), &[], Code::StillRunning));
    assert!(of_it["id"] == "evac-1" && of_it["result_code"] == 6, "{of_it}");
    let of_it = value(json::migration(&view(&copying()), Code::StillRunning));
    assert!(of_it["id"] == "mig-db-3" && of_it["result_code"] == 6, "{of_it}");
    let listed = value(json::status(&views(&[incomplete(), running()]), &[]));
    assert_eq!(listed["evacuations"][0]["result_code"], 4);
    assert_eq!(listed["evacuations"][1]["result_code"], 6);
}

#[test]
fn an_operator_is_called() {
    let stuck = v1::Migration {
        wait_reason: Some(v1::WaitReason {
            code: v1::WaitCode::SourceDisconnected.into(),
            detail: "r1-h1".to_owned(),
            ..v1::WaitReason::default()
        }),
        ..one("db-3", v1::Phase::OwnerUnknown)
    };
    let left = v1::Evacuation { migrations: vec![moved(), stuck], ..running() };
    assert_snapshot!("stuck", evacuation::stuck(&view(&left)));
    let mut evacuation = running();
    evacuation.totals.as_mut().unwrap().uncertain = 1;
    assert!(evacuation::summary(&view(&evacuation)).contains("OPERATOR NEEDED 1"));
}

#[test]
fn held_back() {
    let paused = v1::Evacuation { state: v1::EvacuationState::Paused.into(), ..running() };
    assert_snapshot!("paused", evacuation::held(&view(&paused)));
    assert_snapshot!("resumed", evacuation::held(&view(&running())));
    assert_eq!(site::cordoned(&views(&hosts()[..2]), true), "cordoned: r1-h1, r1-h2");
    assert_eq!(site::cordoned(&views(&hosts()[..1]), false), "open: r1-h1");
}

#[test]
fn one_whose_migrations_all_fail_says_when_it_tries_again() {
    let waits = v1::Migration {
        wait_reason: Some(v1::WaitReason {
            code: v1::WaitCode::EvacuationOnHold.into(),
            detail: "evac-1 is on hold: the link broke".to_owned(),
            ..v1::WaitReason::default()
        }),
        ..one("db-3", v1::Phase::Queued)
    };
    let held = v1::Evacuation { migrations: vec![waits], ..running() };
    assert_snapshot!("on_hold", evacuation::detail(&view(&held), NOW));
}

#[test]
fn every_reason_to_wait_has_words() {
    for number in 1..=22 {
        let code = v1::WaitCode::try_from(number).expect("these are all");
        let reason =
            v1::WaitReason { code: code.into(), detail: "host h1".to_owned(), limit: 4, used: 4 };
        let words = evacuation::wait(&view(&reason));
        // These waits are about no single host.
        let everywhere = matches!(code, v1::WaitCode::FleetBusy | v1::WaitCode::EvacuationOnHold);
        assert!(everywhere || words.contains("h1"), "{code:?}");
        assert!(words.len() > 6, "{code:?}: {words}");
    }
    assert!(v1::WaitCode::try_from(23).is_err(), "a new one needs words");
}

#[test]
fn shut_off_domains_count_until_they_have_moved() {
    let off = |vm: &str, target: &str| v1::MovedDefinition {
        vm: vm.into(),
        source_host: "r1-h1".into(),
        target_host: target.into(),
        disk_bytes: 0,
    };
    let definitions = vec![off("old", "r2-h1"), off("older", "")];
    let seconds = Some(v1::Estimate::default());
    let copying = v1::Evacuation {
        state: v1::EvacuationState::Running.into(),
        pending_definitions: definitions.clone(),
        forecast: Some(v1::EvacuationForecast { seconds, ..Default::default() }),
        ..Default::default()
    };
    let text = evacuation::detail(&view(&copying), NOW);
    assert!(text.contains("left    unknown: 2 shut-off domains have yet to move"), "{text}");
    assert!(text.ends_with("old: r1-h1 -> r2-h1\n    older: waits on r1-h1"), "{text}");
    assert!(evacuation::cancelled(&view(&copying)).contains("2 stay on their hosts"));
    let done = v1::Evacuation {
        id: "evac-1".into(),
        state: v1::EvacuationState::Done.into(),
        ended_unix_ms: 2500,
        definitions,
        ..Default::default()
    };
    assert!(evacuation::outcome(&view(&done)).ends_with("evac-1 done in 2.5 s"));
}

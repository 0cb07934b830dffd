//! Orders and reports survive the conversion to messages and back; what agents say is bounded.

use rackferry_model::{
    Counters, Crossing, Generation, HostId, MigrationId, MoveOptions, Outcome, RunState,
    control::{
        Activity, Devices, Hello, Member, Order, PrepareTarget, Progress, Said, SessionEnd,
        SessionFigures, StartSource, Strangers, VmReport,
    },
    name::RECEIVED_NAME_LIMIT,
};
use rackferry_proto::{
    convert::{Invalid, devices, host_report, message},
    v1::{self, connect_request as up, connect_response as down},
};

const ID: MigrationId = MigrationId(7);
const GENERATION: Generation = Generation(3);

fn member() -> Member {
    Member { id: HostId(2), host: "b".into(), page_addr: "b:7401".to_owned(), receives: true }
}

fn prepare() -> PrepareTarget {
    PrepareTarget {
        migration: ID,
        vm: "web".into(),
        generation: GENERATION,
        source: Some("a".into()),
        spec_toml: "name = 'web'".to_owned(),
        cpu_properties: vec!["sse2".to_owned()],
        memory_bytes: 1 << 30,
        options: MoveOptions { verify: true, ..MoveOptions::default() },
    }
}

fn start() -> StartSource {
    StartSource {
        hold: Some(rackferry_model::control::Hold { seed: true }),
        migration: ID,
        vm: "web".into(),
        generation: GENERATION,
        crossing: Crossing(9),
        target: member(),
        options: MoveOptions::default(),
        rate: Some(5),
    }
}

fn vm() -> VmReport {
    VmReport {
        name: "web".into(),
        memory_bytes: 1 << 30,
        run_state: RunState::Loaded,
        migration: Some(ID),
        qemu_version: "10.0.2".to_owned(),
        machine_type: "pc-q35-10.0".to_owned(),
        spec_toml: "name = 'web'".into(),
        copied_disk_bytes: 7,
        migrating_devices: 1,
        moves_paused: true,
        post_copy: Some(rackferry_model::PostCopyPart::Waits),
        may_have_run: true,
        destroyed: true,
        powered_off: true,
        cpu_properties: ["sse2".to_owned()].into(),
        devices: gpus(),
        uuid: Some(UUID.to_owned()),
    }
}

const UUID: &str = "0f1e2d3c-4b5a-4978-8695-a4b3c2d1e0ff";

/// Different texts would make two domains of one.
#[test]
fn a_uuid_has_one_spelling() {
    let read = |uuid: &str| {
        let state = v1::VmState { uuid: uuid.to_owned(), ..vm().into() };
        VmReport::try_from(state).unwrap().uuid
    };
    assert_eq!(read(&UUID.replace('-', "").to_uppercase()).as_deref(), Some(UUID));
    for none in ["", "web", &"\u{e4}".repeat(16)] {
        assert_eq!(read(none), None);
    }
}

fn gpus() -> Devices {
    Devices::from([("gpu".to_owned(), 2)])
}

#[test]
fn orders_come_back() {
    let why = || "why".to_owned();
    let decision =
        |refusal| Order::CommitDecision { migration: ID, generation: GENERATION, refusal };
    let orders = [
        Order::Welcome(HostId(4)),
        Order::KeepDead(ID, GENERATION),
        Order::EndLoan(ID),
        Order::AbandonTarget(ID, GENERATION),
        Order::ForgetVm("web".into()),
        Order::RackView {
            epoch: 8,
            members: [member()].into(),
            open: [Crossing(9)].into(),
            storage: ["/mnt/vms".to_owned()].into(),
        },
        Order::PrepareTarget(prepare()),
        Order::PrepareTarget(PrepareTarget { source: None, ..prepare() }),
        Order::StartSource(start()),
        Order::SetRate(ID, Some(5)),
        Order::SetRate(ID, None),
        Order::ForceSwitchover(ID),
        decision(None),
        decision(Some(why())),
        Order::Cancel(ID, why()),
        Order::ResumeTarget(ID, GENERATION),
        Order::DiscardTarget(ID, why()),
        Order::SwitchoverGrant(ID),
        Order::ReleaseSource { migration: ID, generation: GENERATION, resume: true },
    ];
    for order in orders {
        assert_eq!(down::Message::from(order.clone()).try_into(), Ok(order));
    }
}

#[test]
fn reports_come_back() {
    let progress = Progress {
        activity: Activity::Verifying,
        pass1_ratio: 0.5,
        round: 2,
        remaining_bytes: 3,
        dirty_bytes_per_second: 4,
        send_bytes_per_second: 5,
        counters: Counters { raw: 6, ..Counters::default() },
        predicted_stop_ms: 7,
        stop_limit_ms: 8,
    };
    let end = SessionEnd {
        counters: Counters { wire: 6, ..Counters::default() },
        figures: SessionFigures {
            qemu_downtime_ms: 20,
            blackout_ms: 30,
            post_copy_pages: 40,
            post_copy_wait_ms: 50,
        },
        memory_digest: "ff".to_owned(),
        not_converged: true,
        powered_off: true,
        ..SessionEnd::new(Outcome::Stopped, "why")
    };
    let words = [
        Said::TargetReady(ID),
        Said::Progress(ID, progress),
        Said::CommitRequest(ID, GENERATION),
        Said::SourceStopped(ID),
        Said::TargetRunning(ID),
        Said::Ended(ID, end),
        Said::TargetDiscarded(ID),
        Said::SwitchoverRequest(ID),
    ];
    for said in words {
        assert_eq!(message(said.clone()).unwrap().try_into(), Ok(said));
    }
    let strangers = Strangers {
        count: 3,
        names: vec!["win10".to_owned()],
        managers: [("win10".to_owned(), "Proxmox VE".to_owned())].into(),
        off: vec!["db".to_owned()],
        uuids: [("win10".to_owned(), UUID.to_owned())].into(),
        off_uuids: [("db".to_owned(), UUID.to_owned())].into(),
        contained: ["win10".to_owned()].into(),
        moves_definitions: true,
        domains_unknown: true,
        left_images: rackferry_model::control::LeftImages {
            bytes: 9,
            problems: vec!["why".to_owned()],
            continued: [7].into(),
        },
        problems: vec![rackferry_model::control::HostProblem {
            code: rackferry_model::ProblemCode::Disk,
            vm: Some("db".into()),
            cause: "what is so".to_owned(),
            fix: "what to do".to_owned(),
        }],
    };
    let report = host_report(5, vec![vm()], strangers.clone(), gpus(), Vec::new());
    assert_eq!((Strangers::from(&report), devices(&report.free_devices)), (strangers, gpus()));
    let said = Said::Report { memory_free_bytes: 5, vms: vec![vm()] };
    assert_eq!(up::Message::HostReport(report).try_into(), Ok(said));
}

#[test]
fn introductions_come_back() {
    let hello = Hello {
        host: "a".into(),
        rack: "r1".into(),
        page_addr: "a:7401".to_owned(),
        memory_bytes: 1 << 40,
        agent_version: "0.1.0".to_owned(),
        dedup_domains: true,
        boot: "boot".into(),
        installation: Some("disk".into()),
        vms: vec![vm()],
    };
    assert_eq!(v1::Hello::from(hello.clone()).try_into(), Ok(hello.clone()));
    let earlier = Hello { installation: None, ..hello };
    assert_eq!(v1::Hello::from(earlier.clone()).try_into(), Ok(earlier));
}

#[test]
fn a_member_that_nothing_is_said_of_may_fetch() {
    let receives =
        |receives| Member::from(v1::RackMember { receives, ..Default::default() }).receives;
    assert_eq!([None, Some(false), Some(true)].map(receives), [true, false, true]);
}

/// The source refuses to move the VM; its target need not know how it moves.
#[test]
fn options_of_a_later_version_are_the_sources_to_refuse() {
    let options = Some(v1::MigrationOptions { dedup: 9, verify: true, ..Default::default() });
    let message = v1::StartSource { options, ..start().into() };
    assert_eq!(StartSource::try_from(message), Err(Invalid("options.dedup")));
    let message = v1::PrepareTarget { options, ..prepare().into() };
    assert_eq!(PrepareTarget::try_from(message), Ok(prepare()));
}

#[test]
fn a_target_learns_that_bytes_are_preferred() {
    let mut order = prepare();
    order.options.compress = rackferry_model::Compress::Always;
    assert_eq!(PrepareTarget::try_from(v1::PrepareTarget::from(order.clone())), Ok(order));
}

#[test]
fn a_session_has_the_number_of_its_migration() {
    let message = v1::PrepareTarget { session: 8, ..prepare().into() };
    assert_eq!(PrepareTarget::try_from(message), Err(Invalid("session")));
}

fn heard(message: up::Message) -> Result<Said, Invalid> {
    message.try_into()
}

#[test]
fn what_an_agent_says_is_bounded_and_moves_no_cursor() {
    let ended = v1::MigrationEnded {
        migration_id: "mig-1".to_owned(),
        outcome: v1::Outcome::RolledBack.into(),
        reason: format!("QEMU ended:\n\u{1b}[2J{}", "x".repeat(3 << 20)),
        memory_digest: "f".repeat(1 << 20),
        ..v1::MigrationEnded::default()
    };
    let Ok(Said::Ended(_, end)) = heard(up::Message::Ended(ended)) else { panic!("not an end") };
    assert!(end.reason.starts_with("QEMU ended:\n[2Jxx"), "{}", &end.reason[..20]);
    assert_eq!((end.reason.len(), end.memory_digest.len()), (4000, 128));
}

#[test]
fn an_unknown_outcome_is_refused() {
    let migration_id = "mig-1".to_owned();
    let ended = v1::MigrationEnded { migration_id, outcome: 99, ..Default::default() };
    assert_eq!(heard(up::Message::Ended(ended)), Err(Invalid("outcome")));
}

#[test]
fn a_ratio_is_a_ratio() {
    for (said, taken) in [(f64::NAN, 0.0), (-1.0, 0.0), (0.5, 0.5), (f64::INFINITY, 1.0)] {
        let message = v1::MigrationProgress { pass1_ratio: said, ..Default::default() };
        assert_eq!(Progress::from(message).pass1_ratio, taken);
    }
}

#[test]
fn a_second_hello_is_refused() {
    assert!(heard(up::Message::Hello(v1::Hello::default())).is_err());
}

#[test]
fn names_and_words_of_vms_are_checked() {
    let state = |name: &str| v1::VmState { name: name.to_owned(), ..Default::default() };
    for bad in ["", "a\nb", &"x".repeat(RECEIVED_NAME_LIMIT + 1)] {
        assert_eq!(VmReport::try_from(state(bad)), Err(Invalid("vm name")), "{bad:?}");
    }
    let told = v1::VmState { machine_type: "q".repeat(1 << 20), ..state("web") };
    assert_eq!(VmReport::try_from(told).unwrap().machine_type.len(), 128);
    let later = v1::VmState { run_state: 99, ..state("web") };
    assert_eq!(VmReport::try_from(later).unwrap().run_state, RunState::Unknown);
}

#[test]
fn older_agents_get_a_compression_mode_that_they_know() {
    let mut order = start();
    order.options.compress = rackferry_model::Compress::Always;
    let message = v1::StartSource::from(order.clone());
    assert_eq!(message.options.unwrap().compress(), v1::CompressMode::Zstd);
    assert_eq!(StartSource::try_from(message).unwrap(), order);
}

//! Values survive the conversion to messages and back.

use proptest::{prelude::*, sample::select};
use rackferry_model::{
    AskedOptions, BatchAdmission, BatchPriority, BatchState, Compress, Condition, CopyRole,
    Counters, DEFAULT_MAX_DOWNTIME_MS, Dedup, Disruption, End, EvacuationOptions, EvacuationState,
    FindingCode, Listed, MoveOptions, MoveOutcome, MoveVerdict, NodeRole, OnFailure, Outcome,
    Ownership, Phase, ProblemCode, RejectionReason, RunState, Severity, VmName, WaitCode, Word,
};
use rackferry_proto::{
    convert::{FromNumber, Invalid, word},
    v1,
};

/// Every word has a number of its own, and is called in messages as everywhere else.
fn crosses<W: Word + FromNumber, M: From<W> + Into<i32>>(name: impl Fn(&M) -> &'static str) {
    for &value in W::ALL {
        let message = M::from(value);
        let called = name(&message).to_lowercase();
        assert!(called.ends_with(value.as_str()), "{called} is {value:?}");
        assert_eq!(word::<W>(message.into()), Some(value));
    }
    assert_eq!(word::<W>(0), None);
    assert_eq!(word::<W>(-1), None);
    assert_eq!(word::<W>(1000), None);
}

#[test]
fn words_cross_both_ways() {
    crosses::<Dedup, _>(v1::DedupMode::as_str_name);
    crosses::<Compress, _>(v1::CompressMode::as_str_name);
    crosses::<Disruption, _>(v1::Disruption::as_str_name);
    crosses::<Outcome, _>(v1::Outcome::as_str_name);
    crosses::<End, _>(v1::MigrationEnd::as_str_name);
    crosses::<RunState, _>(v1::RunState::as_str_name);
    crosses::<Phase, _>(v1::Phase::as_str_name);
    crosses::<EvacuationState, _>(v1::EvacuationState::as_str_name);
    crosses::<WaitCode, _>(v1::WaitCode::as_str_name);
    crosses::<MoveVerdict, _>(v1::MoveVerdict::as_str_name);
    crosses::<RejectionReason, _>(v1::RejectionReason::as_str_name);
    crosses::<MoveOutcome, _>(v1::MoveOutcome::as_str_name);
    crosses::<BatchState, _>(v1::BatchState::as_str_name);
    crosses::<BatchAdmission, _>(v1::BatchAdmission::as_str_name);
    crosses::<OnFailure, _>(v1::OnFailure::as_str_name);
    crosses::<BatchPriority, _>(v1::BatchPriority::as_str_name);
    crosses::<Ownership, _>(v1::Ownership::as_str_name);
    crosses::<Condition, _>(v1::VmCondition::as_str_name);
    crosses::<Listed, _>(v1::Listed::as_str_name);
    crosses::<CopyRole, _>(v1::CopyRole::as_str_name);
    crosses::<NodeRole, _>(v1::NodeRole::as_str_name);
    crosses::<Severity, _>(v1::Severity::as_str_name);
    crosses::<FindingCode, _>(v1::FindingCode::as_str_name);
    crosses::<ProblemCode, _>(v1::ProblemCode::as_str_name);
}

fn options() -> impl Strategy<Value = MoveOptions> {
    let words = (select(Dedup::ALL), select(Compress::ALL), select(Disruption::ALL));
    (words, 1..=u32::MAX, any::<[bool; 2]>()).prop_map(
        |(words, max_downtime_ms, [verify, post_copy])| {
            let (dedup, compress, disruption) = words;
            MoveOptions {
                dedup,
                compress,
                max_downtime_ms,
                verify,
                disruption,
                post_copy: post_copy && !verify,
            }
        },
    )
}

fn asked_options() -> impl Strategy<Value = AskedOptions> {
    (options(), any::<[bool; 2]>()).prop_map(|(options, [downtime, disruption])| AskedOptions {
        max_downtime_ms: downtime.then_some(options.max_downtime_ms),
        disruption: disruption.then_some(options.disruption),
        ..options.into()
    })
}

fn evacuation_options() -> impl Strategy<Value = EvacuationOptions<Vec<v1::LinkLimit>>> {
    let links = proptest::collection::vec("[a-z]{1,8}", 0..3);
    let exclude = proptest::collection::btree_set("[a-z]{1,8}", 0..3);
    (links, any::<(u64, bool, bool, bool, u64)>(), exclude).prop_map(|(links, numbers, exclude)| {
        let (deadline_ms, skip_blocked, no_cordon, prefer_bytes, job_window_ms) = numbers;
        let limit = Some(v1::link_limit::Limit::Percent(40));
        EvacuationOptions {
            link_limits: links.into_iter().map(|link| v1::LinkLimit { link, limit }).collect(),
            deadline_ms,
            exclude: exclude.into_iter().map(VmName::new).collect(),
            skip_blocked,
            no_cordon,
            prefer_bytes,
            job_window_ms,
            selector: format!("tier={deadline_ms}"),
            max_failures: job_window_ms as u32,
        }
    })
}

fn counters() -> impl Strategy<Value = Counters> {
    any::<([u64; 8], [u64; 7])>().prop_map(
        |([logical, zero, duplicate, raw, wire, supplied, repeated, forgone], saving)| Counters {
            saving: rackferry_model::Saving {
                stock_bytes: saving[0],
                memory_wire_bytes: saving[1],
                disk_wire_bytes: saving[2],
                deduplication_bytes: saving[3],
                compression_bytes: saving[4],
                disk_stock_bytes: saving[5],
                storage_bytes: saving[6],
            },
            logical,
            zero,
            duplicate,
            raw,
            wire,
            supplied,
            repeated,
            forgone,
        },
    )
}

proptest! {
    #[test]
    fn options_come_back(options in options()) {
        prop_assert_eq!(v1::MigrationOptions::from(options).try_into(), Ok(options));
    }

    #[test]
    fn what_is_left_open_stays_open(options in asked_options()) {
        prop_assert_eq!(v1::MigrationOptions::from(options).try_into(), Ok(options));
    }

    #[test]
    fn options_of_evacuations_come_back(options in evacuation_options()) {
        let mut request =
            v1::CreateEvacuationRequest::default().with_evacuation_options(options.clone());
        prop_assert_eq!(&request.take_evacuation_options(), &options);
        prop_assert_eq!(request, v1::CreateEvacuationRequest::default());
        let mut shown = v1::Evacuation::default().with_evacuation_options(options.clone());
        prop_assert_eq!(shown.take_evacuation_options(), options);
    }

    #[test]
    fn counters_come_back(counters in counters()) {
        prop_assert_eq!(Counters::from(v1::TransferCounters::from(counters)), counters);
    }

    #[test]
    fn options_of_any_numbers_are_taken_or_refused(numbers in any::<[i32; 3]>()) {
        let [dedup, compress, disruption] = numbers;
        let message = v1::MigrationOptions { dedup, compress, disruption, ..Default::default() };
        if let Ok(options) = MoveOptions::try_from(message) {
            prop_assert_eq!(MoveOptions::try_from(v1::MigrationOptions::from(options)), Ok(options));
        }
    }
}

#[test]
fn what_is_not_chosen_is_the_default() {
    let options = MoveOptions::try_from(v1::MigrationOptions::default()).unwrap();
    assert_eq!(options, MoveOptions::default());
    assert_eq!(options.max_downtime_ms, DEFAULT_MAX_DOWNTIME_MS);
}

#[test]
fn what_is_not_known_is_refused_by_name() {
    let refused = |message: v1::MigrationOptions| MoveOptions::try_from(message).unwrap_err();
    let message = v1::MigrationOptions { dedup: 9, ..Default::default() };
    assert_eq!(refused(message), Invalid("options.dedup"));
    let message = v1::MigrationOptions { compress: 9, ..Default::default() };
    assert_eq!(refused(message), Invalid("options.compress"));
    let message = v1::MigrationOptions { disruption: 9, ..Default::default() };
    assert_eq!(refused(message), Invalid("options.disruption"));
}

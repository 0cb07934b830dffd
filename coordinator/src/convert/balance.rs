//! Conversion of batches of moves.

use std::collections::BTreeMap;

use rackferry_fleet::{
    BatchMoveView, BatchRequest, BatchView, Bounds, Calendar, Fleet, MoveOutcome, Rejected,
    SiteRequest, Verdict, Way, Wish,
};
use rackferry_model::{BatchState, ResultCode};
use rackferry_proto::{
    convert::{Invalid, chosen, name},
    v1,
};

use super::{
    request::{BadMoves, each_once, options, text},
    view::migration,
};

/// The most moves of a batch.
const MOVES_LIMIT: usize = 1000;
const TOO_MANY_MOVES: Invalid = Invalid("more than 1000 moves: split the batch");
/// The most VMs or hosts whose loads are named: as many as fit into a message.
const LOADS_LIMIT: usize = 200_000;
/// The moves of a plan, if none are asked for.
const PLANNED_MOVES: usize = 10;
/// The least gain of a move, if none is asked for.
const MIN_GAIN: f64 = 0.1;
/// The most targets of a move, and the most moves that it waits for.
const TARGETS_LIMIT: usize = 100;
const TOO_MANY_NAMES: Invalid = Invalid("moves: more than 100 names in targets or after");
/// No VM keeps more processors busy, and no host has more. Sums of them stay numbers.
const CPUS_MAX: f64 = 1e6;

/// Checks a request for moves.
pub fn batch_request(message: v1::SubmitMovesRequest) -> Result<BatchRequest, BadMoves> {
    Ok(BatchRequest {
        origin: name(message.origin, "origin")?,
        request: text(message.request_id, "request_id", usize::from(!message.validate_only))?,
        wishes: wishes(message.moves)?,
        options: options(message.options)?,
        admission: chosen(message.admission, "admission")?,
        on_failure: chosen(message.on_failure, "on_failure")?,
        priority: chosen(message.priority, "priority")?,
        basis: match message.basis_revision.as_str() {
            "" => None,
            text => Some(text.parse().map_err(|_| Invalid("basis_revision"))?),
        },
        allow_detour: message.allow_detour,
    })
}

/// What a plan is made for.
#[derive(Clone, Debug)]
pub struct Goal {
    pub objective: v1::RebalanceObjective,
    /// How far to go.
    pub bounds: Bounds,
    /// The most hosts that are emptied.
    pub empty_hosts: usize,
    /// The batch that it becomes, without its moves.
    pub batch: BatchRequest,
}

/// Checks a request for a plan that evens out loads: what of the site, and what for.
pub fn rebalance_request(
    message: v1::PlanRebalanceRequest,
) -> Result<(SiteRequest, Goal), Invalid> {
    let objective = message.objective();
    if objective == v1::RebalanceObjective::Unspecified && message.objective != 0 {
        return Err(Invalid("objective"));
    }
    if message.loads.len() > LOADS_LIMIT || message.cpus.len() > LOADS_LIMIT {
        return Err(Invalid("loads, cpus: more than 200000 entries"));
    }
    if !(0.0..=1.0).contains(&message.min_gain) {
        return Err(Invalid("min_gain"));
    }
    let site = SiteRequest {
        places: super::places_or_none(message.places, "places")?,
        loads: amounts(message.loads.into_iter().map(|one| (one.vm, one.cpus)), "loads")?,
        cpus: amounts(message.cpus.into_iter().map(|one| (one.host, one.cpus)), "cpus")?,
        hold: message.hold.iter().map(|vm| vm.as_str().into()).collect(),
    };
    let batch = BatchRequest {
        origin: name(message.origin, "origin")?,
        request: String::new(),
        wishes: Vec::new(),
        options: options(None)?,
        admission: Default::default(),
        on_failure: Default::default(),
        priority: Default::default(),
        basis: None,
        allow_detour: false,
    };
    let or = |value: u32, default: usize| if value == 0 { default } else { value as usize };
    let bounds = Bounds {
        moves: or(message.max_moves, PLANNED_MOVES).min(MOVES_LIMIT),
        core_bytes: if message.max_core_bytes == 0 { u64::MAX } else { message.max_core_bytes },
        min_gain: if message.min_gain == 0.0 { MIN_GAIN } else { message.min_gain },
    };
    let empty_hosts = or(message.empty_hosts, usize::MAX);
    Ok((site, Goal { objective, bounds, empty_hosts, batch }))
}

/// Names with numbers of processors.
fn amounts<K: for<'a> From<&'a str> + Ord>(
    all: impl Iterator<Item = (String, f64)>,
    field: &'static str,
) -> Result<BTreeMap<K, f64>, Invalid> {
    let amount = |(name, cpus): (String, f64)| {
        let good = (0.0..=CPUS_MAX).contains(&cpus);
        good.then(|| (K::from(name.as_str()), cpus)).ok_or(Invalid(field))
    };
    all.map(amount).collect()
}

fn wishes(moves: Vec<v1::MoveWish>) -> Result<Vec<Wish>, BadMoves> {
    if moves.len() > MOVES_LIMIT {
        return Err(TOO_MANY_MOVES.into());
    }
    if moves.is_empty() {
        return Err(Invalid("moves").into());
    }
    let names = |names: Vec<String>, field| -> Result<Vec<String>, Invalid> {
        if names.len() > TARGETS_LIMIT {
            return Err(TOO_MANY_NAMES);
        }
        names.into_iter().map(|one| name(one, field)).collect()
    };
    let wish = |one: v1::MoveWish| {
        if one.targets.is_empty() {
            return Err(Invalid("moves.targets"));
        }
        let after = names(one.after, "moves.after")?;
        Ok(Wish {
            vm: name(one.vm, "moves.vm")?.as_str().into(),
            targets: names(one.targets, "moves.targets")?,
            after: after.iter().map(|vm| vm.as_str().into()).collect(),
        })
    };
    let wishes = moves.into_iter().map(wish).collect::<Result<Vec<_>, _>>()?;
    let vms = each_once(wishes.iter().map(|wish| &wish.vm))?;
    if !wishes.iter().flat_map(|wish| &wish.after).all(|vm| vms.contains(vm)) {
        return Err(Invalid("moves.after").into());
    }
    Ok(wishes)
}

/// A batch as its message.
pub fn batch(view: &BatchView<'_>, calendar: &Calendar) -> v1::MoveBatch {
    let record = view.record;
    let clock = calendar.by_the_end(record.ended);
    let lost = view.moves.iter().any(|one| one.outcome == Some(MoveOutcome::Lost));
    let result =
        if lost && view.state.is_over() { ResultCode::OperatorNeeded } else { view.state.result() };
    let moves = record.request.wishes.iter().zip(&view.moves);
    v1::MoveBatch {
        id: record.id.to_string(),
        state: v1::BatchState::from(view.state).into(),
        moves: moves.map(|(wish, one)| shown(wish, one, calendar)).collect(),
        created_unix_ms: clock.unix_ms(record.created),
        ended_unix_ms: clock.unix_ms_or_0(record.ended),
        result_code: result as u32,
        ..beside_moves(&record.request)
    }
}

/// Verdicts on a batch of which nothing has started.
pub fn weighed(fleet: &Fleet, request: &BatchRequest, verdicts: &[Verdict]) -> v1::MoveBatch {
    let moves = request.wishes.iter().zip(verdicts).map(|(wish, verdict)| {
        let mut shown = answer(wish, verdict, fleet.calendar());
        if let Verdict::Merged(id, _) = verdict {
            let view = fleet.migration(*id);
            shown.migration = view.as_ref().map(|view| migration(view, fleet.calendar()));
        }
        shown
    });
    let rejected = |one: &Verdict| matches!(one, Verdict::Rejected(_));
    let state =
        if verdicts.iter().any(rejected) { BatchState::Incomplete } else { BatchState::Done };
    v1::MoveBatch {
        moves: moves.collect(),
        result_code: state.result() as u32,
        ..beside_moves(request)
    }
}

fn beside_moves(request: &BatchRequest) -> v1::MoveBatch {
    v1::MoveBatch {
        origin: request.origin.clone(),
        options: Some(request.options.into()),
        admission: v1::BatchAdmission::from(request.admission).into(),
        on_failure: v1::OnFailure::from(request.on_failure).into(),
        priority: v1::BatchPriority::from(request.priority).into(),
        ..v1::MoveBatch::default()
    }
}

fn shown(wish: &Wish, view: &BatchMoveView<'_>, calendar: &Calendar) -> v1::BatchMove {
    let migration = view.migration.as_ref().map(|view| migration(view, calendar));
    let outcome = view.outcome.map_or(v1::MoveOutcome::Unspecified, Into::into);
    let stayed = view.outcome.is_some_and(|one| one != MoveOutcome::Pending);
    let reason = migration.as_ref().filter(|_| stayed).map(|one| one.reason.clone());
    v1::BatchMove {
        outcome: outcome.into(),
        reason: reason.unwrap_or_default(),
        migration,
        ..answer(wish, &view.record.verdict, calendar)
    }
}

fn answer(wish: &Wish, verdict: &Verdict, calendar: &Calendar) -> v1::BatchMove {
    let here = v1::BatchMove { vm: wish.vm.to_string(), ..v1::BatchMove::default() };
    match verdict {
        Verdict::Accepted(Way { source, target, via, memory_bytes, .. }) => v1::BatchMove {
            verdict: v1::MoveVerdict::Accepted.into(),
            source_host: source.to_string(),
            target_host: target.to_string(),
            via_host: via.as_ref().map(ToString::to_string).unwrap_or_default(),
            memory_bytes: *memory_bytes,
            ..here
        },
        Verdict::AlreadyThere(host) => v1::BatchMove {
            verdict: v1::MoveVerdict::AlreadyThere.into(),
            source_host: host.to_string(),
            target_host: host.to_string(),
            ..here
        },
        Verdict::Merged(_, host) => v1::BatchMove {
            verdict: v1::MoveVerdict::Merged.into(),
            target_host: host.to_string(),
            ..here
        },
        Verdict::Rejected(why) => v1::BatchMove {
            verdict: v1::MoveVerdict::Rejected.into(),
            rejection: Some(rejection(why, calendar)),
            ..here
        },
    }
}

fn rejection(why: &Rejected, calendar: &Calendar) -> v1::MoveRejection {
    v1::MoveRejection {
        reason: v1::RejectionReason::from(why.reason).into(),
        detail: why.detail.clone(),
        until_unix_ms: calendar.present().unix_ms_or_0(why.until),
        blocked_by: why.blocked_by.clone().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wish(vm: &str, after: &[&str]) -> v1::MoveWish {
        v1::MoveWish {
            vm: vm.to_owned(),
            targets: vec!["b1".to_owned()],
            after: after.iter().map(|&vm| vm.to_owned()).collect(),
        }
    }

    fn of(moves: Vec<v1::MoveWish>) -> v1::SubmitMovesRequest {
        v1::SubmitMovesRequest {
            origin: "b".to_owned(),
            request_id: "1".to_owned(),
            moves,
            ..v1::SubmitMovesRequest::default()
        }
    }

    #[test]
    fn a_batch_names_its_balancer_and_each_vm_once() {
        let good = of(vec![wish("web", &[]), wish("db", &["web"])]);
        assert_eq!(batch_request(good.clone()).unwrap().wishes.len(), 2);
        let refused = |message| match batch_request(message) {
            Err(BadMoves::Invalid(invalid)) => invalid,
            other => panic!("{other:?}"),
        };
        let origin = String::new();
        assert_eq!(refused(v1::SubmitMovesRequest { origin, ..good.clone() }), Invalid("origin"));
        let request_id = String::new();
        let unnamed = v1::SubmitMovesRequest { request_id, ..good.clone() };
        assert_eq!(refused(unnamed.clone()), Invalid("request_id"));
        assert!(batch_request(v1::SubmitMovesRequest { validate_only: true, ..unnamed }).is_ok());
        let basis_revision = "7".to_owned();
        let based = v1::SubmitMovesRequest { basis_revision, ..good };
        assert_eq!(refused(based), Invalid("basis_revision"));
        assert_eq!(refused(of(vec![])), Invalid("moves"));
        let twice = batch_request(of(vec![wish("web", &[]); 2]));
        assert_eq!(twice.unwrap_err(), BadMoves::Twice("web".into()));
        assert_eq!(refused(of(vec![wish("web", &["db"])])), Invalid("moves.after"));
        let nowhere = v1::MoveWish { targets: vec![], ..wish("web", &[]) };
        assert_eq!(refused(of(vec![nowhere])), Invalid("moves.targets"));
        let many = (0..=MOVES_LIMIT).map(|n| wish(&n.to_string(), &[])).collect();
        assert_eq!(refused(of(many)), TOO_MANY_MOVES);
        assert_eq!(refused(of(vec![wish("web", &["web"; 101])])), TOO_MANY_NAMES);
    }

    /// They are shown to other people, in terminals.
    #[test]
    fn names_have_no_control_characters() {
        let origin = "b\u{1b}[2J".to_owned();
        let request = v1::SubmitMovesRequest { origin, ..of(vec![wish("web", &[])]) };
        assert_eq!(batch_request(request).unwrap_err(), Invalid("origin").into());
        let bad = of(vec![wish("web\n", &[])]);
        assert_eq!(batch_request(bad).unwrap_err(), Invalid("moves.vm").into());
    }

    #[test]
    fn loads_are_numbers_of_processors() {
        let plan = |cpus| v1::PlanRebalanceRequest {
            origin: "b".to_owned(),
            loads: vec![v1::VmLoad { vm: "web".to_owned(), cpus }],
            ..v1::PlanRebalanceRequest::default()
        };
        assert!(rebalance_request(plan(1.5)).is_ok());
        for bad in [f64::NAN, f64::INFINITY, -1.0, 1e308] {
            assert_eq!(rebalance_request(plan(bad)).unwrap_err(), Invalid("loads"), "{bad}");
        }
        for bad in [f64::NAN, -0.1, 1.1] {
            let message = v1::PlanRebalanceRequest { min_gain: bad, ..plan(1.0) };
            assert_eq!(rebalance_request(message).unwrap_err(), Invalid("min_gain"), "{bad}");
        }
    }
}

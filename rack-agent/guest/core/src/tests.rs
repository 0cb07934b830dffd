use rackferry_model::control::Table;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::*;
use Step::{Cancel, Close, Prepare, Reopen, Resume, Suspend};

const LEASE: Duration = Duration::from_secs(60);
const STEPS: [Step; 6] = [Prepare, Suspend, Close, Reopen, Resume, Cancel];

fn order(suspension: u64, step: Step) -> GuestOrder {
    let table = Table::from([("a".into(), "x".to_owned())]);
    GuestOrder { vm: "a".into(), suspension, step, table: Arc::new(table) }
}

struct Guest {
    member: Member,
    now: Duration,
}

impl Guest {
    fn new(posture: Posture) -> Self {
        Self { member: Member::new(LEASE, posture, None, Duration::ZERO), now: Duration::ZERO }
    }

    /// One that has done these steps of suspension 1.
    fn after(steps: &[Step]) -> Self {
        let mut guest = Self::new(Posture::Working);
        steps.iter().for_each(|step| assert_eq!(guest.obey(1, *step), [*step]));
        guest
    }

    fn obey(&mut self, suspension: u64, step: Step) -> Vec<Step> {
        self.member.ordered(order(suspension, step), self.now);
        self.wait(Duration::ZERO)
    }

    /// The calls that are due after a time.
    fn wait(&mut self, time: Duration) -> Vec<Step> {
        self.now += time;
        let call = || {
            let call = self.member.next_call(self.now)?;
            self.member.called(Ok("x".to_owned()));
            Some(call.step)
        };
        std::iter::from_fn(call).collect()
    }

    fn restart(&mut self) {
        self.member =
            Member::new(LEASE, self.member.lasting_posture(), self.member.outcome(), self.now);
    }

    fn has_failed(&self) -> bool {
        matches!(self.member.report().state, StepState::Failed { .. })
    }
}

#[test]
fn each_step_is_one_call_however_often_it_is_ordered() {
    let mut guest = Guest::after(&[Prepare, Suspend, Close, Reopen]);
    for step in [Reopen, Close, Prepare] {
        assert_eq!(guest.obey(1, step), []);
    }
    assert_eq!(guest.obey(0, Resume), []);
    assert_eq!(guest.member.report().state, StepState::Done { address: "x".to_owned() });
    guest.member.ordered(order(1, Resume), guest.now);
    assert_eq!(guest.member.next_call(guest.now), Some(order(1, Resume)));
}

#[test]
fn a_guest_that_works_follows_a_coordinator_with_lower_numbers() {
    let mut guest = Guest::after(&[]);
    guest.obey(41, Suspend);
    assert_eq!((guest.obey(7, Prepare), guest.member.report().suspension), (vec![], 41));
    guest.obey(41, Cancel);
    assert_eq!(guest.obey(7, Suspend), [], "a late order");
    assert_eq!([guest.obey(7, Prepare), guest.obey(7, Suspend)], [[Prepare], [Suspend]]);
}

#[test]
fn steps_whose_orders_were_lost_are_made_up_for() {
    assert_eq!(Guest::after(&[]).obey(1, Reopen), [Suspend, Close, Reopen]);
    assert_eq!(Guest::after(&[Suspend, Close, Reopen]).obey(2, Reopen), [Close, Reopen]);
    let mut left_out = Guest::after(&[Suspend, Close]);
    assert_eq!(left_out.obey(1, Resume), [Reopen, Resume]);
    assert!(left_out.has_failed());
}

#[test]
fn orders_renew_the_lease_and_questions_do_not() {
    let mut guest = Guest::after(&[Suspend]);
    assert_eq!(guest.wait(LEASE / 2), []);
    guest.obey(1, Suspend);
    assert_eq!(guest.wait(LEASE / 2), []);
    guest.obey(2, Prepare);
    assert_eq!(guest.wait(LEASE / 2), [Cancel]);
}

#[test]
fn a_guest_that_has_resumed_by_itself_obeys_only_the_next_suspension() {
    let mut guest = Guest::after(&[Suspend, Close]);
    assert_eq!(guest.wait(LEASE), [Reopen, Resume]);
    assert_eq!(guest.obey(1, Reopen), []);
    assert!(guest.has_failed() && guest.member.report().step == Reopen);
    assert_eq!(guest.obey(2, Suspend), [Suspend]);
    assert!(!guest.has_failed());
}

#[test]
fn a_daemon_that_starts_again_keeps_the_address_and_ends_the_suspension() {
    let mut guest = Guest::after(&[Suspend, Close, Reopen]);
    guest.restart();
    assert_eq!(guest.obey(1, Reopen), []);
    assert_eq!(guest.member.report().state, StepState::Done { address: "x".to_owned() });
    assert_eq!(guest.wait(LEASE), [Resume]);
}

/// A new leader repeats the order. Success would leave the guest outside its group for good.
#[test]
fn a_daemon_that_starts_again_keeps_a_failure() {
    let mut failed = Guest::after(&[Suspend]);
    failed.member.ordered(order(1, Cancel), failed.now);
    assert!(failed.member.next_call(failed.now).is_some());
    failed.member.called(Err("no".to_owned()));
    let mut alone = Guest::after(&[Suspend, Close]);
    assert_eq!(alone.wait(LEASE), [Reopen, Resume]);
    let mut interrupted = Guest::after(&[Suspend]);
    interrupted.member.ordered(order(1, Cancel), interrupted.now);
    assert!(interrupted.member.next_call(interrupted.now).is_some());
    interrupted.restart();
    assert_eq!(interrupted.wait(LEASE), [Cancel]);
    for mut guest in [failed, alone, interrupted] {
        guest.restart();
        assert_eq!(guest.obey(1, Cancel), []);
        assert!(guest.has_failed());
        assert_eq!(guest.obey(2, Suspend), [Suspend]);
    }
}

/// The invariant's order of calls, by the call before.
fn may_follow(last: Step, step: Step) -> bool {
    match last {
        Prepare | Resume | Cancel => matches!(step, Prepare | Suspend),
        Suspend => matches!(step, Suspend | Cancel | Close),
        Close => matches!(step, Close | Reopen),
        Reopen => matches!(step, Close | Resume),
    }
}

/// Any orders, calls that fail, time that passes, and daemons that start again.
#[test]
fn calls_keep_their_order_and_the_application_works_again() {
    for seed in 0..5000 {
        let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
        let Guest { mut member, mut now } = Guest::new(Posture::Working);
        let (mut last, mut is_calling, mut newest, mut renewed) = (Cancel, false, 1, now);
        for _ in 0..random.random_range(1..80) {
            match random.random_range(0..20) {
                0..8 => {
                    newest += u64::from(random.random_ratio(1, 4));
                    let step = STEPS[random.random_range(0..STEPS.len())];
                    member.ordered(order(newest - random.random_range(0..2), step), now);
                    renewed = if step == Prepare { renewed } else { now };
                }
                8..16 if is_calling => {
                    member.called(if random.random_ratio(1, 5) {
                        Err("no".into())
                    } else {
                        Ok("x".into())
                    });
                    is_calling = false;
                }
                16 => {
                    member = Member::new(LEASE, member.posture(), member.outcome(), now);
                    (is_calling, renewed) = (false, now);
                }
                _ => now += Duration::from_secs(random.random_range(0..40)),
            }
            if let Some(call) = member.next_call(now) {
                assert!(
                    !is_calling && may_follow(last, call.step),
                    "seed {seed}: {last}, {call:?}"
                );
                let report = member.report();
                let is_ordered = (report.step, report.state) == (Resume, StepState::Busy);
                assert_eq!(!call.table.is_empty(), is_ordered, "seed {seed}: {call:?}");
                (last, is_calling) = (call.step, true);
            }
            let is_busy = member.report().state == StepState::Busy;
            assert!(is_calling || !is_busy, "seed {seed}: it is busy with nothing");
        }
        member.called(Ok("x".into()));
        let mut guest = Guest { member, now: now.max(renewed + LEASE) };
        for step in guest.wait(Duration::ZERO) {
            assert!(may_follow(last, step), "seed {seed}: {last}, {step}");
            last = step;
        }
        assert_eq!(Posture::after(last), Posture::Working, "seed {seed}");
    }
}

//! Both machines against a model of libvirt: every order of steps, with every failure between any
//! two of them.

use std::collections::HashSet;

use super::*;

/// Connections that may be lost in one migration.
const LOSSES: u8 = 3;

/// What a guest really does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Guest {
    Runs,
    Stands,
    Dead,
}

/// Both hosts, and what each agent still has to do.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    source: Source,
    target: Target,
    here: Guest,
    there: Guest,
    at_source: Option<Step>,
    at_target: Option<Step>,
    /// libvirt still sends the stream.
    sending: bool,
    losses: u8,
}

impl World {
    fn new() -> Self {
        Self {
            source: Source::default(),
            target: Target::new(false),
            here: Guest::Runs,
            there: Guest::Stands,
            at_source: None,
            at_target: None,
            sending: true,
            losses: 0,
        }
    }

    fn with(&self, change: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        change(&mut next);
        next
    }

    fn tell_source(&mut self, event: SourceEvent) {
        self.at_source = self.source.handle(event).or(self.at_source);
    }

    fn tell_target(&mut self, event: TargetEvent) {
        self.at_target = self.target.handle(event).or(self.at_target);
    }

    /// Everything that may happen next without a failure.
    fn steps(&self) -> Vec<Self> {
        let mut next = Vec::new();
        match (self.at_source, self.at_target) {
            (None, None) => next.extend(self.decided()),
            (at_source, at_target) => {
                next.extend(at_source.map(|step| self.source_does(step)));
                next.extend(at_target.into_iter().flat_map(|step| self.target_does(step)));
            }
        }
        if self.sending {
            // The stream breaks: QEMU goes back by itself, also if SHUT is on its way.
            next.push(self.with(|w| {
                w.sending = false;
                w.tell_source(SourceEvent::Failed);
            }));
            if self.source.shut {
                next.push(self.with(|w| {
                    (w.sending, w.here) = (false, Guest::Stands);
                    w.tell_source(SourceEvent::Performed);
                }));
            }
        }
        next
    }

    /// What the log says, by what both agents attest.
    fn decided(&self) -> Option<Self> {
        let (source, target) = (self.source.copy(), self.target.copy());
        match (source, target) {
            // The target has loaded everything: the commit.
            (Copy::Runs, Copy::Stopped) if self.sending && !self.source.shut => {
                Some(self.with(|w| w.tell_source(SourceEvent::Shut)))
            }
            (Copy::Runs | Copy::Ended, Copy::Stopped) if !self.sending => {
                Some(self.with(|w| w.tell_target(TargetEvent::Abort)))
            }
            (Copy::Stopped | Copy::Gone, Copy::Stopped) => {
                Some(self.with(|w| w.tell_target(TargetEvent::Go)))
            }
            (Copy::Stopped, Copy::Runs) => Some(self.with(|w| w.tell_source(SourceEvent::Moved))),
            (Copy::Stopped, Copy::Gone) => Some(self.with(|w| w.tell_source(SourceEvent::Stays))),
            _ => None,
        }
    }

    fn source_does(&self, step: Step) -> Self {
        self.with(|w| {
            w.at_source = None;
            match step {
                Step::CloseStream => w.at_source = Some(Step::Look),
                Step::Look => w.tell_source(SourceEvent::Seen(standing(w.here))),
                Step::Back => w.here = Guest::Runs,
                Step::End => w.here = Guest::Dead,
                other => panic!("{other:?} at the source"),
            }
        })
    }

    fn target_does(&self, step: Step) -> Vec<Self> {
        let done = |there, event| {
            self.with(|w| {
                (w.at_target, w.there) = (None, there);
                w.tell_target(event);
            })
        };
        match step {
            Step::Finish if self.there == Guest::Stands => vec![
                done(Guest::Runs, TargetEvent::Finished),
                done(Guest::Dead, TargetEvent::Failed),
            ],
            Step::Finish | Step::Discard => vec![done(Guest::Dead, TargetEvent::Failed)],
            Step::Look => vec![done(self.there, TargetEvent::Seen(standing(self.there)))],
            // This ends a copy that was never let run.
            Step::End if self.there != Guest::Runs => vec![self.with(|w| {
                (w.at_target, w.there) = (Some(Step::Look), Guest::Dead);
            })],
            Step::Undefine => vec![self.with(|w| w.at_target = None)],
            other => panic!("{other:?} at the target"),
        }
    }

    /// A connection is lost, with its agent or with libvirt's daemon.
    fn losses(&self) -> Vec<Self> {
        let mut next = Vec::new();
        if self.losses == LOSSES {
            return next;
        }
        let lost = |change: &dyn Fn(&mut Self)| {
            self.with(|w| {
                w.losses += 1;
                change(w);
            })
        };
        if self.source.held {
            let mut ends = vec![self.here];
            if self.sending && self.source.shut {
                ends.push(Guest::Stands);
            }
            next.extend(ends.into_iter().map(|here| {
                lost(&|w| {
                    (w.sending, w.here) = (false, here);
                    w.tell_source(SourceEvent::Lost);
                })
            }));
        }
        if self.target.held {
            let mut ends = vec![if self.there == Guest::Stands { Guest::Dead } else { self.there }];
            if self.at_target.is_none() {
                // A daemon that is killed early forgets what it has started.
                ends.push(self.there);
            }
            if self.at_target == Some(Step::Finish) && self.there == Guest::Stands {
                // libvirt was told, and does it after all.
                ends.push(Guest::Runs);
                next.push(lost(&|w| {
                    w.there = Guest::Dead;
                    w.tell_target(TargetEvent::Withdrawn);
                }));
            }
            next.extend(ends.into_iter().map(|there| {
                lost(&|w| {
                    w.there = there;
                    w.tell_target(TargetEvent::Lost);
                })
            }));
        }
        next
    }
}

fn standing(guest: Guest) -> Option<DomainState> {
    Some(match guest {
        Guest::Runs => DomainState::Running,
        Guest::Stands => DomainState::Paused(Reason::Migration),
        Guest::Dead => DomainState::Off(Reason::NeverRan),
    })
}

#[test]
fn never_two_copies_run_and_never_none_for_good() {
    let (mut seen, mut queue) = (HashSet::new(), vec![World::new()]);
    let (mut moved, mut stayed) = (0, 0);
    while let Some(world) = queue.pop() {
        if !seen.insert(world.clone()) {
            continue;
        }
        let runs = [world.here, world.there].map(|guest| guest == Guest::Runs);
        assert_ne!(runs, [true, true], "two copies run: {world:#?}");
        let steps = world.steps();
        if steps.is_empty() {
            assert_ne!(runs, [false, false], "none runs, and nothing follows: {world:#?}");
            moved += u32::from(runs[1]);
            stayed += u32::from(runs[0]);
        }
        queue.extend(steps);
        queue.extend(world.losses());
    }
    assert!(moved > 0 && stayed > 0 && seen.len() > 100, "{moved} {stayed} {}", seen.len());
}

#[test]
fn a_copy_that_may_have_run_is_never_said_to_be_gone() {
    let mut target = Target::new(false);
    assert_eq!(target.handle(TargetEvent::Go), Some(Step::Finish));
    assert_eq!(target.handle(TargetEvent::Lost), Some(Step::Look));
    assert_eq!(target.clone().handle(TargetEvent::Seen(None)), None);
    target.handle(TargetEvent::Seen(None));
    assert_eq!(target.copy(), Copy::Ended);
}

#[test]
fn a_paused_copy_has_arrived_when_libvirt_calls_it_paused_by_its_operator() {
    let mut target = Target::new(false);
    target.handle(TargetEvent::Go);
    target.handle(TargetEvent::Lost);
    for (reason, copy) in [(Reason::Migration, Copy::Unknown), (Reason::Operator, Copy::Runs)] {
        target.handle(TargetEvent::Seen(Some(DomainState::Paused(reason))));
        assert_eq!(target.copy(), copy, "{reason:?}");
    }
}

#[test]
fn a_copy_that_libvirt_says_it_has_killed_is_gone_with_its_definition() {
    for (was_defined, step) in [(true, None), (false, Some(Step::Undefine))] {
        let mut target = Target::new(was_defined);
        target.handle(TargetEvent::Go);
        assert_eq!(target.handle(TargetEvent::Failed), Some(Step::Look));
        let killed = TargetEvent::Seen(Some(DomainState::Off(Reason::NeverRan)));
        assert_eq!(target.handle(killed), step);
        assert_eq!(target.copy(), Copy::Gone);
    }
}

#[test]
fn a_domain_that_stays_is_resumed_only_if_its_migration_has_paused_it() {
    let (paused, off) =
        (DomainState::Paused(Reason::Migration), DomainState::Off(Reason::Migration));
    assert_eq!(after_confirm(paused, true), Some(Step::Back));
    let by_operator = DomainState::Paused(Reason::Operator);
    for standing in [by_operator, DomainState::Running, DomainState::Other(6), off] {
        assert_eq!(after_confirm(standing, true), None, "{standing:?}");
    }
    assert_eq!(after_confirm(paused, false), Some(Step::End));
    assert_eq!(after_confirm(off, false), None);
}

#[test]
fn a_source_that_was_not_told_of_the_commit_runs_again() {
    let mut source = Source::default();
    assert_eq!(source.handle(SourceEvent::Lost), Some(Step::CloseStream));
    let stands = SourceEvent::Seen(Some(DomainState::Paused(Reason::Migration)));
    assert_eq!(source.handle(stands), Some(Step::Back));
    assert_eq!(source.copy(), Copy::Runs);
}

/// Neither state ends by itself.
#[test]
fn a_failed_migration_ends_although_its_guest_has_crashed_or_sleeps() {
    for state in [6, 7] {
        let mut source = Source::default();
        source.handle(SourceEvent::Lost);
        assert_eq!(source.handle(SourceEvent::Seen(Some(DomainState::Other(state)))), None);
        assert_eq!(source.copy(), Copy::Runs);
    }
}

/// The domain is defined before it arrives, so libvirt lists it as shut off for whatever reason its
/// QEMU has ended.
#[test]
fn a_copy_that_was_never_resumed_is_gone_however_it_ended() {
    let crashed = TargetEvent::Seen(Some(DomainState::Off(Reason::Other(3))));
    for (first, then, copy) in [
        (TargetEvent::Abort, TargetEvent::Lost, Copy::Gone),
        (TargetEvent::Go, TargetEvent::Lost, Copy::Ended),
        (TargetEvent::Go, TargetEvent::Withdrawn, Copy::Gone),
    ] {
        let mut target = Target::new(true);
        for event in [first, then, crashed] {
            target.handle(event);
        }
        assert_eq!(target.copy(), copy, "{first:?} {then:?}");
    }
}

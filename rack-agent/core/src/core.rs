//! The rules of one agent.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use rackferry_model::Generation;
use rackferry_model::control::{Order, PrepareTarget, Said, SessionEnd, StartSource};

use crate::sources::{Source, State};
use crate::stream::Stream;
use crate::targets::{Prepared, Targets};
use crate::{
    Act, Effect, Event, MigrationId, Moment, Outcome, SourceCommand, SourceWord, TargetCommand,
    TargetEnd, What,
};

/// What an agent knows, and how it obeys. It is lost with the agent's process.
#[derive(Debug)]
pub struct Core {
    /// The coordinator has given this host its number.
    welcomed: bool,
    stream: Stream,
    sources: BTreeMap<MigrationId, Source>,
    targets: Targets,
    /// What is being done to VMs: the same is not begun twice.
    acting: BTreeSet<Act>,
    /// Ends of target sessions, said when their copies are gone.
    discarded: BTreeMap<MigrationId, String>,
}

impl Core {
    /// An agent that has not met the coordinator yet; so many words wait for a stream, usually
    /// [`crate::OUTBOX`].
    pub fn new(outbox_bound: usize) -> Self {
        Self {
            welcomed: false,
            stream: Stream::new(outbox_bound),
            sources: BTreeMap::new(),
            targets: Targets::default(),
            acting: BTreeSet::new(),
            discarded: BTreeMap::new(),
        }
    }

    /// Takes an event; what is to be done about it is added to `out`.
    pub fn handle(&mut self, event: Event, now: Moment, out: &mut Vec<Effect>) {
        match event {
            Event::Ordered(order) => self.obey(order, out),
            Event::NotSupported(migration, why) => {
                if !self.sources.contains_key(&migration) {
                    self.end(migration, Outcome::RolledBack, why, out);
                }
            }
            Event::Dialling => {
                self.stream.dialling();
                self.targets.dialling();
            }
            Event::Connected => {
                if !self.stream.connected(now) {
                    self.restart_stream(out);
                }
            }
            Event::Disconnected => self.stream.disconnected(),
            Event::Changed => self.stream.changed(now),
            Event::Destroyed(migration) => self.targets.forget(migration),
            Event::Tick => {
                if self.stream.begins_report(now) {
                    out.push(Effect::Report);
                }
            }
            Event::Reported => self.stream.reported(now),
            Event::Called { migration, generation, caller } => {
                match self.targets.called(migration, generation, caller.as_ref()) {
                    Some(expected) => out.push(Effect::Receive(expected)),
                    None => out.push(Effect::Refuse(migration)),
                }
            }
            Event::Prepared(migration, Ok(())) => self.prepared(migration, out),
            Event::Prepared(migration, Err(why)) => self.not_prepared(migration, why, out),
            Event::Acted(act, result) => self.acted(act, result, out),
            Event::SourceSaid(migration, word) => self.source_said(migration, word, now, out),
            Event::SourceOver(migration, end) => self.source_over(migration, end, out),
            Event::TargetOver(migration, end) => self.target_over(migration, end, out),
            Event::Undelivered(migration, TargetCommand::Resume(generation)) => {
                self.act(migration, What::Resume(generation), out);
            }
            Event::Undelivered(migration, TargetCommand::Discard(_)) => {
                self.discard(migration, out);
            }
        }
    }

    /// The next word for the coordinator; none while there is no stream, or a report is being made.
    pub fn next_word(&mut self) -> Option<Said> {
        self.stream.next_word()
    }

    /// Is there a word to send now?
    pub fn has_word(&self) -> bool {
        self.stream.has_word()
    }

    /// When [`Event::Tick`] is wanted next. [`Core::next_word`] may change it, too.
    pub fn deadline(&self) -> Option<Moment> {
        self.stream.report_at()
    }

    /// Migrations whose VMs leave.
    pub fn sources(&self) -> impl Iterator<Item = MigrationId> {
        self.sources.keys().copied()
    }

    /// Migrations whose VMs are received.
    pub fn targets(&self) -> impl Iterator<Item = MigrationId> {
        self.targets.sessions()
    }

    /// Migrations whose sources may call.
    pub fn expected(&self) -> impl Iterator<Item = MigrationId> {
        self.targets.expected()
    }

    /// What was asked and not answered.
    pub fn questions(&self) -> &BTreeMap<MigrationId, Said> {
        self.stream.questions()
    }

    fn obey(&mut self, order: Order, out: &mut Vec<Effect>) {
        match order {
            Order::Welcome(_) => self.welcomed = true,
            // The shell's.
            Order::RackView { .. }
            | Order::Guest(_)
            | Order::GroupSuspended(_)
            | Order::Carriers(_)
            | Order::Preparations(_)
            | Order::Carry(_)
            | Order::DedupDomains(_)
            | Order::Duties(_) => {}
            Order::PrepareTarget(order) => self.prepare(order, out),
            Order::StartSource(order) => self.start(order, out),
            Order::SetRate(migration, rate) => self.set_rate(migration, rate, out),
            Order::ForceSwitchover(migration) => {
                self.tell_source(migration, SourceCommand::ForceSwitchover, out);
            }
            Order::SwitchoverGrant(migration) => {
                // A late grant does not answer the request to commit.
                if matches!(self.questions().get(&migration), Some(Said::SwitchoverRequest(_))) {
                    self.stream.answered(migration);
                }
                self.tell_source(migration, SourceCommand::SlotGranted, out);
            }
            Order::CommitDecision { migration, refusal, .. } => {
                self.stream.answered(migration);
                let granted = refusal.is_none();
                let reason = refusal.unwrap_or_default();
                self.tell_source(migration, SourceCommand::Decision { granted, reason }, out);
            }
            Order::Cancel(migration, why) => {
                self.tell_source(migration, SourceCommand::Cancel(why), out);
            }
            Order::ResumeTarget(migration, Generation(generation)) => {
                if self.targets.receives(migration) {
                    out.push(Effect::TellTarget(migration, TargetCommand::Resume(generation)));
                } else {
                    self.act(migration, What::Resume(generation), out);
                }
            }
            Order::DiscardTarget(migration, why) => {
                if self.targets.receives(migration) {
                    out.push(Effect::TellTarget(migration, TargetCommand::Discard(why)));
                } else {
                    self.discard(migration, out);
                }
            }
            // A session may still stop its VM, and then the mark is needed. The order is repeated.
            Order::KeepDead(migration, _) if self.sources.contains_key(&migration) => {}
            Order::KeepDead(migration, Generation(generation)) => {
                self.act(migration, What::KeepDead(generation), out);
            }
            Order::EndLoan(migration) => self.act(migration, What::EndLoan, out),
            Order::AbandonTarget(migration, Generation(generation)) => {
                self.act(migration, What::Abandon(generation), out);
            }
            Order::ForgetVm(vm) => out.push(Effect::Forget(vm)),
            Order::ReleaseSource { migration, resume: false, .. } => {
                self.act(migration, What::Release, out);
            }
            Order::ReleaseSource { migration, generation, resume: true } => {
                self.act(migration, What::TakeBack(generation.0), out);
            }
        }
    }

    fn prepare(&mut self, order: PrepareTarget, out: &mut Vec<Effect>) {
        if !self.welcomed {
            return self.end(order.migration, Outcome::RolledBack, NOT_WELCOMED, out);
        }
        if self.targets.prepare(&order) {
            out.push(Effect::Prepare(order));
        }
    }

    fn prepared(&mut self, migration: MigrationId, out: &mut Vec<Effect>) {
        match self.targets.prepared(migration) {
            Some(Prepared::Wanted) => self.tell(Said::TargetReady(migration), out),
            Some(Prepared::Unwanted) => self.discard(migration, out),
            Some(Prepared::Obsolete) | None => {}
        }
    }

    fn not_prepared(&mut self, migration: MigrationId, why: String, out: &mut Vec<Effect>) {
        match self.targets.not_prepared(migration) {
            Some(Prepared::Obsolete) => return,
            Some(Prepared::Unwanted) => self.discard(migration, out),
            Some(Prepared::Wanted) | None => {}
        }
        self.end(migration, Outcome::RolledBack, why, out);
    }

    /// Removes what is to arrive, as soon as it is there if it is being prepared, and says so also
    /// if there is nothing: that is what is asked.
    fn discard(&mut self, migration: MigrationId, out: &mut Vec<Effect>) {
        self.targets.forget(migration);
        if planted!(DiscardedInPrepare) || !self.targets.unwanted(migration) {
            self.act(migration, What::Discard, out);
        }
    }

    fn start(&mut self, order: StartSource, out: &mut Vec<Effect>) {
        let migration = order.migration;
        let generation = order.generation.0;
        let vm = order.vm.to_string();
        // A coordinator may have ended a migration whose session still waits for its target or its
        // QEMU. Two sessions would take each other's events of that QEMU for their own.
        let is_leaving = |it: &Source| it.vm == order.vm && !matches!(it.state, State::Ending(_));
        let earlier = self.sources.iter().find(|(_, it)| is_leaving(it)).map(|(id, _)| *id);
        let Entry::Vacant(new) = self.sources.entry(migration) else { return };
        new.insert(Source::new(order));
        if !self.welcomed {
            self.not_begun(migration, NOT_WELCOMED, out);
        } else if let Some(earlier) = earlier {
            self.not_begun(migration, format!("its {earlier} has not ended on this host yet"), out);
        } else {
            self.act(migration, What::Leave { vm, generation }, out);
        }
    }

    fn not_begun(&mut self, id: MigrationId, why: impl Into<String>, out: &mut Vec<Effect>) {
        self.sources.remove(&id);
        self.end(id, Outcome::RolledBack, why, out);
    }

    fn set_rate(&mut self, id: MigrationId, new: Option<u64>, out: &mut Vec<Effect>) {
        match self.sources.get_mut(&id).map(|source| &mut source.state) {
            Some(State::Marking { start, .. }) => start.rate = new,
            Some(State::Running) => out.push(Effect::SetRate(id, new)),
            Some(State::Ending(_)) | None => {}
        }
    }

    fn tell_source(&mut self, id: MigrationId, command: SourceCommand, out: &mut Vec<Effect>) {
        if let Some(command) = self.sources.get_mut(&id).and_then(|source| source.command(command))
        {
            out.push(Effect::TellSource(id, command));
        }
    }

    fn source_said(
        &mut self,
        id: MigrationId,
        word: SourceWord,
        now: Moment,
        out: &mut Vec<Effect>,
    ) {
        let Some(generation) = self.sources.get(&id).map(|source| source.generation) else {
            return;
        };
        match word {
            SourceWord::AskSlot => self.ask(id, Said::SwitchoverRequest(id), out),
            SourceWord::AskCommit => {
                self.ask(id, Said::CommitRequest(id, generation), out);
                if self.stream.make_way(now) {
                    out.push(Effect::DropReport);
                }
            }
            SourceWord::Stopped => self.tell(Said::SourceStopped(id), out),
            SourceWord::Progress(progress) => self.tell(Said::Progress(id, progress), out),
        }
    }

    fn source_over(&mut self, migration: MigrationId, end: SessionEnd, out: &mut Vec<Effect>) {
        let Some(source) = self.sources.get_mut(&migration) else { return };
        let outcome = end.outcome;
        source.state = State::Ending(end);
        match outcome {
            Outcome::Moved => self.act(migration, What::Release, out),
            Outcome::RolledBack => self.act(migration, What::Stay, out),
            // What died is the coordinator's to remove: the VM may have no other trace.
            Outcome::VmLost | Outcome::Stopped => self.source_ended(migration, out),
        }
    }

    /// What was left to do after a source session is done, as far as it can be.
    fn source_ended(&mut self, migration: MigrationId, out: &mut Vec<Effect>) {
        let ending = |s: &Source| matches!(s.state, State::Ending(_));
        if !self.sources.get(&migration).is_some_and(ending) {
            return;
        }
        let source = self.sources.remove(&migration);
        self.stream.answered(migration);
        if let Some(State::Ending(end)) = source.map(|source| source.state) {
            self.tell(Said::Ended(migration, end), out);
        }
    }

    fn target_over(&mut self, migration: MigrationId, end: TargetEnd, out: &mut Vec<Effect>) {
        let Some(generation) = self.targets.over(migration) else { return };
        match end {
            TargetEnd::Running => self.act(migration, What::Own(generation), out),
            TargetEnd::Discard(why) => {
                self.discarded.insert(migration, why);
                self.discard(migration, out);
            }
            TargetEnd::NotBegun => self.discard(migration, out),
            // The coordinator sees it in the next report.
            TargetEnd::LeftLoaded => {}
            TargetEnd::Stuck(why) => {
                self.end(migration, Outcome::Stopped, why, out);
            }
        }
    }

    fn acted(&mut self, act: Act, result: Result<bool, String>, out: &mut Vec<Effect>) {
        self.acting.remove(&act);
        let migration = act.migration;
        match (act.what, result) {
            (What::Leave { .. }, Ok(true)) => self.begin_source(migration, out),
            (What::Leave { vm, .. }, Ok(false)) => {
                self.not_begun(migration, format!("no VM {vm} on this host"), out);
            }
            (What::Leave { .. }, Err(why)) => self.not_begun(migration, why, out),
            (What::Stay | What::Release, _) => self.source_ended(migration, out),
            (What::Own(_), _) | (What::Resume(_), Ok(true)) => {
                self.tell(Said::TargetRunning(migration), out);
            }
            (What::Discard, result) => {
                // A repeated order to prepare may have come in between: what that makes goes, too,
                // before it is said.
                if self.targets.unwanted(migration) && !planted!(DiscardedInPrepare) {
                    return;
                }
                if result.is_ok() {
                    self.targets.forget(migration);
                    self.tell(Said::TargetDiscarded(migration), out);
                }
                if let Some(why) = self.discarded.remove(&migration) {
                    self.end(migration, Outcome::RolledBack, why, out);
                }
            }
            (What::Resume(_) | What::KeepDead(_) | What::TakeBack(_), _) => {}
            (What::EndLoan | What::Abandon(_), _) => {}
        }
    }

    fn begin_source(&mut self, migration: MigrationId, out: &mut Vec<Effect>) {
        if let Some(source) = self.sources.get_mut(&migration) {
            source.begin(out);
        }
    }

    fn act(&mut self, migration: MigrationId, what: What, out: &mut Vec<Effect>) {
        let act = Act { migration, what };
        if self.acting.insert(act.clone()) {
            out.push(Effect::Act(act));
        }
    }

    /// A session has ended, or did not begin, and nothing was moved.
    fn end(
        &mut self,
        migration: MigrationId,
        outcome: Outcome,
        why: impl Into<String>,
        out: &mut Vec<Effect>,
    ) {
        self.tell(Said::Ended(migration, SessionEnd::new(outcome, why)), out);
    }

    fn ask(&mut self, id: MigrationId, question: Said, out: &mut Vec<Effect>) {
        if !self.stream.ask(id, question) {
            self.restart_stream(out);
        }
    }

    fn tell(&mut self, word: Said, out: &mut Vec<Effect>) {
        if !self.stream.tell(word) {
            self.restart_stream(out);
        }
    }

    fn restart_stream(&mut self, out: &mut Vec<Effect>) {
        self.stream.disconnected();
        out.push(Effect::RestartStream);
    }
}

const NOT_WELCOMED: &str = "this agent has no connection to a coordinator yet";

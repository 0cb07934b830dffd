//! Progress bars that never run backwards.

use std::collections::BTreeMap;

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use rackferry_model::{
    Phase, counted,
    preparation::PreparedState,
    view::{Batch, Evacuation, Migration, Preparation, PreparationVm},
};

use crate::{
    render,
    units::bytes,
    waits::{self, Lines},
};

/// Bars of single VMs at a time; a terminal has few lines.
const BARS: usize = 12;
/// Steps of a bar.
const WHOLE: u64 = 1000;

/// How work that goes on is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    /// Bars on a terminal.
    Bars,
    /// Lines for a log.
    Lines,
    /// Not at all: snapshots are printed.
    Not,
}

/// A bar for the whole and one for each VM that moves.
pub struct Progress {
    lines: Option<Lines>,
    bars: MultiProgress,
    whole: ProgressBar,
    moving: BTreeMap<String, ProgressBar>,
}

impl Progress {
    /// Nothing is shown yet.
    pub fn new(shown: Shown) -> Self {
        let bars = MultiProgress::new();
        let lines = (shown == Shown::Lines).then(Lines::default);
        if shown != Shown::Bars {
            bars.set_draw_target(ProgressDrawTarget::hidden());
        }
        let whole = bars.add(ProgressBar::new(WHOLE));
        whole.set_style(style("{prefix} {bar:30} {percent:>3} % {elapsed_precise} {msg}"));
        Self { lines, bars, whole, moving: BTreeMap::new() }
    }

    /// Shows an evacuation as it stands.
    pub fn show(&mut self, evacuation: &Evacuation) {
        let totals = evacuation.totals;
        let sent = totals.counters.wire;
        let failed = totals.failed + totals.uncertain;
        let done = format!(
            "{}/{}, {} queued, {failed} failed, sent {}",
            totals.done,
            counted(totals.vms, "VM"),
            totals.queued,
            bytes(sent)
        );
        self.tell(&evacuation.id, &done, &waits::of(&evacuation.vms));
        raise(&self.whole, delivered(&evacuation.vms));
        self.show_moving(&evacuation.vms);
    }

    /// Shows a single move as it stands.
    pub fn show_one(&mut self, migration: &Migration) {
        let phase = migration.phase.to_string();
        self.tell(&migration.id, &phase, &waits::of(std::slice::from_ref(migration)));
        self.whole.set_message(message(migration));
        raise(&self.whole, delivered(std::slice::from_ref(migration)));
    }

    /// Shows a batch of moves as it stands.
    pub fn show_batch(&mut self, batch: &Batch) {
        let migrations: Vec<Migration> =
            batch.moves.iter().filter_map(|one| one.migration.clone()).collect();
        let done =
            migrations.iter().filter(|one| crate::render::evacuation::has_moved(one)).count();
        let done = format!("{done}/{}", counted(migrations.len(), "VM"));
        self.tell(batch.id.as_deref().unwrap_or_default(), &done, &waits::of(&migrations));
        raise(&self.whole, delivered(&migrations));
        self.show_moving(&migrations);
    }

    /// Shows a preparation as it stands. Each VM counts the same.
    pub fn show_preparation(&mut self, one: &Preparation) {
        let waiting = one.vms.iter().filter(|vm| vm.state == PreparedState::Waiting);
        let waits = waiting.filter_map(|vm| vm.reason.as_deref()).min().unwrap_or_default();
        self.tell(&one.id, &render::preparation::standing(one), waits);
        let share = |vm: &PreparationVm| match vm.state.0 {
            Some(PreparedState::Sending) => {
                vm.round.read_bytes as f64
                    / vm.round.total_bytes.max(vm.round.read_bytes).max(1) as f64
            }
            Some(PreparedState::Ready | PreparedState::Failed) => 1.0,
            _ => 0.0,
        };
        raise(&self.whole, one.vms.iter().map(share).sum::<f64>() / one.vms.len().max(1) as f64);
    }

    fn tell(&mut self, id: &str, done: &str, waits: &str) {
        if let Some(line) = self.lines.as_mut().and_then(|lines| lines.next(id, done, waits)) {
            rackferry_text::print::note(line);
        }
        let waits = if waits.is_empty() { String::new() } else { format!("; waits: {waits}") };
        self.whole.set_prefix(id.to_owned());
        self.whole.set_message(format!("{done}{waits}"));
    }

    fn show_moving(&mut self, migrations: &[Migration]) {
        let moving: Vec<&Migration> =
            migrations.iter().filter(|one| moves(one)).take(BARS).collect();
        self.moving.retain(|id, bar| {
            let still = moving.iter().any(|one| one.id == *id);
            if !still {
                bar.finish_and_clear();
            }
            still
        });
        for one in moving {
            let bar = self.moving.entry(one.id.clone()).or_insert_with(|| {
                let bar = self.bars.add(ProgressBar::new(WHOLE));
                bar.set_style(style("  {prefix:20} {bar:20} {percent:>3} % {msg}"));
                bar.set_prefix(one.vm.clone());
                bar
            });
            bar.set_message(message(one));
            raise(bar, one.pass1_ratio);
        }
    }

    /// Takes the bars away.
    pub fn finish(&mut self) {
        for bar in self.moving.values() {
            bar.finish_and_clear();
        }
        self.whole.finish_and_clear();
    }
}

fn style(template: &str) -> ProgressStyle {
    let style =
        ProgressStyle::with_template(template).expect("the templates are constant and right");
    style.progress_chars("=> ")
}

/// A bar goes up or stays.
fn raise(bar: &ProgressBar, ratio: f64) {
    let position = (ratio.clamp(0.0, 1.0) * WHOLE as f64) as u64;
    bar.set_position(position.max(bar.position()));
}

fn moves(one: &Migration) -> bool {
    one.started_unix_ms.is_some() && one.ended_unix_ms.is_none()
}

fn message(one: &Migration) -> String {
    let mut text = one.phase.to_string();
    if one.round > 1 {
        text.push_str(&format!(", round {}, {} left", one.round, bytes(one.remaining_bytes)));
    }
    if let Some(wait) = &one.wait_reason {
        text.push_str(": ");
        text.push_str(&render::evacuation::wait(wait));
    }
    text
}

/// How much of all memory is at its target, as far as first passes go.
fn delivered(migrations: &[Migration]) -> f64 {
    let all: f64 = migrations.iter().map(|one| one.memory_bytes as f64).sum();
    let there: f64 = migrations.iter().map(|one| one.memory_bytes as f64 * share(one)).sum();
    if all > 0.0 { there / all } else { 0.0 }
}

fn share(one: &Migration) -> f64 {
    if one.phase == Phase::Done { 1.0 } else { one.pass1_ratio.clamp(0.0, 1.0) }
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1;

    use super::*;

    fn migration(memory_bytes: u64, pass1_ratio: f64, phase: Phase) -> Migration {
        let phase = v1::Phase::from(phase).into();
        v1::Migration { memory_bytes, pass1_ratio, phase, ..Default::default() }.into()
    }

    #[test]
    fn the_whole_is_weighted_by_memory() {
        let all = [migration(300, 0.5, Phase::Copying), migration(100, 0.2, Phase::Done)];
        assert_eq!(delivered(&all), 0.625);
        assert_eq!(delivered(&[]), 0.0);
    }

    #[test]
    fn bars_never_run_backwards() {
        let bar = ProgressBar::hidden();
        raise(&bar, 0.7);
        raise(&bar, 0.2);
        assert_eq!(bar.position(), 700);
    }
}

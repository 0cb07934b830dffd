//! Preparations, which the other steps of an episode meet.

use anyhow::Result;
use serde_json::Value;

use super::Soak;
use super::patience::Patience;
use super::step::{Command, Role, Step};
use crate::real::data::Random;

/// A schedule goes on beside a preparation that takes longer.
const READY_WITHIN: Patience = Patience::seconds(20);

/// Adds commands to an episode whose work is ordered at step `work`, and is under way from step
/// `under_way` on.
pub fn add(random: &mut Random, steps: &mut Vec<Step>, work: usize, under_way: usize) {
    for command in [Command::BeginPreparation, Command::Unprepare] {
        if random.below(100) < 20 {
            let at = under_way + random.below((steps.len() - under_way + 1) as u64) as usize;
            steps.insert(at, Step::Product(command));
        }
    }
    match random.below(10) {
        0..3 => steps.insert(work, Step::Product(Command::Prepare)),
        3 => steps.insert(work, Step::Product(Command::BeginPreparation)),
        _ => {}
    }
}

impl Soak<'_> {
    /// It is refreshed so often that the later steps meet its rounds.
    pub(super) fn begin_preparation(&self) -> Result<()> {
        let (from, to) = (self.name(Role::Home), self.name(Role::Peer));
        self.cli(&format!("prepare {from} --to {to} --every 2s --detach"))
    }

    pub(super) fn prepare(&self) -> Result<()> {
        self.begin_preparation()?;
        let is_ready = || Ok(self.preparation()?["fresh_unix_ms"].is_u64());
        READY_WITHIN.wait().every_ms(500).try_until("the domain is prepared", is_ready)
    }

    /// None if no preparation is listed.
    pub(super) fn unprepare(&self) -> Option<Result<()>> {
        let preparation = self.preparation().ok()?;
        preparation["id"].as_str().map(|id| self.cli(&format!("unprepare {id}")))
    }

    fn preparation(&self) -> Result<Value> {
        Ok(self.ask(&["status"])?["preparations"][0].clone())
    }
}

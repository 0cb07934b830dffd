//! What preparations buy, how fresh they are, and the space that they take.

use rackferry_model::{counted, preparation::PreparedState, view::Preparation};
use serde::Serialize;

use super::{fields, forecast::time};
use crate::units::{bytes, first_names, millis};

/// VMs that a line names.
const NAMED: usize = 3;

/// A preparation as `status` prints it.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Readiness {
    id: String,
    sources: String,
    state: String,
    vms: String,
    /// How long an evacuation would take now, and how long unprepared.
    leaves: String,
    age: String,
    space: String,
}

impl Readiness {
    pub fn new(one: &Preparation, now_unix_ms: u64) -> Self {
        let [memory, storage] =
            [one.held.taken_memory_bytes, one.held.taken_storage_bytes].map(bytes);
        Self {
            id: one.id.clone(),
            sources: one.sources.join(", "),
            state: one.state.to_string(),
            vms: vms(one),
            leaves: leaves(one).unwrap_or_else(|| "unknown; see `rackferry plan`".to_owned()),
            age: age(one, now_unix_ms),
            space: format!("{memory} of memory and {storage} of storage at the targets"),
        }
    }
}

/// Paragraphs for `status`; empty if nothing is prepared.
pub fn summary(all: &[Preparation], now_unix_ms: u64) -> String {
    let paragraph = |one: &Preparation| {
        let Readiness { id, sources, state, vms, leaves, age, space } =
            Readiness::new(one, now_unix_ms);
        let lines = fields([("VMs", vms), ("can leave", leaves), ("age", age), ("space", space)]);
        format!("\n\nPreparation {id} of {sources}: {state}{lines}")
    };
    all.iter().map(paragraph).collect()
}

/// `in 40.0 s to 1:10; unprepared about 9:00`; none without a forecast.
pub fn leaves(one: &Preparation) -> Option<String> {
    let forecast = one.forecast.as_ref()?;
    let takes = forecast.seconds.map(|it| format!("in {} to {}", time(it.low), time(it.high)))?;
    Some(match forecast.prepared {
        Some(it) => format!("{takes}; unprepared about {}", time(it.unprepared_seconds.expected)),
        None => format!("{takes}, without prepared content"),
    })
}

fn vms(one: &Preparation) -> String {
    let ready = one.vms.iter().filter(|vm| vm.fresh_unix_ms.is_some()).count();
    let mut text = format!("{ready} of {} prepared", counted(one.vms.len(), "VM"));
    let failed = one.vms.iter().filter(|vm| vm.state == PreparedState::Failed);
    let names: Vec<&str> = failed.clone().map(|vm| vm.vm.as_str()).collect();
    if let Some(reason) = failed.clone().find_map(|vm| vm.reason.as_ref()) {
        text += &format!("; failed: {} ({reason})", first_names(&names, NAMED));
    }
    let left_out: Vec<&str> = one.left_out.iter().map(|it| it.vm.as_str()).collect();
    if !left_out.is_empty() {
        text += &format!("; left out: {}", first_names(&left_out, NAMED));
    }
    text
}

fn age(one: &Preparation, now_unix_ms: u64) -> String {
    let age = one
        .fresh_unix_ms
        .map(|fresh| format!("up to {}", millis(now_unix_ms.saturating_sub(fresh))));
    let every = one.every_ms.map(|every| format!("refreshed every {}", millis(every)));
    let ends =
        one.ends_unix_ms.map(|end| format!("ends in {}", millis(end.saturating_sub(now_unix_ms))));
    [age, every, ends].into_iter().flatten().collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use rackferry_model::{
        preparation::HeldFigures,
        view::{Estimate, EvacuationForecast, PreparationVm, PreparedForecast, Received},
    };

    use super::*;

    #[test]
    fn a_preparation_says_what_it_buys_and_what_it_lacks() {
        let ready = PreparationVm { fresh_unix_ms: Some(0), ..Default::default() };
        let failed = PreparationVm {
            vm: "db".into(),
            state: Received(Some(PreparedState::Failed)),
            reason: Some("no room".into()),
            ..Default::default()
        };
        let unprepared_seconds = Estimate { expected: 540.0, low: 400.0, high: 700.0 };
        let forecast = EvacuationForecast {
            seconds: Some(Estimate { expected: 50.0, low: 40.0, high: 70.0 }),
            prepared: Some(PreparedForecast { unprepared_seconds, ..Default::default() }),
            ..Default::default()
        };
        let one = Preparation {
            id: "prep-1".into(),
            sources: vec!["r12".into()],
            state: failed.state,
            every_ms: Some(3_600_000),
            fresh_unix_ms: Some(0),
            held: HeldFigures { taken_memory_bytes: 3 << 30, ..Default::default() },
            vms: vec![ready, failed],
            forecast: Some(forecast),
            ..Default::default()
        };
        let expected = "

Preparation prep-1 of r12: failed
  VMs         1 of 2 VMs prepared; failed: db (no room)
  can leave   in 40.0 s to 1:10; unprepared about 9:00
  age         up to 12:00; refreshed every 1:00:00
  space       3.0 GiB of memory and 0 B of storage at the targets";
        assert_eq!(summary(&[one], 720_000), expected);
    }
}

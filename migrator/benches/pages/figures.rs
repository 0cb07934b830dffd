//! What the processes have measured, and what follows from it.

use std::fmt::Write;
use std::time::Instant;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

const GIB: f64 = (1u64 << 30) as f64;

/// The figures of one process, from its first page to its last.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Figures {
    pub cpu_s: f64,
    pub wall_s: f64,
    pub wire_bytes: u64,
    /// CPU seconds by stage, as sessions count them.
    pub stages: Vec<(String, f64)>,
}

/// A measurement under way.
pub struct Meter {
    cpu_s: f64,
    wall: Instant,
}

impl Meter {
    pub fn begin() -> Self {
        Self { cpu_s: cpu_s(), wall: Instant::now() }
    }

    pub fn end(&self, wire_bytes: u64, stages: &[(&'static str, u64)]) -> Figures {
        let stages = stages.iter().map(|(name, ns)| ((*name).to_owned(), *ns as f64 / 1e9));
        Figures {
            cpu_s: cpu_s() - self.cpu_s,
            wall_s: self.wall.elapsed().as_secs_f64(),
            wire_bytes,
            stages: stages.collect(),
        }
    }
}

fn cpu_s() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Each way once: source and target of each.
pub struct Round {
    pub copy: [Figures; 2],
    pub ways: Vec<(String, [Figures; 2])>,
}

/// A way, as medians over the rounds.
#[derive(Debug, Serialize)]
pub struct Way {
    name: String,
    gib_per_s: f64,
    source_cpu_s_per_gib: f64,
    target_cpu_s_per_gib: f64,
    /// CPU time of both sides over that of the copy.
    over_copy: f64,
    /// Bytes written to the link over those of guest memory.
    sent: f64,
    source_stages: Vec<(String, f64)>,
    target_stages: Vec<(String, f64)>,
}

/// The copy, then each way.
pub fn summary(rounds: &[Round], bytes: u64) -> Vec<Way> {
    let copies: Vec<&[Figures; 2]> = rounds.iter().map(|round| &round.copy).collect();
    let ways = (0..rounds[0].ways.len()).map(|n| {
        let runs: Vec<&[Figures; 2]> = rounds.iter().map(|round| &round.ways[n].1).collect();
        way(&rounds[0].ways[n].0, &runs, &copies, bytes)
    });
    [way("copy over TLS", &copies, &copies, bytes)].into_iter().chain(ways).collect()
}

fn way(name: &str, runs: &[&[Figures; 2]], copies: &[&[Figures; 2]], bytes: u64) -> Way {
    let gib = bytes as f64 / GIB;
    let of = |figure: &dyn Fn(&[Figures; 2]) -> f64| median(runs.iter().map(|run| figure(run)));
    let cpu = |run: &[Figures; 2]| run[0].cpu_s + run[1].cpu_s;
    let stages = |side: usize| {
        let all = runs[0][side].stages.iter().enumerate();
        all.map(|(n, (stage, _))| (stage.clone(), of(&|run| run[side].stages[n].1) / gib)).collect()
    };
    Way {
        name: name.to_owned(),
        gib_per_s: gib / of(&|run| run[0].wall_s),
        source_cpu_s_per_gib: of(&|run| run[0].cpu_s) / gib,
        target_cpu_s_per_gib: of(&|run| run[1].cpu_s) / gib,
        over_copy: median(runs.iter().zip(copies).map(|(run, copy)| cpu(run) / cpu(copy))),
        sent: of(&|run| run[0].wire_bytes as f64) / bytes as f64,
        source_stages: stages(0),
        target_stages: stages(1),
    }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// For people.
pub fn table(ways: &[Way]) -> String {
    let mut out = String::from("CPU over copy  source s/GiB  target s/GiB  GiB/s  bytes sent\n");
    for way in ways {
        let Way { name, over_copy, gib_per_s, sent, .. } = way;
        let (source, target) = (way.source_cpu_s_per_gib, way.target_cpu_s_per_gib);
        let _ = writeln!(
            out,
            "{over_copy:13.2}  {source:12.2}  {target:12.2}  {gib_per_s:5.2}  {sent:10.2}  {name}"
        );
        for (side, stages) in [("source", &way.source_stages), ("target", &way.target_stages)] {
            let shown = stages.iter().filter(|(_, seconds)| *seconds >= 0.005);
            let shown: Vec<String> = shown.map(|(name, s)| format!("{name} {s:.2}")).collect();
            if !shown.is_empty() {
                let _ = writeln!(out, "{:15}of the {side}: {}", "", shown.join(", "));
            }
        }
    }
    out
}

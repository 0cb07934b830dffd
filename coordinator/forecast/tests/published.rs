//! Forecasts against published measurements of others.
//!
//! `mvm.csv` has the 2,000 live migrations of V. Kherbache, "Scheduling live-migrations of virtual
//! machines" (2016): 50 plans of 10 VMs, each carried out four times by stock QEMU between four
//! hosts of Grid'5000 (the figures of `accuracy/` in github.com/btrplace/kherbache-thesis). Every
//! guest wrote 96 MB within 2 s and 2 MB/s beside that.

use rackferry_dedup_index::{DirtyWindow, PAGE_SIZE};
use rackferry_forecast::{
    Calibration, Estimate, Forecast, Guest, Measured, Rates, Writes, forecast,
};
use rackferry_model::{Disruption, MoveOptions};

const PUBLISHED: &str = include_str!("mvm.csv");
const MB: f64 = 1e6;
/// Hosts were faster than their links of 1 Gbit/s at most.
const HOST_RATE: f64 = 1e9;

struct Row {
    memory_mb: f64,
    link_mbit: f64,
    planned: f64,
    took: [f64; 4],
}

fn rows() -> Vec<Row> {
    let row = |line: &str| {
        let numbers: Vec<f64> = line.split(',').map(|one| one.parse().expect("a number")).collect();
        let [memory_mb, link_mbit, planned, took @ ..] = &numbers[..] else { panic!("{line}") };
        Row {
            memory_mb: *memory_mb,
            link_mbit: *link_mbit,
            planned: *planned,
            took: took.try_into().expect("four runs"),
        }
    };
    PUBLISHED.lines().skip(1).map(row).collect()
}

/// Stock QEMU sends every page as it is.
fn forecast_of(row: &Row) -> Forecast {
    let page = PAGE_SIZE as f64;
    let window = |seconds: u32, mb: f64| DirtyWindow {
        milliseconds: seconds * 1000,
        pages: (mb * MB / page) as u64,
    };
    let guest = Guest {
        pages: row.memory_mb * MB / page,
        references: 0.0,
        new_bytes: Estimate::exact(row.memory_mb * MB),
        page_bytes: page,
        similar: 0.0,
        only_rung: None,
        is_prepared: false,
        writes: Writes::fit(&[window(2, 96.0), window(10, 112.0)]).expect("two windows"),
    };
    let rates = Rates {
        link: row.link_mbit / 8.0 * MB,
        host: HOST_RATE,
        passing: HOST_RATE,
        packing: f64::INFINITY,
        speed: 1.0,
    };
    let options = MoveOptions { disruption: Disruption::Allow, ..MoveOptions::default() };
    forecast(&guest, rates, &options)
}

/// How far forecasts are off, as parts of what was measured.
#[derive(Default)]
struct Errors(Vec<f64>);

impl Errors {
    fn add(&mut self, forecast: f64, measured: f64) {
        self.0.push(forecast / measured - 1.0);
    }

    /// The mean, the mean distance, and the distance that 90 of 100 keep.
    fn sum_up(&self) -> [f64; 3] {
        let count = self.0.len() as f64;
        let mut distances: Vec<f64> = self.0.iter().map(|one| one.abs()).collect();
        distances.sort_by(f64::total_cmp);
        let mean = self.0.iter().sum::<f64>() / count;
        [mean, distances.iter().sum::<f64>() / count, distances[distances.len() * 9 / 10]]
    }
}

#[test]
fn published_migrations_are_forecast() {
    let rows = rows();
    let mut calibration = Calibration::default();
    let [mut theirs, mut before, mut after] = [(); 3].map(|()| Errors::default());
    let mut held = 0;
    for run in 0..4 {
        for row in &rows {
            let (one, took) = (forecast_of(row), row.took[run]);
            let corrected = calibration.correct(&(), None, one).seconds;
            theirs.add(row.planned, took);
            before.add(one.seconds.expected, took);
            after.add(corrected.expected, took);
            held += usize::from((corrected.low..=corrected.high).contains(&took));
            calibration.observe((), &one, &Measured { seconds: took, ..Measured::default() });
        }
    }
    let all = 4 * rows.len();
    println!("{all} migrations: mean error, mean distance, 90 of 100 within");
    for (whose, errors) in [("their plans", &theirs), ("forecast", &before), ("corrected", &after)]
    {
        println!(
            "  {whose:<12} {:+.3} {:.3} {:.3}",
            errors.sum_up()[0],
            errors.sum_up()[1],
            errors.sum_up()[2]
        );
    }
    println!("  intervals that held: {:.3}", held as f64 / all as f64);
    assert_eq!(all, 2000);
    let [_, distance, _] = after.sum_up();
    assert!(distance < theirs.sum_up()[1] && distance < before.sum_up()[1] / 3.0, "{distance}");
    assert!((0.7..=0.9).contains(&(held as f64 / all as f64)));
}

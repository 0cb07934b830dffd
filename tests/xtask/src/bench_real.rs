//! `cargo xtask bench real`.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use rackferry_tests::bench::real::{self, Case, Extras, Figures, Method, Run, Summary};
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::real::{Disks, GUESTS, Load};

use crate::bench::Common;
use crate::{setup, test};

#[derive(Args)]
pub struct Arguments {
    /// Number of guests. The first four have one patch level.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=8))]
    guests: u8,
    /// Rates of the core link in each direction; `none` for no limit.
    #[arg(long, value_delimiter = ',', default_value = "1gbit", value_parser = link)]
    core: Vec<Rate>,
    #[arg(long, value_delimiter = ',', default_value = "idle,loaded")]
    load: Vec<Load>,
    #[arg(long, value_delimiter = ',', default_value = "shared")]
    disks: Vec<Disks>,
    /// Methods to run; one may be repeated. `prepared` and `back` run only if they are named.
    #[arg(long, value_delimiter = ',')]
    #[arg(default_value = "rackferry,bytes,tls,multifd,zstd3,zstd9,parallel")]
    only: Vec<Method>,
    /// Run the methods so many times; ratios are of medians.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Instead, compare one dedup domain with those of so many projects, whose images are public.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["only", "rounds", "forecasts"])]
    #[arg(value_parser = clap::value_parser!(u8).range(2..=8))]
    projects: Option<u8>,
    /// Instead, compare plans with so many evacuations of differing guests, links and loads.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["guests", "core", "load", "disks", "only", "rounds"])]
    forecasts: Option<u64>,
    /// Seed of the first of these.
    #[arg(long, default_value_t = 1, requires = "forecasts")]
    seed: u64,
    /// Hold the agents of these to half of their part of the CPUs; needs cgroup v1.
    #[arg(long, requires = "forecasts")]
    half_speed: bool,
    /// Append each run to this file as it ends, as a line of JSON.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["projects", "forecasts"])]
    append: Option<PathBuf>,
    /// Run nothing, and sum up the runs in these files of --append or --json.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    #[arg(conflicts_with_all = ["projects", "forecasts", "append", "json"])]
    from: Vec<PathBuf>,
    /// Write a chart of bytes and time as SVG.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["projects", "forecasts"])]
    svg: Option<PathBuf>,
    #[command(flatten)]
    extras: Extras,
    #[command(flatten)]
    common: Common,
}

fn link(text: &str) -> Result<Rate> {
    if text == "none" { Ok(real::UNLIMITED) } else { text.parse() }
}

pub fn run(arguments: &Arguments) -> Result<()> {
    if !arguments.from.is_empty() {
        let read = |path: &PathBuf| {
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
        };
        let json = arguments.from.iter().map(read).collect::<Result<String>>()?;
        return sum_up(arguments, &json);
    }
    if !arguments.common.as_is {
        setup::for_first_real_guests(
            arguments.forecasts.map_or(arguments.guests.into(), |_| GUESTS.len()),
        )?;
        if arguments.disks.contains(&Disks::Ceph) {
            setup::for_network()?;
        }
        test::build_daemons()?;
    }
    let (all, failed) = match (arguments.forecasts, arguments.projects) {
        (Some(count), _) => (forecasts(arguments, count)?, 0),
        (None, Some(count)) => (projects(arguments, count)?, 0),
        (None, None) => compare(arguments)?,
    };
    if arguments.common.json {
        println!("{}", serde_json::to_string_pretty(&all)?);
    }
    let errors: Vec<_> = all.iter().flat_map(|one| &one.answers.errors).collect();
    ensure!(errors.is_empty(), "clients have seen errors: {errors:#?}");
    ensure!(failed == 0, "{failed} runs have failed, and are left out of the tables");
    Ok(())
}

/// Each load on each link.
fn cases(arguments: &Arguments) -> Vec<Case> {
    let guests = &GUESTS[..usize::from(arguments.guests)];
    let mut cases = Vec::new();
    for &load in &arguments.load {
        cases.extend(arguments.core.iter().map(|&core| Case {
            guests: guests.to_vec(),
            load,
            core,
        }));
    }
    cases
}

fn title(case: &Case, disks: Disks) -> String {
    let (guests, load, core) = (case.guests.len(), case.load, case.link());
    format!("\n{guests} real guests, {load:?}, {disks:?} disks, core link {core}").to_lowercase()
}

/// Also returns how many runs have failed.
fn compare(arguments: &Arguments) -> Result<(Vec<Figures>, usize)> {
    let cases = cases(arguments);
    let mut runs = Vec::new();
    for &disks in &arguments.disks {
        for case in (0..arguments.rounds).flat_map(|_| &cases) {
            runs.extend(arguments.only.iter().map(|&method| Run {
                case: case.clone(),
                disks,
                method,
            }));
        }
    }
    let open = |path: &PathBuf| {
        let file = File::options().create(true).append(true).open(path);
        file.with_context(|| format!("cannot open {}", path.display()))
    };
    let file = arguments.append.as_ref().map(open).transpose()?;
    let all = real::run_all(&runs, &arguments.extras, |one| {
        eprintln!("bench: {one}; set-up {:.0} s", one.setup_seconds);
        if let Some(mut file) = file.as_ref() {
            writeln!(file, "{}", serde_json::to_string(one)?)?;
        }
        Ok(())
    })?;
    ensure!(!all.is_empty(), "no run has succeeded");
    for &disks in &arguments.disks {
        for case in &cases {
            let is_of_case = |one: &&Figures| {
                (one.disks, one.load) == (disks, case.load) && one.core == case.link()
            };
            let methods: Vec<_> = all.iter().filter(is_of_case).cloned().collect();
            show(arguments, &format!("{}\n{}", title(case, disks), real::comparison(&methods)));
        }
    }
    sum_up(arguments, &serde_json::to_string(&all)?)?;
    let failed = runs.len() - all.len();
    Ok((all, failed))
}

fn sum_up(arguments: &Arguments, json: &str) -> Result<()> {
    let summary = Summary::read(json)?;
    let tables = [summary.figures(), summary.ratios(), summary.prepared()].join("\n\n");
    show(arguments, &format!("\n{}", tables.trim_end()));
    arguments.svg.as_ref().map_or(Ok(()), |path| summary.chart(path))
}

fn projects(arguments: &Arguments, count: u8) -> Result<Vec<Figures>> {
    let mut all = Vec::new();
    for &disks in &arguments.disks {
        for case in cases(arguments) {
            let run = |tenants| real::of_tenants(&case, disks, tenants).inspect(progress);
            let both = [run(1)?, run(count.into())?];
            show(arguments, &format!("{}\n{}", title(&case, disks), real::tenants(&both, count)));
            all.extend(both);
        }
    }
    Ok(all)
}

fn forecasts(arguments: &Arguments, count: u64) -> Result<Vec<Figures>> {
    let cases: Vec<_> = (0..count).map(|number| Case::random(arguments.seed + number)).collect();
    real::series(&cases, arguments.half_speed, progress)
        .inspect(|all| show(arguments, &real::forecasts(all)))
}

fn progress(one: &Figures) {
    eprintln!("bench: {one}");
}

fn show(arguments: &Arguments, table: &str) {
    if arguments.common.json { eprintln!("{table}") } else { println!("{table}") }
}

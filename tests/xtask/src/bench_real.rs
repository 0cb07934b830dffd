//! `cargo xtask bench real`.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use rackferry_tests::bench::real::{self, Case, Figures, Method};
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::real::{Disks, GUESTS, Load};

use crate::bench::Common;
use crate::{setup, test};

#[derive(Args)]
pub struct Arguments {
    /// Number of guests. The first four have one patch level.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=8))]
    guests: u8,
    /// Rate of the core link in each direction.
    #[arg(long, default_value = "1gbit")]
    core: Rate,
    #[arg(long, value_delimiter = ',', default_value = "idle,loaded")]
    load: Vec<Load>,
    #[arg(long, default_value = "shared")]
    disks: Disks,
    /// Methods to run; one may be repeated.
    #[arg(long, value_delimiter = ',', default_value = "rackferry,multifd,parallel")]
    only: Vec<Method>,
    /// Run the methods so many times; ratios are of medians.
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// Also measure the way back to a rack that has kept its images, after so many seconds.
    #[arg(long, value_name = "SECONDS", requires = "disks")]
    back: Option<u64>,
    /// Instead, compare one dedup domain with those of so many projects, whose images are public.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["only", "rounds", "back", "forecasts"])]
    #[arg(value_parser = clap::value_parser!(u8).range(2..=8))]
    projects: Option<u8>,
    /// Instead, compare plans with so many evacuations of differing guests, links and loads.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["guests", "core", "load", "disks", "only", "rounds"])]
    forecasts: Option<u64>,
    /// Seed of the first of these.
    #[arg(long, default_value_t = 1, requires = "forecasts")]
    seed: u64,
    #[command(flatten)]
    common: Common,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    if !arguments.common.as_is {
        setup::for_first_real_guests(
            arguments.forecasts.map_or(arguments.guests.into(), |_| GUESTS.len()),
        )?;
        test::build_daemons()?;
    }
    let all = match arguments.forecasts {
        Some(count) => forecasts(arguments, count)?,
        None => compare(arguments)?,
    };
    if arguments.common.json {
        println!("{}", serde_json::to_string_pretty(&all)?);
    }
    let errors: Vec<_> = all.iter().flat_map(|one| &one.answers.errors).collect();
    ensure!(errors.is_empty(), "clients have seen errors: {errors:#?}");
    Ok(())
}

fn compare(arguments: &Arguments) -> Result<Vec<Figures>> {
    let Arguments { guests, core, disks, .. } = *arguments;
    let mut all = Vec::new();
    for &load in &arguments.load {
        let case = Case { guests: GUESTS[..guests.into()].to_vec(), load, core };
        let title = format!("{guests} real guests, {load:?}, {disks:?} disks, core link {core}");
        if let Some(count) = arguments.projects {
            let run = |tenants| real::of_tenants(&case, disks, tenants).inspect(progress);
            let both = [run(1)?, run(count.into())?];
            show(
                arguments,
                &format!("\n{}\n{}", title.to_lowercase(), real::tenants(&both, count)),
            );
            all.extend(both);
            continue;
        }
        let run = |method: &Method| real::run(&case, disks, *method).inspect(progress);
        let methods =
            arguments.only.repeat(arguments.rounds).iter().map(run).collect::<Result<Vec<_>>>()?;
        show(arguments, &format!("\n{}\n{}", title.to_lowercase(), real::comparison(&methods)));
        if let Some(seconds) = arguments.back {
            let bytes = real::way_back(&case, Duration::from_secs(seconds))?;
            show(
                arguments,
                &format!("the way back after {seconds} s: {:.1} MB", bytes as f64 / 1e6),
            );
        }
        all.extend(methods);
    }
    Ok(all)
}

fn forecasts(arguments: &Arguments, count: u64) -> Result<Vec<Figures>> {
    let cases: Vec<_> = (0..count).map(|number| Case::random(arguments.seed + number)).collect();
    real::series(&cases, progress).inspect(|all| show(arguments, &real::forecasts(all)))
}

fn progress(one: &Figures) {
    eprintln!("bench: {:?} moved {} in {:.1} s", one.method, one.guests.join(" "), one.seconds);
}

fn show(arguments: &Arguments, table: &str) {
    if arguments.common.json { eprintln!("{table}") } else { println!("{table}") }
}

//! `cargo xtask soak`.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use rackferry_tests::trials::soak::{self, Options, Tally};

#[derive(Args)]
pub struct Arguments {
    /// The first seed. Even seeds have a shared disk, odd ones a local disk.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// How many seeds are run, each on a new site.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Episodes of each seed.
    #[arg(long, default_value_t = 10)]
    episodes: usize,
    /// Leave out so many episodes, to repeat a later one sooner.
    #[arg(long, value_name = "EPISODES", default_value_t = 0)]
    skip: usize,
    /// Folder with the programs to try, such as those of a release. Nothing is set up or built.
    #[arg(long, value_name = "FOLDER")]
    programs: Option<PathBuf>,
}

pub fn run(Arguments { seed, seeds, episodes, skip, programs }: Arguments) -> Result<()> {
    crate::test::prepare(programs.is_some())?;
    let programs = programs.map(|folder| folder.canonicalize()).transpose()?;
    let (mut tally, mut failed) = (Tally::new(), Vec::new());
    for seed in seed..seed.saturating_add(seeds) {
        let options = Options { seed, skip, episodes, programs: programs.clone() };
        if let Err(error) = soak::run(&options, &mut tally) {
            println!("VIOLATION in {error:#}");
            failed.push(seed);
        }
    }
    println!("{:26} {:>5}  met a migration or a backup", "step", "done");
    for (kind, [done, met]) in &tally {
        println!("{kind:26} {done:5}  {met:5}");
    }
    println!("{} steps", tally.values().map(|[done, _]| done).sum::<usize>());
    ensure!(failed.is_empty(), "these seeds failed: {failed:?}");
    Ok(())
}

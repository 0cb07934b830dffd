//! `cargo xtask soak`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use rackferry_tests::trials::soak::{self, Options, Tally};

use crate::run::{cargo, root, run as run_command, target};
use crate::test::daemons;

const VIOLATION: &str = "VIOLATION in ";
const TALLY: &str = "tally.json";

#[derive(Args)]
pub struct Arguments {
    /// The first seed. A seed also chooses the kind of the disk.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// The disk is a clone at Ceph, whatever the seed.
    #[arg(long)]
    ceph: bool,
    /// How many seeds are run, each on a new site.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Episodes of each seed.
    #[arg(long, default_value_t = 10)]
    episodes: usize,
    /// Leave out so many episodes, to repeat a later one sooner.
    #[arg(long, value_name = "EPISODES", default_value_t = 0)]
    skip: usize,
    /// Seeds that run at the same time.
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Begin no episode after so many seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// Folder with the programs to try, such as those of a release; default: a debug build, which
    /// has hold points. With a folder, nothing is set up or built.
    #[arg(long, value_name = "FOLDER")]
    programs: Option<PathBuf>,
    /// Folder with the programs of a release: each site begins with them, and is upgraded.
    #[arg(long, value_name = "FOLDER")]
    upgrade_from: Option<PathBuf>,
    /// Folder for each seed's steps, and for the daemons' logs after a violation; default: `soak`
    /// in the target folder.
    #[arg(long, value_name = "FOLDER")]
    logs: Option<PathBuf>,
    /// Only print the schedules.
    #[arg(long)]
    list: bool,
    /// Only print the sum of all seeds whose logs lie below this folder, also of several runs.
    #[arg(long, value_name = "FOLDER")]
    sum: Option<PathBuf>,
    /// This process is the one that runs the seed.
    #[arg(long, hide = true)]
    inside: bool,
}

impl Arguments {
    fn options(&self, seed: u64) -> Options {
        Options {
            seed,
            is_at_ceph: self.ceph,
            skip: self.skip,
            episodes: self.episodes,
            until: self.seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds)),
            programs: self.programs.clone(),
            upgrade_from: self.upgrade_from.clone(),
            logs: self.logs.clone(),
        }
    }

    /// Runs a seed in namespaces of its own, because agents report every QEMU that they can see.
    fn isolated(&self, seed: u64, seconds: Option<u64>, logs: &Path) -> Result<Tally> {
        let logs = logs.join(format!("seed-{seed}"));
        if logs.exists() {
            fs::remove_dir_all(&logs)?;
        }
        fs::create_dir_all(&logs)?;
        let mut command = Command::new(root().join("tests/support/isolated.sh"));
        command.arg(std::env::current_exe()?).args(["soak", "--inside", "--logs"]).arg(&logs);
        command.args([format!("--seed={seed}"), format!("--skip={}", self.skip)]);
        command.arg(format!("--episodes={}", self.episodes));
        command.args(self.ceph.then_some("--ceph"));
        command.args(seconds.map(|seconds| format!("--seconds={seconds}")));
        for (option, folder) in
            [("--programs", &self.programs), ("--upgrade-from", &self.upgrade_from)]
        {
            if let Some(folder) = folder {
                command.arg(option).arg(folder.canonicalize()?);
            }
        }
        let steps = File::create(logs.join("steps.log"))?;
        let has_passed = command.stdout(steps.try_clone()?).stderr(steps).status()?.success();
        // A process that was killed leaves none.
        let mut tally = sum_below(&logs)?;
        (tally.seeds, tally.violations) = ([seed].into(), usize::from(!has_passed));
        fs::write(logs.join(TALLY), serde_json::to_vec(&tally)?)?;
        let steps = fs::read_to_string(logs.join("steps.log"))?;
        let violation = steps.find(VIOLATION).map_or("", |at| &steps[at..]);
        let result = if has_passed { "passed" } else { "FAILED" };
        println!("seed {seed} {result} after {} steps; see {}", tally.steps(), logs.display());
        print!("{violation}");
        Ok(tally)
    }
}

fn sum_below(folder: &Path) -> Result<Tally> {
    let mut sum = Tally::default();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            sum.merge(sum_below(&path)?);
        } else if path.ends_with(TALLY) {
            sum.merge(serde_json::from_slice(&fs::read(path)?)?);
        }
    }
    Ok(sum)
}

pub fn run(mut arguments: Arguments) -> Result<()> {
    if let Some(folder) = &arguments.sum {
        println!("{}", sum_below(folder)?);
        return Ok(());
    }
    let seeds = arguments.seed..arguments.seed.saturating_add(arguments.seeds);
    if arguments.list {
        seeds.flat_map(|seed| arguments.options(seed).schedule()).for_each(|it| println!("{it}"));
        return Ok(());
    }
    let logs =
        std::path::absolute(arguments.logs.clone().unwrap_or_else(|| target().join("soak")))?;
    if arguments.inside {
        let mut tally = Tally::default();
        let done = soak::run(&arguments.options(arguments.seed), &mut tally);
        fs::write(logs.join(TALLY), serde_json::to_vec(&tally)?)?;
        if let Err(error) = done {
            println!("{VIOLATION}{error:#}");
            std::process::exit(1);
        }
        return Ok(());
    }
    if arguments.programs.is_none() {
        crate::setup::run()?;
        if arguments.ceph {
            crate::setup::for_network()?;
        }
        run_command(cargo(["build", "--quiet"]).args(daemons()))?;
        arguments.programs = Some(target().join("debug"));
    }
    let (began, next) = (Instant::now(), AtomicU64::new(seeds.start));
    let results = Mutex::new((Tally::default(), Vec::<u64>::new()));
    let job = || loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        let left = arguments.seconds.map(|all| all.saturating_sub(began.elapsed().as_secs()));
        if !seeds.contains(&seed) || left == Some(0) {
            return anyhow::Ok(());
        }
        let tally = arguments.isolated(seed, left, &logs)?;
        let (sum, failed) = &mut *results.lock().expect("adding does not panic");
        failed.extend((tally.violations > 0).then_some(seed));
        sum.merge(tally);
    };
    thread::scope(|scope| {
        let jobs: Vec<_> = (0..arguments.jobs.max(1)).map(|_| scope.spawn(job)).collect();
        jobs.into_iter().try_for_each(|job| job.join().expect("a job does not panic"))
    })?;
    let (tally, failed) = results.into_inner()?;
    let minutes = began.elapsed().as_secs_f64() / 60.0;
    println!("{tally} in {minutes:.1} min: {:.0} steps a minute", tally.steps() as f64 / minutes);
    ensure!(failed.is_empty(), "these seeds failed: {failed:?}");
    Ok(())
}

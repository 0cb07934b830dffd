//! Runs jobs in parallel, one per CPU.

use std::{
    num::NonZero,
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

use indicatif::{ProgressBar, ProgressStyle};
use rackferry_traffic::{
    admission::Impossible,
    run::Outcome,
    scenario::Scenario,
    study::{Job, Questions, Study},
};

/// Runs everything that a study needs. A progress bar shows how far it is, if there is a terminal.
pub fn study(scenario: &Scenario, questions: Questions) -> Result<Study, Impossible> {
    let jobs = Job::all(scenario, questions);
    let results: Vec<OnceLock<Result<Outcome, Impossible>>> =
        jobs.iter().map(|_| OnceLock::new()).collect();
    let bar = ProgressBar::new(jobs.len() as u64);
    if let Ok(style) = ProgressStyle::with_template("{bar:30} {pos} of {len} runs, {eta} left") {
        bar.set_style(style);
    }
    let next = AtomicUsize::new(0);
    let processors = thread::available_parallelism().map_or(1, NonZero::get);
    thread::scope(|scope| {
        for _ in 0..processors.min(jobs.len()) {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Relaxed);
                    let (Some(job), Some(result)) = (jobs.get(number), results.get(number)) else {
                        return;
                    };
                    // Each number is taken once: the place is empty.
                    let _ = result.set(job.run());
                    bar.inc(1);
                }
            });
        }
    });
    bar.finish_and_clear();
    let results = results.into_iter().filter_map(OnceLock::into_inner).collect();
    Study::of(scenario, jobs, results)
}

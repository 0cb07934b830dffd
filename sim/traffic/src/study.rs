//! Groups of runs that answer one question: other seeds, strategies, failed links, rates and memory
//! contents.
//!
//! A [`Study`] is made of [`Job`]s that do not depend on each other; whoever has threads runs them
//! side by side.

use rackferry_fleet::LinkLimit;
use serde::Serialize;

use crate::{
    admission::Impossible,
    run::{Outcome, Saving, percentile, run},
    scenario::Scenario,
    strategy::Strategy,
};

/// What is asked of a scenario, beside its answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Questions {
    /// How other strategies do.
    pub strategies: bool,
    /// What if an uplink of an emptied rack is down.
    pub failures: bool,
    /// How it depends on links and their limits.
    pub links: bool,
    /// How it depends on what VMs have in common.
    pub contents: bool,
}

impl Questions {
    /// All of them.
    pub const fn everything() -> Self {
        Self { strategies: true, failures: true, links: true, contents: true }
    }
}

/// Why a run is made.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Answer,
    Strategy,
    Without(String),
    Links { oversubscription: u32, limit: u8 },
    Contents { shared: u64 },
}

/// One run.
#[derive(Clone, Debug)]
pub struct Job {
    part: Part,
    scenario: Scenario,
    strategy: Strategy,
    seed: u64,
}

/// Network cards of a rack over its uplinks, and limits of links in percent, that are tried.
const OVERSUBSCRIPTIONS: [u32; 5] = [1, 2, 4, 8, 16];
const LIMITS: [u8; 6] = [10, 20, 30, 50, 75, 100];
/// Parts of the memory in use that VMs of an image share, percent: none, two published testbeds, a
/// template.
const SHARED: [u64; 6] = [0, 15, 30, 47, 67, 92];
/// Uplinks that are taken away at most, one at a time.
const FAILURES: usize = 16;
/// Up to so much longer than without any limit is as good as without it.
const KNEE: f64 = 1.1;

impl Job {
    /// Everything that has to be run.
    pub fn all(scenario: &Scenario, questions: Questions) -> Vec<Self> {
        let first = &scenario.strategies[0];
        let job = |part, scenario: &Scenario, strategy: &Strategy, seed| Self {
            part,
            scenario: scenario.clone(),
            strategy: strategy.clone(),
            seed,
        };
        let seeds = 0..scenario.seeds;
        let mut jobs: Vec<Self> =
            seeds.map(|seed| job(Part::Answer, scenario, first, seed)).collect();
        if questions.strategies {
            let others = scenario.strategies.iter().skip(1);
            jobs.extend(others.map(|strategy| job(Part::Strategy, scenario, strategy, 0)));
        }
        if questions.failures {
            let emptied = |end: &String| scenario.racks_emptied().any(|rack| rack == end);
            let uplinks =
                scenario.site.links.iter().filter(|link| emptied(&link.a) || emptied(&link.b));
            for link in uplinks.take(FAILURES) {
                let without = scenario.without(&link.name);
                jobs.push(job(Part::Without(link.name.clone()), &without, first, 0));
            }
        }
        if questions.links && scenario.oversubscription().is_some() {
            for oversubscription in OVERSUBSCRIPTIONS {
                for limit in LIMITS {
                    let mut other = scenario.with_oversubscription(oversubscription.into());
                    other.moves.link_limit = Some(LinkLimit::Percent(limit));
                    jobs.push(job(Part::Links { oversubscription, limit }, &other, first, 0));
                }
            }
        }
        // What was recorded is as it is.
        if questions.contents && scenario.vms.iter().all(|kind| kind.recorded.is_none()) {
            for shared in SHARED {
                let other = scenario.with_shared(shared);
                jobs.push(job(Part::Contents { shared }, &other, first, 0));
            }
        }
        jobs
    }

    pub fn run(&self) -> Result<Outcome, Impossible> {
        run(&self.scenario, &self.strategy, self.seed)
    }
}

/// How long it takes over other links.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct LinkCase {
    /// Network cards of a rack over its uplinks.
    pub oversubscription: u32,
    /// What moves may put on a link, percent.
    pub limit_percent: u8,
    /// Until the racks are empty; none: they do not get empty.
    pub seconds: Option<f64>,
    /// The largest part that tenants lose on any link.
    pub tenants_lost: f64,
}

/// How it goes with other contents.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct ContentCase {
    /// The percentage of the memory in use that VMs of an image share.
    pub shared_percent: u64,
    /// Until the racks are empty; none: they do not get empty.
    pub seconds: Option<f64>,
    /// Bytes on links between racks.
    pub core_bytes: u64,
}

/// How it goes without a link.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FailureCase {
    /// The link that is down.
    pub link: String,
    /// Until the racks are empty; none: they do not get empty.
    pub seconds: Option<f64>,
    /// The largest part that tenants lose on any link.
    pub tenants_lost: f64,
}

/// Everything that was found out.
#[derive(Clone, Debug, Serialize)]
pub struct Study {
    /// The scenario's name.
    pub name: String,
    /// Until when the racks shall be empty, seconds.
    pub deadline_seconds: Option<f64>,
    /// The answer in short.
    pub answer: Answer,
    /// Runs with the first strategy, by seed.
    pub runs: Vec<Outcome>,
    /// One run with each other strategy.
    pub others: Vec<Outcome>,
    /// Each uplink of an emptied rack down.
    pub failures: Vec<FailureCase>,
    /// Other links.
    pub links: Vec<LinkCase>,
    /// Other contents.
    pub contents: Vec<ContentCase>,
}

/// Can it be done?
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// In every run.
    Yes,
    /// In so many runs that it may be relied on less than wished: not in all.
    Perhaps,
    /// In no run.
    No,
}

/// The answer in short. Times in seconds; low and high are the ends of the middle 80 % of the runs.
#[derive(Clone, Debug, Serialize)]
pub struct Answer {
    /// Whether the racks get empty, and in time if there is a deadline.
    pub verdict: Verdict,
    /// The part of the runs in which it was so.
    pub probability: f64,
    /// Until the racks are empty: median.
    pub seconds: f64,
    /// 10 % of the runs were faster.
    pub seconds_low: f64,
    /// 10 % of the runs were slower.
    pub seconds_high: f64,
    /// VMs that leave.
    pub vms: usize,
    /// The most VMs that stayed behind in any run.
    pub left_behind: usize,
    /// Bytes on links between racks: median.
    pub core_bytes: f64,
    /// Against stock QEMU, in the run that has those bytes.
    pub saving: Saving,
    /// The link that comes nearest to what it may carry.
    pub busiest_link: String,
    /// The largest part that tenants lose on any link, in any run.
    pub tenants_lost: f64,
    /// The largest part that tenants lose at the worst moment.
    pub tenants_lost_most: f64,
    /// Stops of VMs: median, 99th percentile and the longest, milliseconds.
    pub stop_ms: [f64; 3],
}

impl Study {
    /// Puts the results of all jobs together; they are in the order of [`Job::all`].
    pub fn of(
        scenario: &Scenario,
        jobs: Vec<Job>,
        results: Vec<Result<Outcome, Impossible>>,
    ) -> Result<Self, Impossible> {
        let mut runs = Vec::new();
        let mut others = Vec::new();
        let mut failures = Vec::new();
        let mut links = Vec::new();
        let mut contents = Vec::new();
        for (job, outcome) in jobs.into_iter().zip(results) {
            let outcome = outcome?;
            let seconds = outcome.emptied().then_some(outcome.seconds);
            let tenants_lost = outcome.tenants_lost();
            match job.part {
                Part::Answer => runs.push(outcome),
                Part::Strategy => others.push(outcome),
                Part::Without(link) => failures.push(FailureCase { link, seconds, tenants_lost }),
                Part::Links { oversubscription, limit: limit_percent } => {
                    links.push(LinkCase { oversubscription, limit_percent, seconds, tenants_lost });
                }
                Part::Contents { shared: shared_percent } => {
                    let core_bytes = outcome.bytes.total();
                    contents.push(ContentCase { shared_percent, seconds, core_bytes });
                }
            }
        }
        Ok(Self {
            name: scenario.name.clone(),
            deadline_seconds: scenario.deadline_ns.map(|ns| ns as f64 / 1e9),
            answer: answer(scenario.deadline_ns, &runs),
            runs,
            others,
            failures,
            links,
            contents,
        })
    }

    /// The least limit at which an oversubscription costs hardly any time, percent.
    pub fn knee(&self, oversubscription: u32) -> Option<u8> {
        let row = || self.links.iter().filter(|case| case.oversubscription == oversubscription);
        let best = row().filter_map(|case| case.seconds).reduce(f64::min)?;
        let good = row().filter(|case| case.seconds.is_some_and(|s| s <= best * KNEE));
        good.map(|case| case.limit_percent).min()
    }
}

fn answer(deadline_ns: Option<u64>, runs: &[Outcome]) -> Answer {
    let sorted = |of: &dyn Fn(&Outcome) -> f64| {
        let mut values: Vec<f64> = runs.iter().map(of).collect();
        values.sort_unstable_by(f64::total_cmp);
        values
    };
    let done = |run: &&Outcome| deadline_ns.map_or(run.emptied(), |deadline| run.keeps(deadline));
    let good = runs.iter().filter(done).count();
    let seconds = sorted(&|run| run.seconds);
    let most = |of: &dyn Fn(&Outcome) -> f64| sorted(of).last().copied().unwrap_or(0.0);
    let core_bytes = percentile(&sorted(&|run| run.bytes.total() as f64), 50);
    let median = runs.iter().min_by_key(|run| run.bytes.total().abs_diff(core_bytes as u64));
    Answer {
        verdict: match good {
            all if all == runs.len() => Verdict::Yes,
            0 => Verdict::No,
            _ => Verdict::Perhaps,
        },
        probability: good as f64 / runs.len().max(1) as f64,
        seconds: percentile(&seconds, 50),
        seconds_low: percentile(&seconds, 10),
        seconds_high: percentile(&seconds, 90),
        vms: runs.first().map_or(0, |run| run.vms),
        left_behind: runs.iter().map(|run| run.vms - run.moved).max().unwrap_or(0),
        core_bytes,
        saving: median.map(|run| run.saving).unwrap_or_default(),
        busiest_link: runs
            .first()
            .and_then(Outcome::busiest)
            .map_or_else(|| "none".to_owned(), |lane| lane.name.clone()),
        tenants_lost: most(&Outcome::tenants_lost),
        tenants_lost_most: most(&|run| {
            run.lanes.iter().map(|lane| lane.tenants_lost_most).fold(0.0, f64::max)
        }),
        stop_ms: [50, 99, 100].map(|percent| percentile(&sorted(&|r| r.stop_ms(percent)), 50)),
    }
}

//! Chooses among plans by their forecasts.

use std::collections::BTreeMap;

use rackferry_fleet::{Compress, Dedup, LinkDirection, Plan, Refusal, Survey};
use rackferry_planner::{Memories, Problem, Solution, choose};

use super::{Class, PlanForecast, Thriftiest, cpus::count_cores};
use crate::alone::{host_rate, vm_rate};
use crate::{Calibration, FIXED_SECONDS, Forecast, LINK_RATE, Measurements, diverges};

/// The inputs of a plan beside the fleet's survey.
pub struct Planning<'a, M> {
    pub memories: &'a M,
    /// Otherwise VMs are placed by free memory alone.
    pub by_content: bool,
    pub dedup: Dedup,
    pub calibration: Calibration<Class>,
}

impl<M: Measurements> Planning<'_, M> {
    /// The best of the planner's plans.
    pub fn plan(
        &self,
        mut survey: Survey,
        prefer_bytes: bool,
    ) -> Result<(Plan, PlanForecast), Refusal> {
        count_cores(&mut survey, self.memories);
        survey.settle_doubts();
        let problem = Problem { prefer_bytes, ..problem(&survey, self.memories) };
        let solutions = match self.around_prepared(&survey, &problem) {
            Some(solutions) => solutions,
            None => self.solutions(&survey, &problem)?,
        };
        let mut plans = Vec::new();
        for solution in solutions {
            let forecast = PlanForecast::new(
                &survey,
                self.memories,
                &problem,
                &solution,
                self.dedup,
                &self.calibration,
            );
            plans.push((solution, forecast));
        }
        let takes = |(_, PlanForecast { all, .. }): &(_, PlanForecast)| {
            (all.core_bytes.expected, all.seconds.expected)
        };
        let all: Vec<(f64, f64)> = plans.iter().map(takes).collect();
        let best = choose(&all, prefer_bytes);
        let (bytes, seconds) = all[best];
        let thrifty = choose(&all, true);
        let (least, longer) = self
            .with_fewest_bytes(&survey, &problem, &plans[thrifty].0)
            .map_or(all[thrifty], |it| (it.core_bytes.expected, it.seconds.expected));
        let thriftiest = Thriftiest { saved_bytes: bytes - least, more_seconds: longer - seconds };
        let (solution, mut forecast) = plans.swap_remove(best);
        forecast.thriftiest =
            Some(thriftiest).filter(|other| other.saved_bytes > 0.0 && other.more_seconds > 0.0);
        Ok((survey.plan(&solution.hosts, solution.order), forecast))
    }

    /// The solutions that are worth a forecast.
    fn solutions(&self, survey: &Survey, problem: &Problem) -> Result<Vec<Solution>, Refusal> {
        // Where contents are not looked for in the whole rack, it does not matter which VMs come to
        // it.
        let mut solutions = match (self.by_content, self.dedup) {
            (true, Dedup::Rack) => rackferry_planner::plans(problem)?,
            _ => vec![rackferry_planner::plan_by_memory(problem)?],
        };
        solutions.iter_mut().for_each(|solution| survey.gather(&mut solution.hosts));
        Ok(solutions)
    }

    /// Those in which prepared VMs keep their targets; none if no VM does.
    fn around_prepared(&self, survey: &Survey, whole: &Problem) -> Option<Vec<Solution>> {
        let (kept, rest) = survey.around_prepared()?;
        let others = Problem { prefer_bytes: whole.prefer_bytes, ..problem(&rest, self.memories) };
        let placements = if rest.leaving.is_empty() {
            vec![Vec::new()]
        } else {
            self.solutions(&rest, &others).ok()?.into_iter().map(|it| it.hosts).collect()
        };
        let assess = |hosts| rackferry_planner::assess(whole, &kept.with(hosts));
        let solutions: Vec<Solution> = placements.into_iter().filter_map(assess).collect();
        (!solutions.is_empty()).then_some(solutions)
    }

    /// The forecast of a solution as `--prefer bytes` compresses; none if it does so already.
    fn with_fewest_bytes(
        &self,
        survey: &Survey,
        problem: &Problem,
        solution: &Solution,
    ) -> Option<Forecast> {
        survey.leaving.iter().find(|one| one.manner.options.compress == Compress::Zstd)?;
        let mut survey = survey.clone();
        survey.leaving.iter_mut().for_each(|one| one.manner.options.prefer_bytes());
        let Self { memories, dedup, calibration, .. } = self;
        Some(PlanForecast::new(&survey, *memories, problem, solution, *dedup, calibration).all)
    }

    /// The forecast of a given plan; none if it is no longer possible.
    pub fn assess(&self, mut survey: Survey, plan: &Plan) -> Option<PlanForecast> {
        let moves = plan.moves.iter().map(|step| (&step.vm, &step.target));
        let targets: BTreeMap<_, _> = moves.collect();
        // The plan may leave VMs out that could move by now.
        survey.leaving.retain(|one| targets.contains_key(&one.demand.vm));
        let hosts = survey.leaving.iter().map(|one| targets.get(&one.demand.vm).copied());
        let hosts: Vec<_> = hosts.map(|host| host.cloned()).collect::<Option<_>>()?;
        count_cores(&mut survey, self.memories);
        let problem = problem(&survey, self.memories);
        let solution = rackferry_planner::assess(&problem, &hosts)?;
        Some(PlanForecast::new(
            &survey,
            self.memories,
            &problem,
            &solution,
            self.dedup,
            &self.calibration,
        ))
    }
}

/// What there is to plan.
pub fn problem(survey: &Survey, contents: &impl Memories) -> Problem {
    let mut problem = Problem::new(survey, contents, host_rate(survey.cores), |one, content| {
        diverges(one.demand.memory_bytes, content, &one.manner.options)
    });
    problem.pace.fixed_seconds = FIXED_SECONDS;
    problem.pace.vm_rates =
        survey.leaving.iter().map(|one| vm_rate(one.demand.memory_bytes, survey.cores)).collect();
    problem
}

/// What moves may put on a lane, bytes per second.
pub fn rate(survey: &Survey, lane: &LinkDirection) -> f64 {
    survey.lanes.get(lane).map_or(LINK_RATE, |rate| (*rate).max(1) as f64)
}

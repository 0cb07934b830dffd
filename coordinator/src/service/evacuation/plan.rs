//! Plans and starts evacuations, with the preflight checks in between.

use std::collections::{BTreeMap, BTreeSet};

use rackferry_fleet::{
    Act, Done, EvacuationId, EvacuationRequest, Fleet, HostName, Plan, Published, Refusal,
    StayingVm, VmName,
};
use rackferry_forecast::{PlanForecast, ShutOffCopy, ShutOffForecast};
use rackferry_proto::v1::{CreateEvacuationResponse, Evacuation, MovedDefinition, VmCheck};
use tonic::Status;

use super::Evacuations;
use crate::{
    convert, definitions,
    forecaster::{self, advice_for_moves},
    preflight::{self, Found},
    service::answer,
};

/// How often a plan is made anew because targets cannot run what was planned for them.
const REPLANS: usize = 4;

/// The most that agents are asked for one of these plans: VMs times targets.
const QUESTIONS: usize = 4096;

/// A plan that agents have checked.
struct Checked {
    plan: Plan,
    forecast: Option<PlanForecast>,
    /// VMs of it that cannot move.
    blocked: Vec<VmCheck>,
    /// VMs of it that can, with warnings.
    warned: Vec<VmCheck>,
}

/// An evacuation that has begun, and its VMs whose checks have warned.
pub(super) type Begun = (Evacuation, Vec<VmCheck>);

/// A plan and what it will take, or why there is none.
type Planned = Result<(Plan, Option<PlanForecast>), Refusal>;

impl Evacuations {
    /// What a request would begin: as planned before, or by the planner now; no moves if it has
    /// begun them before.
    async fn new_plan(
        &self,
        request: &EvacuationRequest,
        planned: &Plan,
    ) -> Result<Planned, Status> {
        let wanted = request.clone();
        if !planned.moves.is_empty() {
            let given = planned.clone();
            let plan =
                self.handle.ask(move |fleet, _| fleet.still_planned(&wanted, &given)).await?;
            return Ok(match plan {
                Ok(plan) => {
                    let forecast = self.assess(request, &plan).await?;
                    Ok((plan, forecast))
                }
                Err(refusal) => Err(refusal),
            });
        }
        Ok(match forecaster::survey(&self.handle, wanted).await? {
            Ok(Some(survey)) => {
                let (plan, forecast) = self.forecaster.plan(survey, request).await?;
                Ok((plan, Some(forecast)))
            }
            Ok(None) => Ok((Plan::default(), None)),
            Err(refusal) => Err(refusal),
        })
    }

    /// Has agents check a plan. A VM that the chosen target cannot run gets another target if there
    /// is one.
    async fn check(
        &self,
        request: &EvacuationRequest,
        plan: Plan,
        forecast: Option<PlanForecast>,
    ) -> Result<Checked, Status> {
        let options = &request.options;
        let Found { blocked, warned } =
            preflight::of_evacuation(&self.handle, plan.moves.clone(), request).await?;
        let mut best = Checked { plan, forecast, blocked, warned };
        let mut avoid: BTreeMap<VmName, BTreeSet<HostName>> = BTreeMap::new();
        for _ in 0..REPLANS {
            let mut unfit = preflight::unfit_targets(&best.blocked);
            if unfit.is_empty() {
                break;
            }
            let Ok(Some(mut survey)) = forecaster::survey(&self.handle, request.clone()).await?
            else {
                break;
            };
            // What one target lacks others may lack, too: all are asked at once, unless that is too
            // much.
            let vms: BTreeSet<VmName> = unfit.iter().map(|(vm, _)| vm.clone()).collect();
            if vms.len() * survey.rooms.len() <= QUESTIONS {
                let hosts = survey.rooms.iter().map(|(_, room)| room.host.clone()).collect();
                let vms = Vec::from_iter(vms);
                let checks = preflight::everywhere(&self.handle, vms, hosts, options).await?;
                unfit.extend(preflight::unfit_targets(&checks));
            }
            for (vm, host) in unfit {
                avoid.entry(vm).or_default().insert(host);
            }
            for one in &mut survey.leaving {
                one.demand.avoid.extend(avoid.get(&one.demand.vm).into_iter().flatten().cloned());
            }
            // No other target has room, or can run it.
            let Ok((plan, forecast)) = self.forecaster.plan(survey, request).await else {
                break;
            };
            let Found { blocked, warned } =
                preflight::of_evacuation(&self.handle, plan.moves.clone(), request).await?;
            if blocked.len() > best.blocked.len() {
                break;
            }
            best = Checked { plan, forecast: Some(forecast), blocked, warned };
        }
        Ok(best)
    }

    /// What moves will take that a client has planned, as far as that is known.
    async fn assess(
        &self,
        request: &EvacuationRequest,
        plan: &Plan,
    ) -> Result<Option<PlanForecast>, Status> {
        let mut movable = request.clone();
        movable.evacuation_options.skip_blocked = true;
        Ok(match forecaster::survey(&self.handle, movable).await? {
            Ok(Some(survey)) => {
                self.forecaster.assess(survey, plan.clone(), request.options.dedup).await
            }
            _ => None,
        })
    }

    /// An evacuation that has begun; what was forecast for it is kept. Its answer is made here, not
    /// in the driver's turn, which thousands of moves would make longer.
    pub(super) async fn begun(
        &self,
        id: EvacuationId,
        forecast: Option<PlanForecast>,
    ) -> Result<Evacuation, Status> {
        if let Some(forecast) = forecast {
            self.forecaster.keep(id, forecast);
        }
        self.get(id).await
    }

    /// What a request would do, and the VMs that cannot move.
    pub(super) async fn plan(
        &self,
        request: EvacuationRequest,
        planned: Plan,
    ) -> Result<CreateEvacuationResponse, Status> {
        // Only a plan that is shown waits: an evacuation that is ordered begins at once.
        let contents = self.forecaster.contents();
        if contents.is_pending()
            && let Ok(Some(survey)) = forecaster::survey(&self.handle, request.clone()).await?
        {
            contents.wait_for(&survey.leaving).await;
        }
        let checked = match self.new_plan(&request, &planned).await? {
            Ok((plan, forecast)) if planned.moves.is_empty() => {
                self.check(&request, plan, forecast).await?
            }
            // A client's plan keeps its targets.
            Ok((plan, forecast)) => {
                let moves = plan.moves.clone();
                let Found { blocked, warned } =
                    preflight::of_evacuation(&self.handle, moves, &request).await?;
                Checked { plan, forecast, blocked, warned }
            }
            Err(refusal) => self.plan_others(&request, &refusal).await?,
        };
        let Checked { mut plan, mut forecast, mut blocked, mut warned } = checked;
        if !blocked.is_empty() {
            let movable = preflight::without(plan.clone(), &blocked);
            forecast = self.assess(&request, &movable).await?;
            if request.evacuation_options.skip_blocked {
                (plan, blocked) = (answer(some_move(movable))?, Vec::new());
            }
        }
        let vms = plan.moves.iter().map(|step| step.vm.clone()).collect();
        let window = request.evacuation_options.job_window_ms;
        let busy_jobs = self.jobs.warn(&self.handle, vms, window, &mut warned).await?;
        let wanted = request.clone();
        let planned = plan.clone();
        let uses = contents.storage_uses();
        let look = move |fleet: &Fleet, _| {
            let advice = advice_for_moves(fleet, &uses, &planned.moves);
            (fleet.left_by(&wanted, &planned), fleet.plan_definitions(&wanted), advice)
        };
        let (mut left, off, advice) = self.handle.ask(look).await?;
        let warnings = advice.sentences(contents);
        let shown = self.handle.published().await?;
        let (definitions, staying) =
            definitions::plan(&self.handle, &shown, answer(off)?, &mut warned).await;
        left.vms.retain_mut(|one| {
            let host = one.host.as_ref().map_or("", |host| host.as_str());
            let is_it = |vm: &str, at: &str| vm == one.vm.as_str() && at == host;
            if let Some(check) = staying.iter().find(|check| is_it(&check.vm, &check.host)) {
                one.why += &format!("; {}", definitions::why_not(check));
            }
            !definitions.iter().any(|moved| is_it(&moved.vm, &moved.source_host))
        });
        // Plan files keep what is left out, not what was asked.
        let is_excluded = |one: &mut StayingVm| {
            request.evacuation_options.exclude.contains(&one.vm)
                && plan.left_out.iter().all(|known| known.vm != one.vm)
        };
        let excluded: Vec<_> = left.vms.extract_if(.., is_excluded).collect();
        plan.left_out.extend(
            excluded
                .into_iter()
                .map(|one| StayingVm { why: StayingVm::EXCLUDED.to_owned(), ..one }),
        );
        let blocks = |vm: &StayingVm| blocked.iter().any(|one| one.vm == vm.vm.as_str());
        let remains = left.vms.into_iter().filter(|vm| !blocks(vm)).map(convert::staying).collect();
        let mut evacuation = convert::plan(&shown, request.clone(), plan);
        (evacuation.remaining, evacuation.definitions) = (remains, definitions);
        evacuation.silent_hosts = left.silent.iter().map(ToString::to_string).collect();
        if let Some(forecast) = forecast {
            evacuation = convert::with_forecast(evacuation, &forecast);
        }
        if let Some(forecast) = &mut evacuation.forecast {
            forecast.busy_jobs = busy_jobs;
        }
        self.forecast_shut_off(request, &mut evacuation, &shown).await?;
        let evacuation = Some(evacuation);
        Ok(CreateEvacuationResponse { evacuation, blocked, warned, warnings, ..Default::default() })
    }

    /// Adds the copies of a plan's shut-off domains to its forecast.
    pub(super) async fn forecast_shut_off(
        &self,
        request: EvacuationRequest,
        plan: &mut Evacuation,
        site: &Published,
    ) -> Result<(), Status> {
        if plan.definitions.iter().all(|one| one.disk_bytes == 0) {
            return Ok(());
        }
        let way = |one: &MovedDefinition| {
            [&one.source_host, &one.target_host].map(|host| HostName::from(host.as_str()))
        };
        let ways: Vec<_> = plan.definitions.iter().map(way).collect();
        let survey = self.handle.ask(move |fleet, _| fleet.survey_ways(&request, &ways)).await?;
        let copy = |one: &MovedDefinition| {
            let [source, target] = way(one);
            let racks = (site.rack_of(&source), site.rack_of(&target));
            ShutOffCopy { source, racks, bytes: one.disk_bytes as f64 }
        };
        let forecast = |moves: &[MovedDefinition]| {
            ShutOffForecast::new(&survey, &Vec::from_iter(moves.iter().map(copy)))
        };
        let due = forecast(&self.unprepared(&plan.definitions).await?);
        if let Some(all) = forecast(&plan.definitions)
            && (due.is_some() || plan.forecast.is_some())
        {
            convert::add_shut_off(plan.forecast.get_or_insert_default(), due.as_ref(), &all);
        }
        Ok(())
    }

    /// The moves of shut-off domains whose targets do not hold their disks already.
    async fn unprepared(&self, moves: &[MovedDefinition]) -> Result<Vec<MovedDefinition>, Status> {
        let all = self.handle.ask(|fleet, _| fleet.preparations()).await?;
        let held = all.iter().flat_map(|view| &view.vms).filter(|one| one.fresh.is_some());
        let held: BTreeSet<_> =
            held.map(|one| (one.vm.as_str(), one.step.target.as_str())).collect();
        let is_held =
            |one: &MovedDefinition| held.contains(&(one.vm.as_str(), one.target_host.as_str()));
        Ok(moves.iter().filter(|one| !is_held(one)).cloned().collect())
    }

    /// What would be done without the VMs that keep a request from being planned, and why these
    /// cannot move: so a caller sees what leaving them out comes to.
    async fn plan_others(
        &self,
        request: &EvacuationRequest,
        refusal: &Refusal,
    ) -> Result<Checked, Status> {
        let blocks = matches!(
            refusal,
            Refusal::NotMovable(_) | Refusal::VmBusy { .. } | Refusal::Disconnected(_)
        );
        if !blocks {
            return Err(convert::refusal(refusal));
        }
        let mut others = request.clone();
        others.evacuation_options.skip_blocked = true;
        let (plan, forecast) = match self.new_plan(&others, &Plan::default()).await? {
            Ok((plan, forecast)) => (plan, forecast),
            Err(Refusal::NoneMovable(left_out)) => (Plan { moves: Vec::new(), left_out }, None),
            Err(_) => return Err(convert::refusal(refusal)),
        };
        let stuck = plan.left_out.iter().filter(|one| !one.is_unwanted());
        let stuck = stuck.map(|one| one.vm.clone()).collect();
        let mut stuck = preflight::stuck(&self.handle, stuck).await?;
        preflight::rules::add_reasons(&mut stuck, &plan.left_out);
        let mut checked = self.check(&others, plan, forecast).await?;
        checked.plan.left_out.retain(StayingVm::is_unwanted);
        checked.blocked.splice(..0, stuck);
        Ok(checked)
    }

    /// Plans, looks at what was planned, and starts that and nothing else. VMs that change
    /// meanwhile stay if this is the `last` time that it is planned.
    pub(super) async fn begin(
        &self,
        request: EvacuationRequest,
        act: Act,
        last: bool,
    ) -> Result<Begun, Status> {
        let (plan, forecast) = match self.new_plan(&request, &Plan::default()).await? {
            // Hosts without VMs are cordoned.
            Err(Refusal::NothingToMove) => (Plan::default(), None),
            planned => answer(planned)?,
        };
        let Checked { mut plan, forecast, blocked, warned } =
            self.check(&request, plan, forecast).await?;
        if request.evacuation_options.skip_blocked {
            plan = answer(some_move(preflight::without(plan, &blocked)))?;
        } else {
            preflight::refuse_if(&blocked)?;
        }
        let figures = forecast.as_ref().and_then(convert::kept_figures);
        let start = move |fleet: &mut Fleet, now, out: &mut _| {
            let plan = if last { fleet.without_changed(&request, plan) } else { plan };
            let id = fleet.start_evacuation(&request, &plan, now, out)?;
            if let Some(figures) = figures {
                fleet.keep_planned(id, figures, now, out);
            }
            Ok(Done::new(id, format!("as {id}")))
        };
        let id = self.handle.act(act, start).await?;
        Ok((self.begun(id, forecast).await?, warned))
    }

    /// Looks at moves that a client has planned, and starts those and nothing else. With
    /// `skip_blocked` VMs stay that cannot move any more, or have come since.
    pub(super) async fn apply(
        &self,
        request: EvacuationRequest,
        mut planned: Plan,
        act: Act,
    ) -> Result<Begun, Status> {
        let skips = request.evacuation_options.skip_blocked;
        if skips {
            let wanted = request.clone();
            let unchanged = move |fleet: &Fleet, _| match fleet.begun(&wanted) {
                Ok(Some(_)) => planned,
                _ => fleet.without_changed(&wanted, planned),
            };
            planned = self.handle.ask(unchanged).await?;
            if planned.moves.is_empty() {
                return Err(convert::refusal(&Refusal::NoneMovable(planned.left_out)));
            }
        }
        let (plan, forecast) = answer(self.new_plan(&request, &planned).await?)?;
        let warned = if skips && !plan.moves.is_empty() {
            let moves = planned.moves.clone();
            let Found { blocked, warned } =
                preflight::of_evacuation(&self.handle, moves, &request).await?;
            planned = answer(some_move(preflight::without(planned, &blocked)))?;
            warned
        } else {
            let Found { blocked, warned } =
                preflight::of_evacuation(&self.handle, plan.moves, &request).await?;
            preflight::refuse_if(&blocked)?;
            warned
        };
        let figures = forecast.as_ref().and_then(convert::kept_figures);
        let start = move |fleet: &mut Fleet, now, out: &mut _| {
            let id = fleet.apply_evacuation(&request, &planned, now, out)?;
            if let Some(figures) = figures {
                fleet.keep_planned(id, figures, now, out);
            }
            Ok(Done::new(id, format!("as {id}")))
        };
        let id = self.handle.act(act, start).await?;
        Ok((self.begun(id, forecast).await?, warned))
    }
}

/// Refuses a plan that leaves every VM behind.
fn some_move(plan: Plan) -> Result<Plan, Refusal> {
    if plan.moves.is_empty() && !plan.left_out.is_empty() {
        return Err(Refusal::NoneMovable(plan.left_out));
    }
    Ok(plan)
}

//! Plans and starts restores, with the preflight checks in between.

use rackferry_fleet::{Act, Done, Fleet, Plan, Restore, RestoreRequest};
use rackferry_forecast::PlanForecast;
use rackferry_proto::v1::{
    Evacuation, RestoreEvacuationRequest, RestoreEvacuationResponse, StayingVm, VmCheck,
};
use tonic::Status;

use super::{Evacuations, id};
use crate::{
    convert, definitions,
    preflight::{self, Found},
    service::{agents_back, answer, listed_anew, planned_anew, rules_read},
};

impl Evacuations {
    pub(super) async fn restore(
        &self,
        message: RestoreEvacuationRequest,
        act: Act,
    ) -> Result<RestoreEvacuationResponse, Status> {
        let validate_only = message.validate_only;
        let has_id = !message.id.is_empty() || message.homes.is_empty();
        let evacuation = has_id.then(|| id(&message.id)).transpose()?;
        let request = convert::restore_request(evacuation, message)?;
        let wanted = request.clone();
        let is_new = move |fleet: &Fleet| !matches!(fleet.new_restore(&wanted), Ok(None));
        let selector = request.evacuation_options.selector.clone();
        let mut warnings = self.judge_selector(selector, is_new).await?;
        agents_back(&self.handle).await?;
        // The manager may have seen the homes come back only just now.
        listed_anew(&self.handle).await?;
        let origin = request.origin.clone();
        rules_read(&self.handle, move |fleet| fleet.restore_candidates(&origin).ok()).await?;
        let mut done = if validate_only {
            Box::pin(self.show_restore(request)).await?
        } else {
            Box::pin(planned_anew(|| self.begin_restore(request.clone(), act.clone()))).await?
        };
        done.warnings.append(&mut warnings);
        Ok(done)
    }

    /// What a request would begin, and what agents say about it; none if it has begun before.
    async fn checked_restore(
        &self,
        request: &RestoreRequest,
    ) -> Result<Option<(Restore, Found)>, Status> {
        let wanted = request.clone();
        let planned = self.handle.ask(move |fleet, _| fleet.new_restore(&wanted)).await?;
        let Some(mut restore) = answer(planned)? else { return Ok(None) };
        let moves = restore.moves.clone();
        let mut found = preflight::of_moves(&self.handle, moves, &request.options).await?;
        if request.evacuation_options.skip_blocked {
            let others = preflight::without(restore.plan(), &found.blocked);
            restore = answer(restore.without(&others.left_out))?;
            found.blocked.clear();
        }
        Ok(Some((restore, found)))
    }

    /// Only a plan that is shown `waits` for the contents of new VMs.
    async fn forecast_restore(
        &self,
        request: &RestoreRequest,
        restore: &Restore,
        plan: Plan,
        waits: bool,
    ) -> Result<Option<PlanForecast>, Status> {
        if plan.moves.is_empty() {
            return Ok(None);
        }
        let (wanted, moves) = (restore.evacuation(request), plan.moves.clone());
        let survey = self.handle.ask(move |fleet, _| fleet.survey_restore(&wanted, &moves)).await?;
        let contents = self.forecaster.contents();
        if waits && contents.is_pending() {
            contents.wait_for(&survey.leaving).await;
        }
        Ok(self.forecaster.assess(survey, plan, request.options.dedup).await)
    }

    async fn show_restore(
        &self,
        request: RestoreRequest,
    ) -> Result<RestoreEvacuationResponse, Status> {
        let Some((restore, Found { blocked, mut warned })) = self.checked_restore(&request).await?
        else {
            let evacuation = Some(Evacuation::default());
            return Ok(RestoreEvacuationResponse { evacuation, ..Default::default() });
        };
        let movable = preflight::without(restore.plan(), &blocked);
        let forecast = self.forecast_restore(&request, &restore, movable, true).await?;
        let wanted = restore.evacuation(&request);
        let Restore { restores, moves, definitions: off, reopened, staying, warnings, .. } =
            restore;
        let shown = self.handle.published().await?;
        let off = self.handle.ask(move |fleet, _| fleet.definition_tasks(off, &[])).await?;
        let (definitions, unfit) = definitions::plan(&self.handle, &shown, off, &mut warned).await;
        let plan = convert::plan(&shown, wanted.clone(), Plan { moves, left_out: Vec::new() });
        let mut evacuation = Evacuation { definitions, restores: restores.to_string(), ..plan };
        if let Some(forecast) = forecast {
            evacuation = convert::with_forecast(evacuation, &forecast);
        }
        self.forecast_shut_off(wanted, &mut evacuation, &shown).await?;
        let stays = |check: &VmCheck| StayingVm {
            vm: check.vm.clone(),
            host: check.host.clone(),
            reason: definitions::why_not(check),
        };
        let staying = staying.into_iter().map(convert::staying);
        let staying = staying.chain(unfit.iter().map(stays)).collect();
        let evacuation = Some(evacuation);
        let uncordoned_hosts = reopened.iter().map(ToString::to_string).collect();
        Ok(RestoreEvacuationResponse {
            evacuation,
            staying,
            blocked,
            warned,
            warnings,
            uncordoned_hosts,
        })
    }

    /// Plans which VMs go back, looks at them, and starts that and nothing else.
    async fn begin_restore(
        &self,
        request: RestoreRequest,
        act: Act,
    ) -> Result<RestoreEvacuationResponse, Status> {
        let mut begun = RestoreEvacuationResponse::default();
        let (mut plan, mut forecast) = (Plan::default(), None);
        if let Some((restore, found)) = self.checked_restore(&request).await? {
            preflight::refuse_if(&found.blocked)?;
            plan = restore.plan();
            forecast = self.forecast_restore(&request, &restore, plan.clone(), false).await?;
            begun.uncordoned_hosts = restore.reopened.iter().map(ToString::to_string).collect();
            (begun.warned, begun.warnings) = (found.warned, restore.warnings);
        }
        let figures = forecast.as_ref().and_then(convert::kept_figures);
        let start = move |fleet: &mut Fleet, now, out: &mut _| {
            let (id, staying) = fleet.start_restore(&request, &plan, now, out)?;
            if let Some(figures) = figures {
                fleet.keep_planned(id, figures, now, out);
            }
            Ok(Done::new((id, staying), format!("as {id}")))
        };
        let (id, staying) = self.handle.act(act, start).await?;
        begun.evacuation = Some(self.begun(id, forecast).await?);
        begun.staying = staying.into_iter().map(convert::staying).collect();
        Ok(begun)
    }
}

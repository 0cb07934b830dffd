//! Requests that change the site. The coordinator checks the role, and logs the caller.

use axum::{
    Json,
    extract::{Path, State},
};
use rackferry_client::v1;
use rackferry_model::{
    AskedOptions, Disruption, label,
    name::{PLACES_LIMIT, VMS_LIMIT},
    protection::Recovery,
    view::{self, Evacuation, Host, Link, Migration, PlannedMove, Staying},
};
use rackferry_text::list::{Names, NoList};
use serde::{Deserialize, Serialize};

use super::{
    mirror::Mirror,
    refusal::{Answer, Refusal},
};
use crate::{limit, render};

/// The options of `rackferry evacuate`. Racks and hosts may have ranges.
#[derive(Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Evacuate {
    sources: Vec<String>,
    /// Empty: all other racks.
    targets: Vec<String>,
    selector: Option<String>,
    exclude: Vec<String>,
    /// In addition to those of the links; written as for `/limits`.
    link_limits: Vec<String>,
    /// 0: no limit.
    max_failures: u32,
    max_downtime_ms: Option<u32>,
    skip_blocked: bool,
    no_cordon: bool,
    prefer_bytes: bool,
    verify: bool,
    /// `none`, `brief` or `allow`; default: by the policies.
    disruption: Option<String>,
    /// Default: by the policies.
    post_copy: Option<bool>,
    /// The same id starts nothing twice.
    request_id: Option<String>,
    /// From a plan: exactly these start, or none.
    moves: Vec<PlannedMove>,
    left_out: Vec<Staying>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Planned {
    #[serde(flatten)]
    plan: view::Plan,
    /// As `rackferry evacuate` shows it before it asks.
    text: String,
    /// What starts this plan; none if VMs are blocked, or are to be brought back.
    start: Option<Evacuate>,
}

/// The work has no id if there was nothing to move.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Started{T}"))]
pub struct Started<T> {
    #[serde(flatten)]
    work: T,
    /// Targets that an earlier evacuation has cordoned, and that accept VMs again.
    uncordoned_hosts: Vec<String>,
    /// Terms of the selector that name what no VM has, or what the check of a single VM has found.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Cordon {
    /// Racks or hosts.
    places: Vec<String>,
    /// The reason for a cordon.
    #[serde(default)]
    reason: String,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// As for `rackferry limit set`: `core0=40%`, `all=10Gbit`, `core0=off`.
    limits: Vec<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Migrate {
    vm: String,
    target_host: String,
    request_id: Option<String>,
    #[serde(default)]
    verify: bool,
    /// `none`, `brief` or `allow`; default: by the policies.
    disruption: Option<String>,
    /// Default: by the policies.
    post_copy: Option<bool>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Restore {
    /// Only plan.
    validate_only: bool,
    request_id: Option<String>,
    exclude: Vec<String>,
    /// Each replaces the limit that the evacuation had for its link.
    link_limits: Vec<String>,
    skip_blocked: bool,
    prefer_bytes: bool,
    verify: bool,
    /// `none`, `brief` or `allow`; default: by the policies.
    disruption: Option<String>,
    /// Default: by the policies.
    post_copy: Option<bool>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Recover {
    /// Racks or hosts; empty: any.
    targets: Vec<String>,
    /// Do not fence the host. Power it off first, or its VMs may run twice.
    force: bool,
    /// No domain has got other disks while the host's agent was down.
    as_saved: bool,
    /// libvirt will not start on the host until its autostart links are removed.
    stays_off: bool,
}

/// The names in a field of a request.
fn names(field: &str, texts: &[String], limit: usize) -> Result<Vec<String>, Refusal> {
    let refuse = |why: NoList| Refusal::usage(format!("{field}: {why}"));
    let lists: Vec<Names> =
        texts.iter().map(|text| text.parse()).collect::<Result<_, _>>().map_err(refuse)?;
    Names::at_most(&lists, limit).map_err(refuse)?;
    Ok(Names::all(lists))
}

fn link_limits(texts: &[String]) -> Result<Vec<limit::LinkLimit>, Refusal> {
    if texts.len() > PLACES_LIMIT {
        return Err(Refusal::usage(format!(
            "more than {PLACES_LIMIT} limits; all=LIMIT sets every link"
        )));
    }
    texts.iter().map(|text| text.parse().map_err(Refusal::usage)).collect()
}

fn options(
    verify: bool,
    disruption: Option<&str>,
    post_copy: Option<bool>,
) -> Result<AskedOptions, Refusal> {
    if verify && post_copy == Some(true) {
        return Err(Refusal::usage("verify compares whole memories, so it rules out post_copy"));
    }
    let disruption = disruption.map(str::parse::<Disruption>).transpose();
    let disruption = disruption.map_err(|why| Refusal::usage(format!("disruption: {why}")))?;
    Ok(AskedOptions { verify, disruption, post_copy, ..Default::default() })
}

fn new_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

impl Evacuate {
    async fn request(self, mirror: &Mirror) -> Result<v1::CreateEvacuationRequest, Refusal> {
        let options = options(self.verify, self.disruption.as_deref(), self.post_copy)?;
        if self.selector.as_deref().is_some_and(|text| !label::is_selector(text)) {
            return Err(Refusal::usage(label::NOT_A_SELECTOR));
        }
        Ok(v1::CreateEvacuationRequest {
            sources: names("sources", &self.sources, PLACES_LIMIT)?,
            targets: names("targets", &self.targets, PLACES_LIMIT)?,
            exclude: names("exclude", &self.exclude, VMS_LIMIT)?,
            link_limits: limit::of_each_link(&mirror.client, link_limits(&self.link_limits)?)
                .await?,
            options: Some(AskedOptions { max_downtime_ms: self.max_downtime_ms, ..options }.into()),
            request_id: self.request_id.unwrap_or_else(new_id),
            moves: self.moves.into_iter().map(Into::into).collect(),
            left_out: self.left_out.into_iter().map(Into::into).collect(),
            selector: self.selector.unwrap_or_default(),
            max_failures: self.max_failures,
            skip_blocked: self.skip_blocked,
            no_cordon: self.no_cordon,
            prefer_bytes: self.prefer_bytes,
            ..Default::default()
        })
    }
}

fn empty_plan() -> view::Plan {
    view::Plan {
        evacuation: v1::Evacuation::default().into(),
        blocked: Vec::new(),
        warned: Vec::new(),
        uncordoned_hosts: Vec::new(),
        warnings: Vec::new(),
    }
}

pub async fn plan(mirror: State<Mirror>, Json(mut asked): Json<Evacuate>) -> Answer<Planned> {
    asked.request_id.get_or_insert_with(new_id);
    let request = asked.clone().request(&mirror).await?;
    let Some(plan) = mirror.client.plan(request).await?.view else {
        let effect = if asked.no_cordon { "" } else { " The start only cordons them." };
        let text = format!("The hosts have no VM to move.{effect}");
        return Ok(Json(Planned { plan: empty_plan(), text, start: Some(asked) }));
    };
    let text = render::plan::preview(&plan);
    let moves = plan.evacuation.vms.iter().map(Into::into).collect();
    let left_out = plan.evacuation.left_out.clone();
    let start = plan.blocked.is_empty().then_some(Evacuate { moves, left_out, ..asked });
    Ok(Json(Planned { plan, text, start }))
}

pub async fn evacuate(
    mirror: State<Mirror>,
    Json(asked): Json<Evacuate>,
) -> Answer<Started<Evacuation>> {
    let plan = mirror.client.start(asked.request(&mirror).await?).await?.unwrap_or_else(empty_plan);
    Ok(Json(Started {
        work: plan.evacuation,
        uncordoned_hosts: plan.uncordoned_hosts,
        warnings: plan.warnings,
    }))
}

pub async fn restore(
    mirror: State<Mirror>,
    Path(id): Path<String>,
    Json(asked): Json<Restore>,
) -> Answer<Planned> {
    let request = v1::RestoreEvacuationRequest {
        id,
        options: Some(options(asked.verify, asked.disruption.as_deref(), asked.post_copy)?.into()),
        request_id: asked.request_id.unwrap_or_else(new_id),
        validate_only: asked.validate_only,
        exclude: names("exclude", &asked.exclude, VMS_LIMIT)?,
        link_limits: limit::of_each_link(&mirror.client, link_limits(&asked.link_limits)?).await?,
        skip_blocked: asked.skip_blocked,
        prefer_bytes: asked.prefer_bytes,
        ..Default::default()
    };
    let plan = mirror.client.restore(request).await?;
    let text = render::plan::preview(&plan);
    Ok(Json(Planned { plan, text, start: None }))
}

pub async fn pause(mirror: State<Mirror>, id: Path<String>) -> Answer<Evacuation> {
    Ok(Json(mirror.client.pause(&id).await?))
}

pub async fn resume(mirror: State<Mirror>, id: Path<String>) -> Answer<Evacuation> {
    Ok(Json(mirror.client.resume(&id).await?))
}

pub async fn cancel(mirror: State<Mirror>, id: Path<String>) -> Answer<Evacuation> {
    Ok(Json(mirror.client.cancel_evacuation(&id).await?))
}

pub async fn cordon(mirror: State<Mirror>, Json(asked): Json<Cordon>) -> Answer<Vec<Host>> {
    Ok(Json(
        mirror.client.cordon(names("places", &asked.places, PLACES_LIMIT)?, asked.reason).await?,
    ))
}

pub async fn uncordon(mirror: State<Mirror>, Json(asked): Json<Cordon>) -> Answer<Vec<Host>> {
    Ok(Json(mirror.client.uncordon(names("places", &asked.places, PLACES_LIMIT)?).await?))
}

pub async fn limits(mirror: State<Mirror>, Json(asked): Json<Limits>) -> Answer<Vec<Link>> {
    Ok(Json(limit::set(&mirror.client, link_limits(&asked.limits)?).await?))
}

pub async fn migrate(
    mirror: State<Mirror>,
    Json(asked): Json<Migrate>,
) -> Answer<Started<Migration>> {
    let options = Some(options(asked.verify, asked.disruption.as_deref(), asked.post_copy)?.into());
    let Migrate { vm, target_host, request_id, .. } = asked;
    let request_id = request_id.unwrap_or_else(new_id);
    let request = v1::CreateMigrationRequest { vm, target_host, request_id, options };
    let started = mirror.client.start_migration(request).await?;
    let findings = started.warned.iter().flat_map(|vm| {
        vm.findings.iter().chain(vm.targets.iter().flat_map(|target| &target.findings))
    });
    let warnings = findings.map(|it| format!("{}; {}", it.cause, it.fix)).collect();
    let (work, uncordoned_hosts) = (started.migration, started.uncordoned_hosts);
    Ok(Json(Started { work, uncordoned_hosts, warnings }))
}

pub async fn cancel_migration(mirror: State<Mirror>, id: Path<String>) -> Answer<Migration> {
    Ok(Json(mirror.client.cancel_migration(&id).await?))
}

pub async fn force_switchover(mirror: State<Mirror>, id: Path<String>) -> Answer<Migration> {
    Ok(Json(mirror.client.force_switchover(&id).await?))
}

pub async fn recover(
    mirror: State<Mirror>,
    host: Path<String>,
    Json(asked): Json<Recover>,
) -> Answer<Recovery> {
    let targets = names("targets", &asked.targets, PLACES_LIMIT)?;
    let Recover { force, as_saved, stays_off, .. } = asked;
    let request =
        v1::RecoverHostRequest { host: host.0.clone(), targets, force, as_saved, stays_off };
    mirror.client.recover_with(request).await?;
    Ok(Json(mirror.client.recovery(&host).await?))
}

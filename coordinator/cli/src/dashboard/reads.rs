//! Requests that change nothing.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, Query, State},
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use rackferry_client::{Error, EventFilter, Role, Tls};
use rackferry_model::{
    protection::{Protection, Recovery},
    view::{Evacuation, Event, Host, Link, Migration, Problem, Vm},
};
use serde::Serialize;

use super::{
    mirror::Mirror,
    refusal::{Answer, Refusal},
    views::{self, EvacuationDetail, EvacuationRow, HostDetail, Overview, VmHistory},
    window::{Rows, Window},
};
use crate::{
    args::Search,
    render::{readiness::Readiness, report, site},
};

const EVENTS: u32 = 200;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Session {
    /// Role and name of the certificate; none without TLS.
    caller: Option<String>,
    /// The coordinator checks this for each action.
    may_operate: bool,
    /// Restarting the VMs of a dead host needs this.
    may_administer: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LinkRow {
    #[serde(flatten)]
    link: Link,
    /// The limit in force.
    allowed_bytes_per_second: Option<u64>,
    /// Where it comes from, and the other limits; empty if the link has only its own.
    limit_note: String,
    chart_html: String,
}

pub async fn session(mirror: State<Mirror>) -> Json<Session> {
    let holder = mirror.client.coordinators().tls.as_ref().map(Tls::holder);
    Json(Session {
        may_operate: holder.as_ref().is_none_or(|it| it.role != Role::Viewer),
        may_administer: holder.as_ref().is_none_or(|it| it.role == Role::Admin),
        caller: holder.map(|it| it.to_string()),
    })
}

pub async fn site(mirror: State<Mirror>) -> Answer<Overview> {
    Ok(Json(views::overview(&*mirror.site()?)))
}

pub async fn vms(mirror: State<Mirror>, window: Query<Window>) -> Answer<Rows<Arc<Vm>>> {
    Ok(Json(views::vms(&*mirror.site()?, None, window.checked::<Vm>()?)))
}

pub async fn vm(
    mirror: State<Mirror>,
    name: Path<String>,
    window: Query<Window>,
) -> Answer<VmHistory> {
    views::vm(&*mirror.site()?, &name, window.checked::<Migration>()?)
        .map(Json)
        .ok_or_else(|| Refusal::unknown("VM", &name))
}

pub async fn protections(mirror: State<Mirror>, window: Query<Window>) -> Answer<Rows<Protection>> {
    Ok(Json(views::protections(&*mirror.site()?, window.checked::<Protection>()?)))
}

pub async fn preparations(mirror: State<Mirror>) -> Answer<Vec<Readiness>> {
    // Without a coordinator, the call would wait for one.
    mirror.site()?;
    let all = mirror.client.preparations().await?;
    Ok(Json(all.iter().map(|one| Readiness::new(one, mirror.client.now_unix_ms())).collect()))
}

pub async fn problems(mirror: State<Mirror>, window: Query<Window>) -> Answer<Rows<Problem>> {
    let unchecked =
        || Refusal::new(StatusCode::CONFLICT, "the first check for problems is still running");
    views::problems(&*mirror.site()?, window.checked::<Problem>()?).map(Json).ok_or_else(unchecked)
}

pub async fn host(
    mirror: State<Mirror>,
    name: Path<String>,
    window: Query<Window>,
) -> Answer<HostDetail> {
    views::host(&*mirror.site()?, &name, window.checked::<Vm>()?)
        .map(Json)
        .ok_or_else(|| Refusal::unknown("host", &name))
}

pub async fn silent_hosts(mirror: State<Mirror>) -> Answer<Vec<Host>> {
    Ok(Json(views::silent_hosts(&*mirror.site()?)))
}

pub async fn recovery(mirror: State<Mirror>, name: Path<String>) -> Answer<Option<Recovery>> {
    if !mirror.site()?.hosts.contains_key(&*name) {
        return Err(Refusal::unknown("host", &name));
    }
    match mirror.client.recovery(&name).await {
        Err(Error::Refused(status)) if status.code() == tonic::Code::NotFound => Ok(Json(None)),
        recovery => Ok(Json(Some(recovery?))),
    }
}

pub async fn links(mirror: State<Mirror>, window: Query<Window>) -> Answer<Rows<LinkRow>> {
    let site = mirror.site()?;
    let loads = mirror.loads.borrow();
    let found = site.links.iter().filter(|it| window.finds(&[&it.name, &it.a, &it.b]));
    let mut links: Vec<_> = found
        .map(|link| (link.forth.moves + link.back.moves > 0, loads.peak(link), link))
        .collect();
    links.sort_by(|a, b| b.0.cmp(&a.0).then(b.1.total_cmp(&a.1)));
    let links = window.checked::<Link>()?.sorted(links.into_iter().map(|(.., link)| link));
    Ok(Json(window.cut(links, |link| LinkRow {
        link: link.clone(),
        allowed_bytes_per_second: link.allowed_now(),
        limit_note: site::other_limits(link),
        chart_html: loads.chart(link),
    })))
}

pub async fn evacuations(
    mirror: State<Mirror>,
    window: Query<Window>,
) -> Answer<Rows<EvacuationRow>> {
    Ok(Json(views::evacuations(&*mirror.site()?, window.checked::<Evacuation>()?)))
}

pub async fn evacuation(
    mirror: State<Mirror>,
    id: Path<String>,
    window: Query<Window>,
) -> Answer<EvacuationDetail> {
    let mut site = mirror.site()?;
    if !site.evacuations.contains_key(id.as_str()) {
        // The evacuation may have started since the last answer of the watch.
        let mut new = mirror.client.evacuation(&id).await?;
        let site = Arc::make_mut(&mut site);
        site.migrations.extend(new.vms.drain(..).map(|one| (one.id.as_str().into(), one.into())));
        site.evacuations.insert(id.as_str().into(), new.into());
    }
    Ok(Json(views::evacuation(
        &site,
        &site.evacuations[id.as_str()],
        window.checked::<Migration>()?,
        mirror.client.now_unix_ms(),
    )))
}

pub async fn report(
    mirror: State<Mirror>,
    Path((id, format)): Path<(String, String)>,
) -> Result<Response, Refusal> {
    let evacuation = mirror.client.evacuation(&id).await?;
    let text = match format.as_str() {
        "html" => report::html(&evacuation, mirror.client.now_unix_ms()),
        "csv" => report::csv(&evacuation),
        _ => return Err(Refusal::usage("a report is html or csv")),
    };
    Ok(([(CONTENT_TYPE, format!("text/{format}; charset=utf-8"))], text).into_response())
}

pub async fn events(mirror: State<Mirror>, Query(search): Query<Search>) -> Answer<Vec<Event>> {
    let site = mirror.site()?;
    let query = search.query(mirror.client.now_unix_ms()).map_err(Refusal::usage)?;
    let host = query.host.as_deref().filter(|name| !site.hosts.contains_key(*name));
    let vm = query.vm.as_deref().filter(|name| !site.vms.contains_key(*name));
    let unknown = host.map(|name| Refusal::unknown("host", name));
    let unknown = unknown.or(vm.map(|name| Refusal::unknown("VM", name)));
    let filter =
        EventFilter::new(query, site.hosts.values(), site.migrations.values().map(|one| &**one));
    let (events, _) = mirror.client.events(&filter, EVENTS).await?;
    match unknown {
        // A name that was forgotten may still have events; one without any may be mistyped.
        Some(unknown) if events.is_empty() => Err(unknown),
        _ => Ok(Json(events.into_iter().rev().collect())),
    }
}

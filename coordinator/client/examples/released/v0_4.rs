//! A program of release 0.4 (fb0f86e1), the first that had the crate.

use std::error::Error as AnyError;

use rackferry_client::model::{BatchState, MoveVerdict, Phase, Reason, ResultCode};
use rackferry_client::{
    Client, Coordinators, Error, EventQuery, Role, Site, Tls, ending, rpc, v1, view, watch,
};

pub async fn connect() -> Result<Client, Box<dyn AnyError>> {
    let tls = Some(Tls::open("/etc/balancer/tls".as_ref(), &[Role::Operator])?);
    let addresses = vec!["10.0.0.5:7400".to_owned()];
    Ok(Client::connect(Coordinators { addresses, tls }).await?)
}

/// Moves one VM off a full host.
pub async fn balance(client: &Client) -> Result<ResultCode, Error> {
    let mut sites = client.watch(watch::WholeSite);
    let vm = loop {
        let site: &Site = sites.next().await?;
        let is_full = |host| site.hosts.get(host).is_some_and(|it| it.memory_free_bytes < 1 << 30);
        if let Some(vm) = site.vms.values().find(|vm| is_full(&vm.host)) {
            break vm.name.clone();
        }
    };
    let moves = vec![v1::MoveWish { vm, targets: vec!["r13".into()], ..Default::default() }];
    let (origin, request_id) = ("balancer".into(), "round-1".into());
    let request = v1::SubmitMovesRequest { origin, request_id, moves, ..Default::default() };
    let view::Batch { id, moves, .. } = client.submit_moves(request).await?;
    let Some(id) = id.filter(|_| moves.iter().all(|it| it.verdict == MoveVerdict::Accepted)) else {
        return Ok(ResultCode::NotFeasible);
    };
    let mut batches = client.watch(watch::Batch(id.clone()));
    while !ending::is_over_batch(batches.next().await?) {}
    let _: Option<BatchState> = client.batch(&id).await?.state.0;
    let _: Vec<view::Batch> = client.batches(true, "balancer").await?;
    Ok(ending::of_batch(&client.cancel_batch(&id, Vec::new()).await?))
}

/// Empties a rack, and fills it again.
pub async fn maintain(client: &Client, rack: &str) -> Result<ResultCode, Error> {
    let _: Vec<view::Host> = client.cordon(vec![rack.into()], "firmware".into()).await?;
    let request = v1::CreateEvacuationRequest {
        sources: vec![rack.into()],
        options: Some(v1::MigrationOptions { max_downtime_ms: 100, ..Default::default() }),
        ..Default::default()
    };
    let id = match client.evacuate(request).await {
        Ok(view::Plan { evacuation, .. }) => evacuation.id,
        Err(error) if error.reason() == Some(Reason::NothingToMove) => return Ok(error.code()),
        Err(error) => return Err(error),
    };
    client.pause(&id).await?;
    client.resume(&id).await?;
    let mut evacuations = client.watch(watch::Evacuation(id.clone()));
    while !ending::is_over(evacuations.next().await?) {}
    let _: u32 = client.evacuation(&id).await?.totals.done;
    let _: Vec<view::Host> = client.uncordon(vec![rack.into()]).await?;
    let request = v1::RestoreEvacuationRequest { id, ..Default::default() };
    let back = client.restore(request).await?.evacuation;
    Ok(ending::of_evacuation(&client.cancel_evacuation(&back.id).await?))
}

pub async fn migrate(client: &Client, vm: String, target_host: String) -> Result<bool, Error> {
    let request = v1::CreateMigrationRequest { vm, target_host, ..Default::default() };
    let (migration, _uncordoned): (view::Migration, Vec<String>) = client.migrate(request).await?;
    client.force_switchover(&migration.id).await?;
    match client.watch(watch::Migration(migration.id.clone())).next().await?.phase.0 {
        Some(Phase::Done) => Ok(true),
        Some(Phase::RolledBack) => Ok(false),
        _ => client.cancel_migration(&migration.id).await.map(|_| false),
    }
}

/// Reads what the site has.
pub async fn survey(client: &Client) -> Result<Vec<String>, Error> {
    let mut lines = Vec::new();
    for view::Host { name, rack, connected, .. } in client.hosts("").await? {
        let bytes: u64 = client.vms(&rack, &name).await?.iter().map(|vm| vm.memory_bytes).sum();
        lines.push(format!("{name} {connected} {bytes}"));
    }
    lines.extend(client.problems().await?.into_iter().map(|it| format!("{} {}", it.code, it.fix)));
    lines.extend(client.links().await?.into_iter().map(|link| link.name));
    lines.extend(client.protections("").await?.iter().map(|it| format!("{} {}", it.vm, it.state)));
    lines.push(client.vm("web").await?.vm.host);
    let query = EventQuery { vm: Some("web".into()), ..Default::default() };
    let (events, _next) = client.events(&client.event_filter(query).await?, 10).await?;
    lines.extend(events.into_iter().map(|event| event.action));
    let request = v1::ListLinksRequest::default();
    lines.push(rpc!(client, inventory.list_links, request).await?.links.len().to_string());
    Ok(lines)
}

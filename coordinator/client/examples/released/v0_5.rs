//! A program of release 0.5 (2383a429), which brought plans, protection and tokens.

use rackferry_client::model::protection::{ProtectionMode, Recovery, RestartState};
use rackferry_client::{Client, Error, Plan, ProtectOptions, ending, v1, view};

/// Starts an evacuation exactly as planned, unless a VM cannot move.
pub async fn evacuate(client: &Client, rack: String) -> Result<Option<view::Plan>, Error> {
    let request = v1::CreateEvacuationRequest {
        sources: vec![rack],
        selector: "tier=batch".into(),
        options: Some(v1::MigrationOptions { verify: true, ..Default::default() }),
        ..Default::default()
    };
    let plan: Plan = client.plan(request.clone()).await?;
    match &plan.view {
        None => client.start(request).await,
        Some(view::Plan { blocked, warnings, .. }) if blocked.len() + warnings.len() > 0 => {
            Ok(None)
        }
        Some(_) => plan.start().await,
    }
}

pub async fn needs_operator(client: &Client) -> Result<bool, Error> {
    Ok(client.migrations(true).await?.iter().any(ending::awaits_resume))
}

pub async fn protect(client: &Client, vm: &str) -> Result<(), Error> {
    let options = ProtectOptions {
        targets: vec!["r2".into()],
        mode: Some(ProtectionMode::Full),
        budget_percent: Some(10),
        ..Default::default()
    };
    client.protect(vm, options).await?;
    client.fail_over(vm, "r2-h01", false).await?;
    client.unprotect(vm, false).await
}

/// Gives the VMs of a dead host that run again.
pub async fn recover(client: &Client, host: &str) -> Result<Vec<String>, Error> {
    client.recover(host, Vec::new(), false).await?;
    let Recovery { restarts, .. } = client.recovery(host).await?;
    let started = restarts.into_iter().filter(|it| it.state == RestartState::Started);
    Ok(started.map(|it| it.vm).collect())
}

pub async fn admit(client: &Client, host: &str) -> Result<String, Error> {
    Ok(client.create_token(host, 0).await?.token)
}

/// A view for the program's own tests, made from a message.
pub fn idle_host(name: String) -> view::Host {
    v1::Host { name, ..Default::default() }.into()
}

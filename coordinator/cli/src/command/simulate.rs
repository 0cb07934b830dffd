//! `plan --simulate`: the plan in the traffic simulator, which is a separate program.

use std::{io, process::Stdio};

use rackferry_model::{
    AskedOptions, LinkLimit,
    simulation::{Accepted, SimulatedMove, SimulatedPlan},
    view::{Evacuation, Limit, Migration},
};
use rackferry_proto::v1::CreateEvacuationRequest;
use tokio::{io::AsyncWriteExt, process::Command};

use super::{Context, trace};
use crate::{exit::Failure, render::trace::Simulated};

/// The simulator.
const PROGRAM: &str = "rackferry-sim";

/// Runs a plan in the simulator, with what the coordinator knows of the site and of the VMs'
/// memories. `host_speed` is the guest memory that a host copies for one VM, bytes per second.
pub async fn run(
    context: &Context,
    request: &CreateEvacuationRequest,
    options: AskedOptions,
    plan: &Evacuation,
    host_speed: Option<u64>,
) -> Result<Simulated, Failure> {
    let places = request.sources.clone();
    let targets = request.targets.clone();
    let (trace, limits) = trace::get(context, places, targets).await?;
    let inventory = context.client.inventory().await?;
    let of_links = inventory.links.iter().filter_map(|link| link.limit.clone());
    let link_limits =
        of_links.chain(request.link_limits.iter().cloned().map(Limit::from)).filter_map(limit);
    let mut simulated = simulate(&SimulatedPlan {
        sources: request.sources.clone(),
        targets: request.targets.clone(),
        moves: plan.vms.iter().map(planned).collect(),
        trace,
        link_limits: link_limits.collect(),
        inventory: inventory.text,
        limits: Some(limits.into()),
        options: options.or(None, None),
        deadline_ms: request.deadline_ms,
        host_speed,
    })
    .await?;
    if options.post_copy.unwrap_or_else(|| plan.vms.iter().any(|vm| vm.policies.is_some())) {
        simulated.assumed.push("No VM moves by post-copy, even where that is allowed.".to_owned());
    }
    Ok(simulated)
}

/// Passes the plan to the simulator and reads its answer.
async fn simulate(plan: &SimulatedPlan) -> Result<Simulated, Failure> {
    let program = super::program(PROGRAM);
    let mut command = Command::new(&program);
    command.arg("plan").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = command.kill_on_drop(true).spawn().map_err(|why| match why.kind() {
        io::ErrorKind::NotFound => Failure::NoSimulator,
        _ => Failure::Simulation(format!("cannot start {}: {why}", program.display())),
    })?;
    if let Some(mut input) = running.stdin.take() {
        // One that ends early says why itself.
        let _ = input.write_all(&serde_json::to_vec(plan).unwrap_or_default()).await;
    }
    let output = running.wait_with_output().await?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    let complaint = complaint.trim().trim_start_matches("rackferry-sim: ");
    if !output.status.success() {
        return Err(Failure::Simulation(complaint.to_owned()));
    }
    serde_json::from_slice(&output.stdout)
        .map_err(|why| Failure::Simulation(format!("unexpected answer of {PROGRAM}: {why}")))
}

fn planned(one: &Migration) -> SimulatedMove {
    SimulatedMove {
        vm: one.vm.clone(),
        source: (one.source_host.clone(), one.source_rack.clone()),
        target: (one.target_host.clone(), one.target_rack.clone()),
        by_policy: one.policies.as_ref().map(|policies| Accepted {
            max_downtime_ms: policies.max_downtime_ms,
            disruption: policies.disruption.0.unwrap_or_default(),
        }),
    }
}

fn limit(of: Limit) -> Option<(String, LinkLimit)> {
    let percent = of.percent.map(|percent| LinkLimit::Percent(percent.min(100) as u8));
    Some((of.link, percent.or(of.bytes_per_second.map(LinkLimit::Rate))?))
}

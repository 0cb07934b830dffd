//! Commands `pause`, `resume`, `cordon` and `uncordon`.

use rackferry_client::rpc;
use rackferry_model::{EvacuationId, view::Host};
use rackferry_proto::{convert::all, v1};
use rackferry_text::list::Names;

use super::Context;
use crate::{
    args::{Cordon, Places},
    exit::{Code, Failure},
    render,
};

pub async fn pause(context: &Context, id: String, paused: bool) -> Result<Code, Failure> {
    if id.parse::<EvacuationId>().is_err() {
        return Err(Failure::Evacuation(id));
    }
    let evacuation =
        if paused { context.client.pause(&id).await? } else { context.client.resume(&id).await? };
    context.print(
        || render::evacuation::held(&evacuation),
        || render::json::evacuation(&evacuation, &[], Code::Done),
    );
    Ok(Code::Done)
}

pub async fn cordon(
    context: &Context,
    Cordon { places, reason, vouch }: Cordon,
) -> Result<Code, Failure> {
    let (places, reason) = (Names::all(places.places), reason.unwrap_or_default());
    let hosts = context.client.cordon_as(v1::CordonHostsRequest { places, reason, vouch }).await?;
    let word = if vouch { "\nvouched for until their agents connect again" } else { "" };
    context.print(|| render::site::cordoned(&hosts, true) + word, || render::json::hosts(&hosts));
    Ok(Code::Done)
}

pub async fn uncordon(context: &Context, Places { places }: Places) -> Result<Code, Failure> {
    let request = v1::UncordonHostsRequest { places: Names::all(places) };
    let answer = rpc!(context.client, inventory.uncordon_hosts, request).await?;
    super::warn(&answer.warnings);
    let hosts: Vec<Host> = all(answer.hosts);
    context.print(|| render::site::cordoned(&hosts, false), || render::json::hosts(&hosts));
    Ok(Code::Done)
}

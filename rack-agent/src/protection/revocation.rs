//! A primary tells its backup directly that the VM has ended or gone on without it (decision 120).
//! The coordinator may be away until the primary's host is lost, and would then order a failover.
//!
//! This is the primary's second call of its pair. An older backup hangs up.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use rackferry_migrator::conn::Framed;
use rackferry_migrator_protocol::frame::{Kind, Role};
use tokio::time::sleep;
use tracing::info;

use super::offer::READ_WITHIN;
use super::session::Session;
use super::witness::Route;
use crate::peer::{Address, Dialer};

const REVOKED: Kind = Kind::Compare;
const AGAIN: Duration = Duration::from_secs(1);

/// Repeats the call until the backup has answered. Cancel safe.
pub async fn send(session: Arc<Session>, backup: Route) {
    let mut is_told = false;
    while let Err(error) = call(&session, &backup).await {
        if !std::mem::replace(&mut is_told, true) {
            info!(vm = %session.vm, %error, "its backup does not know yet that it is outdated");
        }
        sleep(AGAIN).await;
    }
    session.context.backends.libvirt.after_revocation(&session).await;
}

async fn call(session: &Session, Route { own_host, host, page_addr }: &Route) -> Result<()> {
    let role = Role::Replica { session: session.id.0 };
    let dialer =
        Dialer { host_id: *own_host, tls: session.context.peers.tls(), ..Dialer::default() };
    let mut call = dialer.call(Address { host, page_addr }, role).await?;
    call.ask(REVOKED, &[], READ_WITHIN).await?;
    Ok(())
}

pub async fn receive(session: Arc<Session>, framed: Framed) {
    let answer = async {
        let mut call = session.context.peers.accept(framed).await?;
        call.receive(REVOKED, READ_WITHIN).await?;
        session.revoke();
        if session.wanted().confirms_revocation() {
            call.send(REVOKED, &[]).await?;
        }
        anyhow::Ok(())
    };
    if let Err(error) = answer.await {
        info!(vm = %session.vm, %error, "a call of its primary is incomplete, and will be repeated");
    }
}

/// Why a backup has failed that was told so.
pub fn error() -> anyhow::Error {
    anyhow::anyhow!("the VM was shut down or started anew after its last checkpoint")
}

pub fn ensure_none(session: &Session) -> Result<()> {
    if session.is_revoked() { Err(error()) } else { Ok(()) }
}

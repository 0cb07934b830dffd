//! This host's certificate: the first one in exchange for a token, later ones by renewal.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use rackferry_proto::v1::enrolment_service_client::EnrolmentServiceClient;
use rackferry_proto::v1::join_service_client::JoinServiceClient;
use rackferry_proto::v1::{JoinRequest, RenewRequest};
use rackferry_proto::{Reason, leader_of, reason_of};
use rackferry_tls::token::digest_of_pem;
use rackferry_tls::{Request, Role, Setting, Tls, Token, grpc};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use tracing::{info, warn};

use crate::config::Config;
use crate::daemon::Agent;

/// Connecting takes no longer on a healthy network.
const DIAL_LIMIT: Duration = Duration::from_secs(5);
/// An election is over by then.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// A certificate with less time left is renewed.
const RENEW_BEFORE: u64 = 30 * 86_400;
/// How often that is looked at, and tried again.
const RENEW_EVERY: Duration = Duration::from_secs(3600);

/// Exchanges a token for the certificate of this host, and leaves its files where the settings say.
///
/// # Errors
/// If no coordinator can be reached, none is of the token's site, or the token is not good.
pub async fn join(config: &Config, token: &Token) -> anyhow::Result<()> {
    let Some(Setting::Files(files)) = &config.tls else {
        bail!("the settings name no folder for the certificate: set `dir` in `[tls]`");
    };
    let request = Request::new()?;
    let message = JoinRequest {
        secret: token.secret(),
        host: config.host.clone(),
        request_pem: request.pem().to_owned(),
    };
    let dial = |endpoint| async move { grpc::join(&endpoint, token).await };
    let call = |channel: Channel| {
        let message = message.clone();
        async move { JoinServiceClient::new(channel).join(message).await }
    };
    let answer = ask_leader(&config.coordinator, dial, call).await?.into_inner();
    let pinned = digest_of_pem(&answer.ca_pem) == Some(token.authority());
    ensure!(
        pinned,
        "the coordinator's CA is not the one of the token: was the token made at another site?"
    );
    request.keep(&files.dir, &answer.certificate_pem, &answer.ca_pem)?;
    check(&files.dir, &config.host)?;
    info!(host = config.host, dir = %files.dir.display(), "this host has joined the site");
    Ok(())
}

fn check(dir: &Path, host: &str) -> anyhow::Result<()> {
    let holder = Tls::open(dir, &[Role::Agent])?.holder();
    ensure!(
        holder.name == host,
        "the settings name this host {host}, but its certificate names it {holder}: write the certificate's name into the \
         settings, or, if the host was renamed, join again with a token from: rackferry token create {host}"
    );
    Ok(())
}

/// The certificate of an agent must be its host's: the coordinator would not listen to it.
pub fn check_name(tls: Option<&Tls>, host: &str) -> anyhow::Result<()> {
    let Some(tls) = tls else {
        warn!("TLS is off: memory pages and keys cross the network unencrypted");
        return Ok(());
    };
    check(tls.dir(), host)
}

/// Renews the certificate before it expires, or when its CA is replaced, for as long as the agent
/// lives.
pub async fn keep_renewed(agent: Arc<Agent>, tls: Tls) {
    loop {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let expires = tls.expires().unsigned_abs() < now + RENEW_BEFORE;
        // One that expires is renewed by whichever CA signs.
        let authority = tls.authorities().wanted().filter(|_| !expires).map(str::to_owned);
        if expires || authority.is_some() {
            match renew(&agent.coordinators(), &tls, authority.unwrap_or_default()).await {
                Ok(()) => info!("the certificate was renewed"),
                Err(error) => {
                    warn!(error = format!("{error:#}"), "the certificate could not be renewed")
                }
            }
        }
        tokio::time::sleep(RENEW_EVERY).await;
    }
}

async fn renew(coordinators: &[String], tls: &Tls, authority: String) -> anyhow::Result<()> {
    let request = Request::new()?;
    let message = RenewRequest { request_pem: request.pem().to_owned(), authority };
    let dial = |endpoint| async move { grpc::connect(&endpoint, Some(tls)).await };
    let call = |channel: Channel| {
        let message = message.clone();
        async move { EnrolmentServiceClient::new(channel).renew(message).await }
    };
    let answer = ask_leader(coordinators, dial, call).await?.into_inner();
    // A coordinator that has not heard of a new CA yet must not take it from this host.
    Ok(request.keep(tls.dir(), &answer.certificate_pem, &tls.trusted_and(&answer.ca_pem))?)
}

/// Asks the coordinator that leads, whichever of the addresses answers. A refusal ends it: it would
/// not be another elsewhere.
async fn ask_leader<T, D, C>(
    addresses: &[String],
    dial: impl Fn(Endpoint) -> D,
    call: impl Fn(Channel) -> C,
) -> anyhow::Result<T>
where
    D: Future<Output = Result<Channel, tonic::transport::Error>>,
    C: Future<Output = Result<T, Status>>,
{
    let mut failure = None;
    let mut hints = Vec::new();
    for address in addresses {
        let mut next = Some(address.clone());
        while let Some(address) = next.take() {
            let endpoint = grpc::endpoint(&address)
                .with_context(|| {
                    format!("{address} is not a coordinator's address; write HOST:PORT")
                })?
                .connect_timeout(DIAL_LIMIT)
                .timeout(ANSWER_LIMIT);
            let channel = match dial(endpoint).await {
                Ok(channel) => channel,
                Err(error) => {
                    failure = Some(anyhow::Error::new(error).context(format!("at {address}")));
                    continue;
                }
            };
            match call(channel).await {
                Ok(answer) => return Ok(answer),
                Err(status) if reason_of(&status).is_some_and(|why| why != Reason::NotLeader) => {
                    bail!("the coordinator at {address} refused: {}", status.message());
                }
                Err(status) => {
                    let leader = leader_of(&status).map(str::to_owned);
                    next = leader.filter(|leader| !hints.contains(leader));
                    hints.extend(next.clone());
                    let text = format!("at {address}: {}", status.message());
                    failure = Some(anyhow::anyhow!(text));
                }
            }
        }
    }
    Err(failure.context("the settings name no coordinator")?.context("no coordinator answers"))
}

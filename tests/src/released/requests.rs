//! Recording and replay of gRPC requests.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::{Bytes, BytesMut};
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{RecvStream, client, server};
use http::{HeaderMap, Request, Response};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

/// Requests of each kind that are kept.
const KEPT: usize = 3;
/// A watch that has not ended by then was understood.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// Statuses of requests that were not understood: unknown, invalid argument, unimplemented,
/// internal, data loss.
const NOT_UNDERSTOOD: [&str; 5] = ["2", "3", "12", "13", "15"];

/// A request, and how it was answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Recorded {
    path: String,
    /// The encoded message with its frame, in hexadecimal.
    body: String,
    /// gRPC's number; empty if the client went away before.
    status: String,
}

/// Passes requests on to a coordinator, and remembers them.
pub(super) struct Recorder {
    address: String,
    requests: Arc<Mutex<Vec<Recorded>>>,
    _runtime: Runtime,
}

impl Recorder {
    /// Begins to listen.
    pub(super) fn start(coordinator: &'static str) -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let address = listener.local_addr()?.to_string();
        let requests = Arc::new(Mutex::default());
        let kept = Arc::clone(&requests);
        runtime.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                // A client that hangs up, or a coordinator that is not there yet, is no matter.
                tokio::spawn(serve(socket, coordinator, Arc::clone(&kept)));
            }
        });
        Ok(Self { address, requests, _runtime: runtime })
    }

    /// Where it listens.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Some of each kind.
    pub(super) fn requests(&self) -> Vec<Recorded> {
        let mut kept: Vec<Recorded> = Vec::new();
        for one in self.requests.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            let alike = kept.iter().filter(|known| known.path == one.path).count();
            if alike < KEPT && !kept.contains(one) {
                kept.push(one.clone());
            }
        }
        kept
    }
}

async fn serve(
    socket: TcpStream,
    coordinator: &str,
    requests: Arc<Mutex<Vec<Recorded>>>,
) -> Result<()> {
    let upstream = dial(coordinator).await?;
    let mut server = server::handshake(socket).await?;
    while let Some(accepted) = server.accept().await {
        let (request, respond) = accepted?;
        let (upstream, requests) = (upstream.clone(), Arc::clone(&requests));
        tokio::spawn(async move {
            let path = request.uri().path().to_owned();
            let (head, body) = request.into_parts();
            let body = whole(body).await?;
            let text = body.iter().map(|byte| format!("{byte:02x}")).collect();
            let answer = ask(upstream, Request::from_parts(head, ()), body).await?;
            let status = forward(answer, respond).await.unwrap_or_default();
            let one = Recorded { path, body: text, status };
            requests.lock().unwrap_or_else(PoisonError::into_inner).push(one);
            anyhow::Ok(())
        });
    }
    Ok(())
}

async fn dial(coordinator: &str) -> Result<SendRequest<Bytes>> {
    let socket = TcpStream::connect(coordinator).await?;
    let (upstream, connection) = client::handshake(socket).await?;
    tokio::spawn(connection);
    Ok(upstream)
}

async fn whole(mut body: RecvStream) -> Result<Bytes> {
    let mut all = BytesMut::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        all.extend_from_slice(&chunk);
    }
    Ok(all.freeze())
}

async fn ask(
    upstream: SendRequest<Bytes>,
    request: Request<()>,
    body: Bytes,
) -> Result<Response<RecvStream>> {
    let (answer, mut send) = upstream.ready().await?.send_request(request, false)?;
    send.send_data(body, true)?;
    Ok(answer.await?)
}

fn status(headers: &HeaderMap) -> Option<String> {
    Some(headers.get("grpc-status")?.to_str().ok()?.to_owned())
}

/// Passes an answer on as it comes; returns its status.
async fn forward(answer: Response<RecvStream>, mut to: SendResponse<Bytes>) -> Result<String> {
    let (head, mut body) = answer.into_parts();
    let at_once = status(&head.headers);
    let mut to = to.send_response(Response::from_parts(head, ()), at_once.is_some())?;
    if let Some(status) = at_once {
        return Ok(status);
    }
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        to.send_data(chunk, false)?;
    }
    let trailers = body.trailers().await?.context("no status")?;
    let status = status(&trailers).context("no status")?;
    to.send_trailers(trailers)?;
    Ok(status)
}

/// Says requests to a coordinator; returns those that it does not understand any more.
pub(super) fn replay(coordinator: &str, requests: &[Recorded]) -> Result<Vec<String>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let upstream = dial(coordinator).await?;
        let mut found = Vec::new();
        for one in requests {
            let answer =
                tokio::time::timeout(ANSWER_LIMIT, say(coordinator, upstream.clone(), one));
            let Ok(answer) = answer.await else { continue };
            let status = answer?;
            if status != one.status && NOT_UNDERSTOOD.contains(&status.as_str()) {
                found.push(format!("{}: answered with {status}, not {}", one.path, one.status));
            }
        }
        Ok(found)
    })
}

async fn say(coordinator: &str, upstream: SendRequest<Bytes>, one: &Recorded) -> Result<String> {
    let uri = format!("http://{coordinator}{}", one.path);
    let request = Request::post(uri).header("content-type", "application/grpc");
    let request = request.header("te", "trailers").body(())?;
    let pairs = one.body.as_bytes().chunks(2);
    let bytes = pairs.map(|pair| Ok(u8::from_str_radix(std::str::from_utf8(pair)?, 16)?));
    let body = bytes.collect::<Result<Bytes>>()?;
    let (head, mut body) = ask(upstream, request, body).await?.into_parts();
    if let Some(status) = status(&head.headers) {
        return Ok(status);
    }
    while let Some(chunk) = body.data().await {
        body.flow_control().release_capacity(chunk?.len())?;
    }
    let trailers = body.trailers().await?.context("no status")?;
    status(&trailers).context("no status")
}

use std::collections::BTreeMap;
use std::io::Cursor;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde::Deserialize;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::timeout_at;
use tokio_util::codec::{FramedRead, LinesCodec};
use tracing::{debug, trace, warn};

use super::event::Event;
use super::give::Outbox;
use super::{QemuVersion, QmpError};

/// Longest line taken from QEMU. The longest known answer (`query-qmp-schema`) has 200 KiB.
const LINE_BYTES_MAX: usize = 4 << 20;
/// Commands handed over but not yet written. Callers beyond are refused, not queued.
const QUEUED_MAX: usize = 32;
/// Commands written and not answered; given-up ones count until QEMU answers them.
const UNANSWERED_MAX: usize = 64;
/// Events a slow receiver may be behind before it is told to query instead.
const EVENTS_MAX: usize = 256;
/// How long a monitor that takes no more commands is still read, if it does not close.
const REST_LIMIT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Request {
    pub(super) id: u64,
    pub(super) line: Vec<u8>,
    /// Goes with the line.
    pub(super) fd: Option<OwnedFd>,
    pub(super) reply: oneshot::Sender<Result<Value, Refusal>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Refusal {
    pub(super) class: String,
    pub(super) desc: String,
}

/// What the handles keep of the task.
#[derive(Debug)]
pub(super) struct Ends {
    pub(super) requests: mpsc::Sender<Request>,
    /// Never read; kept to be cloned from, so that receivers see the end of the channel.
    pub(super) events: broadcast::Receiver<Event>,
    pub(super) closed: watch::Receiver<Option<Arc<str>>>,
}

/// The task's side of them.
pub(super) struct Senders {
    events: broadcast::Sender<Event>,
    closed: watch::Sender<Option<Arc<str>>>,
}

impl Ends {
    pub(super) fn new() -> (Self, mpsc::Receiver<Request>, Senders) {
        let (requests, queue) = mpsc::channel(QUEUED_MAX);
        let events = broadcast::channel(EVENTS_MAX);
        let closed = watch::channel(None);
        let ends = Self { requests, events: events.1, closed: closed.1 };
        (ends, queue, Senders { events: events.0, closed: closed.0 })
    }
}

/// The socket, before and while the task owns it.
pub(super) struct Connection {
    lines: FramedRead<OwnedReadHalf, LinesCodec>,
    writer: OwnedWriteHalf,
}

struct Task {
    connection: Connection,
    requests: mpsc::Receiver<Request>,
    outbox: Outbox,
    unanswered: BTreeMap<u64, oneshot::Sender<Result<Value, Refusal>>>,
    events: broadcast::Sender<Event>,
}

#[derive(Deserialize)]
pub(super) struct RawAnswer {
    id: Option<u64>,
    #[serde(rename = "return")]
    value: Option<Value>,
    error: Option<Refusal>,
}

impl RawAnswer {
    pub(super) fn result(self) -> Result<Value, Refusal> {
        self.error.map_or(Ok(self.value.unwrap_or(Value::Null)), Err)
    }
}

impl Connection {
    pub(super) async fn greet(stream: UnixStream) -> Result<(Self, QemuVersion), QmpError> {
        let (reader, writer) = stream.into_split();
        let codec = LinesCodec::new_with_max_length(LINE_BYTES_MAX);
        let mut lines = FramedRead::new(reader, codec);
        let not_qmp = |error| QmpError::NotQmp { reason: format!("its greeting: {error}") };
        let greeting = loop {
            let line = match lines.next().await {
                Some(Ok(line)) => line,
                Some(Err(error)) => return Err(QmpError::NotQmp { reason: error.to_string() }),
                None => {
                    return Err(QmpError::Closed { reason: "closed before the greeting".into() });
                }
            };
            let message: Value = serde_json::from_str(&line).map_err(not_qmp)?;
            // Those are meant for the client before.
            if ["return", "error", "event"].iter().all(|key| message.get(key).is_none()) {
                break message;
            }
        };
        let version = QemuVersion::deserialize(&greeting["QMP"]["version"]["qemu"]);
        Ok((Self { lines, writer }, version.map_err(not_qmp)?))
    }

    /// Starts the task; it ends with the socket or with the last handle.
    pub(super) fn spawn(self) -> Ends {
        let (ends, requests, Senders { events, closed }) = Ends::new();
        let task = Task {
            connection: self,
            requests,
            outbox: Outbox::default(),
            unanswered: BTreeMap::new(),
            events,
        };
        tokio::spawn(task.run(closed));
        ends
    }
}

impl Task {
    /// Runs until the socket or all handles are gone. The reason is published before the waiting
    /// callers are released, so that they can tell it.
    async fn run(mut self, closed: watch::Sender<Option<Arc<str>>>) {
        let reason = loop {
            let unsent = self.outbox.is_unsent();
            let has_room = !unsent && self.unanswered.len() < UNANSWERED_MAX;
            tokio::select! {
                line = self.connection.lines.next() => match line {
                    Some(Ok(line)) => self.handle_line(&line),
                    Some(Err(error)) => break error.to_string(),
                    None => break "QEMU closed the connection".to_owned(),
                },
                request = self.requests.recv(), if has_room => match request {
                    Some(request) => self.accept(request),
                    None => break "all handles dropped".to_owned(),
                },
                written = self.outbox.write(&mut self.connection.writer), if unsent => {
                    if let Err(error) = written {
                        self.read_rest().await;
                        break error.to_string();
                    }
                }
            }
        };
        debug!(reason, "QMP connection ends");
        closed.send_replace(Some(reason.into()));
    }

    /// A write fails as soon as QEMU has ended, while its last answers and the reason for its end
    /// may still be unread.
    async fn read_rest(&mut self) {
        let deadline = tokio::time::Instant::now() + REST_LIMIT;
        while let Ok(Some(Ok(line))) = timeout_at(deadline, self.connection.lines.next()).await {
            self.handle_line(&line);
        }
    }

    fn accept(&mut self, request: Request) {
        if request.reply.is_closed() {
            return;
        }
        self.unanswered.insert(request.id, request.reply);
        self.outbox = Outbox { line: Cursor::new(request.line), fd: request.fd };
    }

    fn handle_line(&mut self, line: &str) {
        let value: Value = match serde_json::from_str(line) {
            Ok(value) => value,
            Err(error) => return warn!(%error, "line from QEMU is not JSON"),
        };
        if value.get("event").is_some() {
            self.handle_event(value);
        } else {
            self.handle_answer(value);
        }
    }

    fn handle_event(&self, value: Value) {
        let Some(name) = value["event"].as_str() else {
            return warn!(%value, "event from QEMU not understood");
        };
        let Some(event) = Event::parse(name, &value["data"]) else {
            return trace!(name, "QEMU event ignored");
        };
        debug!(?event, at = %value["timestamp"], "QEMU event");
        // No receiver is fine: no task waits for events at the moment.
        let _ = self.events.send(event);
    }

    fn handle_answer(&mut self, value: Value) {
        if let Some(id) = value["id"].as_str() {
            return warn!(id, "answer from QEMU to an earlier client");
        }
        let answer: RawAnswer = match serde_json::from_value(value) {
            Ok(answer) => answer,
            Err(error) => return warn!(%error, "answer from QEMU not understood"),
        };
        let Some(reply) = answer.id.and_then(|id| self.unanswered.remove(&id)) else {
            return warn!(id = answer.id, "answer from QEMU to no known command");
        };
        // The caller may have given up; its answer is then worth nothing.
        let _ = reply.send(answer.result());
    }
}

//! The monitor of a domain: it speaks QMP as QEMU does, as far as sessions and lists need it, and has libvirt do what is asked.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rackferry_libvirt::client::{Client, Error};
use rackferry_libvirt::domain::Description;
use rackferry_libvirt::moves::{Arrival, Departure};
use rackferry_libvirt::phases::Copy;
use rackferry_libvirt::wire::call::Cookie;
use rackferry_libvirt::wire::{Domain, Event, Lifecycle, Reason, Standing, call};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::note;
use super::part::{Departs, Part, Stream, lead};
use super::ram::Ram;
use crate::vm::{Role, VmDir, VmSpec};

/// Bytes a second that a stream is taken to have before libvirt has measured it.
const RATE: u64 = 100_000_000;
/// QEMU's default limit of a migration's pause.
const DOWNTIME_MS: u64 = 300;
/// libvirt answers questions to QEMU within this, unless the domain has another job.
const ASKED_WITHIN: Duration = Duration::from_secs(1);
/// Pause before a daemon that was lost is looked for.
const AGAIN: Duration = Duration::from_millis(100);

/// One domain's monitor; it ends with the last handle.
#[derive(Debug)]
pub struct Monitor {
    shared: Arc<Shared>,
    _server: AbortOnDropHandle<()>,
}

struct Shared {
    domain: Domain,
    dir: VmDir,
    description: Description,
    /// Of QEMU: three numbers.
    version: [u64; 3],
    state: Mutex<State>,
    loaded: Arc<AtomicBool>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("domain", &self.domain).finish_non_exhaustive()
    }
}

/// What changes. A command has it until it is answered, as a QEMU does one thing at a time.
struct State {
    /// For everything but migrations, which have connections of their own.
    client: Client,
    part: Part,
    /// What the source's libvirt has said at the end.
    cookie: Cookie,
    /// Of a domain that leaves: QEMU waits for an acknowledgement before it stops it.
    awaits_ack: bool,
    /// Of a domain that arrives: its guest may have run here.
    let_run: Arc<AtomicBool>,
    ram: Ram,
}

impl Monitor {
    pub(super) async fn serve(
        client: Client,
        spec: &VmSpec,
        dir: &VmDir,
        xml: Option<&str>,
    ) -> anyhow::Result<Arc<Self>> {
        let domain = client.call(call::lookup(spec.name())).await?;
        let description = match xml {
            Some(xml) => Description::read(xml)?,
            None => Description::read(&client.call(call::migratable_xml(&domain)).await?)?,
        };
        // Of the QEMU that libvirt takes unless a domain names one. Not known where there is none.
        let version = client.call(call::qemu_version()).await.unwrap_or_default();
        client.call(call::subscribe()).await?;
        let arrives = dir.read_status()?.standing.role == Role::Incoming;
        let part = if arrives { Part::Orphaned } else { Part::None };
        let socket = dir.qmp_socket();
        let _ = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket)
            .with_context(|| format!("cannot listen at {}", socket.display()))?;
        let (cookie, awaits_ack, let_run, ram) = Default::default();
        let shared = Arc::new(Shared {
            domain,
            dir: dir.clone(),
            description,
            version: [version / 1_000_000, version / 1000 % 1000, version % 1000],
            state: Mutex::new(State { client, part, cookie, awaits_ack, let_run, ram }),
            loaded: Arc::default(),
        });
        let server = tokio::spawn(serve(shared.clone(), listener));
        Ok(Arc::new(Self { shared, _server: AbortOnDropHandle::new(server) }))
    }

    /// The domain is to leave: the next `migrate` sends its stream.
    pub async fn departs(&self, departs: Departs) {
        let mut state = self.shared.state.lock().await;
        state.awaits_ack = departs.departure.awaits_ack(&departs.cookie);
        state.part = Part::Departs(Box::new(departs));
    }

    /// Has libvirt copy the disks of a domain that is to leave. Then it connects to `gate`, with the stream.
    ///
    /// # Errors
    /// The domain is not to leave.
    pub async fn copies_disks(&self, gate: PathBuf) -> anyhow::Result<()> {
        let mut state = self.shared.state.lock().await;
        match std::mem::take(&mut state.part) {
            Part::Departs(departs) => state.part = Part::Copies(departs.start(gate)),
            other => {
                state.part = other;
                bail!("the domain's target is not prepared");
            }
        }
        Ok(())
    }

    /// The disks are equal, and libvirt has brought the stream. `disks`: the task that keeps them so.
    pub async fn has_copied_disks(&self, stream: UnixStream, disks: AbortHandle) {
        let mut state = self.shared.state.lock().await;
        state.part = match std::mem::take(&mut state.part) {
            Part::Copies(sends) => Part::Copied(sends, (stream, disks)),
            other => other,
        };
    }

    /// Why the move of the domain has failed, if it has.
    pub async fn why_failed(&self) -> Option<String> {
        let mut state = self.shared.state.lock().await;
        state.part.look(false).await;
        match state.part.stream(&self.shared.loaded) {
            Stream::Failed(why) => Some(why),
            _ => None,
        }
    }

    /// The domain does not leave after all. What has begun is given up with its connection.
    pub async fn stays(&self) {
        let mut state = self.shared.state.lock().await;
        state.part.look(false).await;
        if matches!(&state.part, Part::Copies(_) | Part::Copied(..)) {
            state.part = Part::None;
            state.ask(call::abort_job(&self.shared.domain)).await;
        }
        let runs = |departure: &Departure| departure.copy() != Copy::Stopped;
        if matches!(&state.part, Part::Departs(_))
            || matches!(&state.part, Part::Sent(departure, _) if runs(departure))
        {
            state.part = Part::None;
        }
    }

    /// The domain arrives. `let_run`: its guest may have run here; taken back if libvirt cannot be told to let it run.
    pub async fn arrives(&self, arrival: Arrival, let_run: Arc<AtomicBool>) {
        let mut state = self.shared.state.lock().await;
        (state.part, state.let_run) = (Part::Arrives(Box::new(arrival)), let_run);
    }

    /// What the source's libvirt has said at the end.
    pub async fn hear(&self, cookie: Cookie) {
        self.shared.state.lock().await.cookie = cookie;
    }

    /// To be set when QEMU says that it has loaded everything.
    #[must_use]
    pub fn loaded(&self) -> Arc<AtomicBool> {
        self.shared.loaded.clone()
    }
}

async fn serve(shared: Arc<Shared>, listener: UnixListener) {
    while let Ok((stream, _)) = listener.accept().await {
        let talked = shared.talk(stream).await;
        debug!(domain = shared.domain.name, ?talked, "a monitor was closed");
    }
}

impl Shared {
    /// Answers one caller, until it hangs up or the domain is gone.
    async fn talk(&self, stream: UnixStream) -> anyhow::Result<()> {
        let (read, mut write) = stream.into_split();
        let mut lines = BufReader::new(read).lines();
        let mut events = self.state.lock().await.client.events();
        let [major, minor, micro] = self.version;
        let version = json!({ "major": major, "minor": minor, "micro": micro });
        let greeting = json!({ "version": { "qemu": version }, "capabilities": [] });
        say(&mut write, &json!({ "QMP": greeting })).await?;
        loop {
            tokio::select! {
                line = lines.next_line() => {
                    let Some(line) = line? else { return Ok(()) };
                    let order: Value = serde_json::from_str(&line)?;
                    let name = order["execute"].as_str().unwrap_or_default();
                    let mut obeyed = pin!(self.obey(name, &order["arguments"]));
                    let mut has_ended = false;
                    // libvirt may answer late while its QEMU stops the guest: the session must hear that the guest is stopped.
                    let done = loop {
                        tokio::select! {
                            done = &mut obeyed => break done,
                            // What has begun is not given up, though nobody may listen any more.
                            Ok(event) = events.recv() => {
                                has_ended |= self.tell(&mut write, &event).await.unwrap_or(true);
                            }
                        }
                    };
                    let id = &order["id"];
                    say(&mut write, &match done {
                        Ok(value) => json!({ "return": value, "id": id }),
                        Err(error) => {
                            let error = json!({ "class": "GenericError", "desc": format!("{error:#}") });
                            json!({ "error": error, "id": id })
                        }
                    }).await?;
                    if has_ended {
                        return Ok(());
                    }
                }
                event = events.recv() => {
                    let event = match event {
                        Ok(event) => event,
                        Err(RecvError::Lagged(_)) => continue,
                        // A session must not take that for the end of its QEMU.
                        Err(RecvError::Closed) => {
                            sleep(AGAIN).await;
                            let mut state = self.state.lock().await;
                            let renewed = state.renew().await;
                            debug!(domain = self.domain.name, ?renewed, "libvirt was lost");
                            events = state.client.events();
                            continue;
                        }
                    };
                    if self.tell(&mut write, &event).await? {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Tells what has happened to the domain. True if it has ended.
    async fn tell(&self, write: &mut OwnedWriteHalf, event: &Event) -> std::io::Result<bool> {
        if event.domain.uuid != self.domain.uuid {
            return Ok(false);
        }
        if let Some(event) = told(event.what) {
            say(write, &event).await?;
        }
        Ok(matches!(event.what, Lifecycle::PoweredOff | Lifecycle::Stopped))
    }

    async fn obey(&self, name: &str, arguments: &Value) -> anyhow::Result<Value> {
        let mut state = self.state.lock().await;
        let state = &mut *state;
        if name == "cont" {
            // Its session takes it for one that may have run from now on. Before libvirt is told it has not.
            state.let_run.store(!note::holds(&self.dir), Ordering::SeqCst);
        }
        state.renew().await?;
        // A domain that is to stand still after a failed move is stopped when libvirt has let it run again.
        state.part.look(name == "stop").await;
        let about = &self.description;
        Ok(match name {
            "qmp_capabilities" | "announce-self" | "migrate-set-capabilities" => json!({}),
            "query-status" => {
                let status = self.run_state(state).await?;
                json!({ "status": status, "running": status == "running" })
            }
            "query-migrate" => self.migration(state).await?,
            "query-migrate-capabilities" => {
                let ack = state.awaits_ack.then_some("switchover-ack");
                let on = ["return-path"].into_iter().chain(ack);
                on.map(|name| json!({ "capability": name, "state": true })).collect()
            }
            "query-migrate-parameters" => self.parameters(&state.client).await,
            "migrate-set-parameters" => self.limit(state, arguments).await,
            "qom-get" if arguments["property"] == "type" => {
                json!(format!("{}-machine", about.machine))
            }
            "query-memory-size-summary" => json!({ "base-memory": about.memory_bytes }),
            "query-accelerators" => json!({ "enabled": if about.kvm { "kvm" } else { "tcg" } }),
            "migrate" => state.migrate(arguments)?,
            "migrate_cancel" => state.ask(call::abort_job(&self.domain)).await,
            "cont" => self.let_run(state).await?,
            "stop" => state.ask(call::suspend(&self.domain)).await,
            "quit" => self.end(state).await?,
            other => bail!("libvirt has no {other}"),
        })
    }

    /// What the guest does, in QEMU's words.
    async fn run_state(&self, state: &mut State) -> anyhow::Result<&'static str> {
        let stream = state.part.stream(&self.loaded);
        if matches!(state.part, Part::Arrives(_)) {
            return Ok(if stream == Stream::Completed { "paused" } else { "inmigrate" });
        }
        let mut standing = state.client.call(call::state(&self.domain)).await?;
        let is_orphaned = matches!(state.part, Part::Orphaned);
        let is_stopped = standing == Standing::Paused(Reason::Migration);
        if is_orphaned || (is_stopped && matches!(state.part, Part::None)) {
            standing = self.settled(&state.client).await?;
        }
        if is_orphaned {
            // A daemon that was killed early does not know any more that it must kill it.
            if standing == Standing::Paused(Reason::Migration) && note::holds(&self.dir) {
                state.client.call(call::destroy(&self.domain)).await?;
            }
            let has_arrived =
                matches!(standing, Standing::Running | Standing::Paused(Reason::Operator));
            ensure!(has_arrived, "libvirt has not let the domain run yet");
            state.part = Part::None;
        }
        Ok(match standing {
            Standing::Running => "running",
            // It has arrived, though that is not written down yet.
            Standing::Paused(Reason::Operator) if self.written()?.role == Role::Incoming => {
                "running"
            }
            Standing::Paused(Reason::Migration) if matches!(state.part, Part::Sends(_)) => {
                "finish-migrate"
            }
            // An earlier agent may have left it so.
            Standing::Paused(Reason::Migration) => "postmigrate",
            Standing::Paused(_) => "paused",
            Standing::Off(_) | Standing::Other(_) => "shutdown",
        })
    }

    /// What the domain does after a migration that this agent does not know. As long as that is not over, libvirt may still
    /// let the domain run.
    async fn settled(&self, client: &Client) -> anyhow::Result<Standing> {
        // Waits for a daemon that was started anew; its answer means nothing.
        let _ = client.call(call::memory_statistics(&self.domain)).await;
        let (job, _) = client.call(call::job_statistics(&self.domain)).await?;
        ensure!(job == 0, "libvirt has not ended the domain's migration yet");
        Ok(client.call(call::state(&self.domain)).await?)
    }

    fn written(&self) -> anyhow::Result<crate::vm::Standing> {
        Ok(self.dir.read_status()?.standing)
    }

    async fn migration(&self, state: &mut State) -> anyhow::Result<Value> {
        Ok(match state.part.stream(&self.loaded) {
            Stream::None if self.run_state(state).await? == "postmigrate" => {
                json!({ "status": "completed" })
            }
            Stream::None => json!({ "status": "none" }),
            Stream::Completed => json!({ "status": "completed" }),
            Stream::Failed(why) => json!({ "status": "failed", "error-desc": why }),
            Stream::Active if matches!(state.part, Part::Arrives(_)) => {
                json!({ "status": "active" })
            }
            Stream::Active => match state.ram.look(&state.client, &self.domain).await {
                Value::Null => json!({ "status": "active" }),
                ram => json!({ "status": "active", "ram": ram }),
            },
        })
    }

    /// The only one that a session changes and that outlasts it. QEMU's default if libvirt does not say it at once.
    async fn parameters(&self, client: &Client) -> Value {
        let millis = timeout(ASKED_WITHIN, client.call(call::max_downtime(&self.domain))).await;
        json!({ "downtime-limit": millis.ok().and_then(Result::ok).unwrap_or(DOWNTIME_MS) })
    }

    /// How long the domain may be stopped. Newer QEMUs are told bytes, which libvirt does not know.
    async fn limit(&self, state: &mut State, arguments: &Value) -> Value {
        let Some(millis) = arguments["downtime-limit"].as_u64() else { return json!({}) };
        let millis = match arguments["avail-switchover-bandwidth"].as_u64() {
            Some(rate) => (rate / 1000).saturating_mul(millis).saturating_mul(1000) / RATE,
            None => millis,
        };
        state.ask(call::set_max_downtime(&self.domain, millis.max(1))).await
    }

    async fn let_run(&self, state: &mut State) -> anyhow::Result<Value> {
        let State { client, part, cookie, let_run, .. } = state;
        let copy = match part {
            Part::Arrives(arrival) => {
                // Said before the note goes: what was never let run has written nothing that its source lacks.
                ensure!(!super::has_died(&self.domain.name), "the domain's QEMU has ended");
                // Else libvirt is not told to let it run, and the note stays.
                if arrival.copy() == Copy::Stopped && !arrival.is_lost() {
                    note::remove(&self.dir).context("cannot write down that the domain may run")?;
                }
                let_run.store(!note::holds(&self.dir), Ordering::SeqCst);
                let copy = arrival.finish(cookie).await;
                // Else its source would wait for a person, though nothing is newer than what it has.
                if copy == Copy::Gone && note::make(&self.dir).is_ok() {
                    let_run.store(false, Ordering::SeqCst);
                }
                copy
            }
            Part::Sent(departure, _) if departure.copy() == Copy::Stopped => {
                departure.stays().await
            }
            _ => match client.call(call::state(&self.domain)).await? {
                Standing::Paused(Reason::Migration) => self.left(client).await?.stays().await,
                Standing::Running => Copy::Runs,
                // Its move is taken back, and it stays as its operator has left it.
                Standing::Paused(Reason::Operator) if self.written()?.mark.is_some() => Copy::Runs,
                _ => {
                    client.call(call::resume(&self.domain)).await?;
                    Copy::Runs
                }
            },
        };
        ensure!(copy == Copy::Runs, "libvirt did not let the domain run: read its log");
        *part = Part::None;
        Ok(json!({}))
    }

    /// Removes the domain, if it has moved; else only its QEMU, which is its operator's wish.
    async fn end(&self, state: &mut State) -> anyhow::Result<Value> {
        let State { client, part, .. } = state;
        match part {
            Part::Arrives(arrival) => drop(arrival.discard().await),
            Part::Sent(departure, _) if departure.copy() == Copy::Stopped => {
                departure.moved().await;
            }
            _ => match client.call(call::state(&self.domain)).await? {
                Standing::Paused(Reason::Migration) => {
                    self.left(client).await?.moved().await;
                }
                _ => client.call(call::destroy(&self.domain)).await?,
            },
        }
        *part = Part::None;
        Ok(json!({}))
    }

    async fn left(&self, client: &Client) -> anyhow::Result<Departure> {
        Ok(Departure::left(client.again().await?, &self.domain.name).await?)
    }
}

impl State {
    /// Connects to a daemon that was started anew.
    async fn renew(&mut self) -> Result<(), Error> {
        if self.client.is_closed() {
            let client = self.client.again().await?;
            client.call(call::subscribe()).await?;
            self.client = client;
        }
        Ok(())
    }

    fn migrate(&mut self, arguments: &Value) -> anyhow::Result<Value> {
        let uri = arguments["uri"].as_str().unwrap_or_default();
        let socket = uri.strip_prefix("unix:").context("libvirt sends to unix sockets only")?;
        match std::mem::take(&mut self.part) {
            Part::Departs(departs) => self.part = Part::Sends(departs.start(PathBuf::from(socket))),
            Part::Copied(sends, (stream, disks)) => {
                lead(stream, PathBuf::from(socket), disks);
                self.part = Part::Sends(sends);
            }
            other => {
                self.part = other;
                bail!("the domain's target is not prepared");
            }
        }
        Ok(json!({}))
    }

    /// Something that may fail without harm: what follows is seen.
    async fn ask(&mut self, call: rackferry_libvirt::wire::Call<()>) -> Value {
        if let Err(error) = self.client.call(call).await {
            debug!(%error, "libvirt does not do it");
        }
        json!({})
    }
}

fn told(what: Lifecycle) -> Option<Value> {
    Some(match what {
        Lifecycle::Suspended => json!({ "event": "STOP" }),
        Lifecycle::Resumed => json!({ "event": "RESUME" }),
        Lifecycle::PoweredOff => {
            json!({ "event": "SHUTDOWN", "data": { "guest": true, "reason": "guest-shutdown" } })
        }
        Lifecycle::Started | Lifecycle::Stopped | Lifecycle::Other(_) => return None,
    })
}

async fn say(to: &mut OwnedWriteHalf, value: &Value) -> std::io::Result<()> {
    to.write_all(format!("{value}\n").as_bytes()).await
}

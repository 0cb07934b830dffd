//! Local commands of operators over a unix socket in the state directory: one JSON object per line
//! in each direction.
//!
//! `rackferry-agent vm start|list|resume|detach|attach|destroy` is its client. Only root can reach
//! the socket.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rackferry_text::causes;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::Agent;
use super::control::owner;
use crate::spec::VmSpec;
use crate::vm::{Destruction, VmError, VmSummary};

/// Longest order: a VM spec with room to spare.
const MAX_ORDER: u64 = 256 << 10;
/// Pause after a caller that could not be accepted.
const ACCEPT_AGAIN: Duration = Duration::from_millis(200);
/// An answer waits no longer for a coordinator that does not read its stream.
const REPORT_LIMIT: Duration = Duration::from_secs(5);

/// An operator's order to the agent of this host.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Order {
    /// Start (or attach to) the VM of a spec.
    Start {
        /// Text of the spec file.
        spec: String,
        /// Even if another host may own the VM. A command of an earlier version does not say.
        #[serde(default)]
        force: bool,
    },
    /// List the VMs of this host.
    List,
    /// Let a paused VM run on.
    Resume {
        /// The name of the VM.
        name: String,
    },
    /// Forget a VM that others have started; it runs on.
    Detach {
        /// The name of the VM.
        name: String,
    },
    /// Manage a domain again that was detached.
    Attach {
        /// The name of the domain.
        name: String,
    },
    /// End a VM for good.
    Destroy {
        /// The name of the VM.
        name: String,
        /// Even if it takes part in a migration. A command of an earlier version does not say.
        #[serde(default)]
        force: bool,
    },
    /// End a VM for good, unless it may be in use. This is an order of its own, because an agent of
    /// an earlier version would ignore a further field.
    DestroyUnlessRunning {
        /// The name of the VM.
        name: String,
        /// Even if it takes part in a migration.
        force: bool,
    },
}

/// The agent's answer to an order.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Answer {
    /// The agent has carried the order out.
    Done,
    /// The agent has carried the order out, and has a warning for the operator.
    Warning(String),
    /// Name and state of each VM.
    Vms(Vec<(String, String)>),
    /// The reason for which the agent has not carried the order out.
    Error(String),
}

/// The path of the socket in a state directory.
pub fn socket(state_dir: &Path) -> PathBuf {
    state_dir.join("agent.sock")
}

/// Listens for an operator's orders.
pub fn listen(state_dir: &Path) -> std::io::Result<UnixListener> {
    let path = socket(state_dir);
    // Left by an agent that was killed; the state directory's lock says that none runs.
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves until the agent ends.
pub async fn run(agent: Arc<Agent>, listener: UnixListener) {
    loop {
        let stream = accept(&listener).await;
        let agent = agent.clone();
        tokio::spawn(async move {
            if let Err(error) = serve(agent, stream).await {
                warn!(%error, "local order");
            }
        });
    }
}

/// The next caller. The kernel may refuse one for a while: this process, or the host, has no
/// descriptors left.
async fn accept(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => warn!(%error, "cannot accept a local command; trying again"),
        }
        sleep(ACCEPT_AGAIN).await;
    }
}

async fn serve(agent: Arc<Agent>, stream: UnixStream) -> std::io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    BufReader::new(read.take(MAX_ORDER)).read_line(&mut line).await?;
    let answer = match serde_json::from_str::<Order>(&line) {
        Ok(order) => obey(&agent, order).await.unwrap_or_else(Answer::Error),
        Err(error) => Answer::Error(format!("not a valid command: {error}")),
    };
    if matches!(answer, Answer::Done | Answer::Warning(_)) {
        // The next command of a script may go to the coordinator, and rely on this one.
        let _ = timeout(REPORT_LIMIT, agent.inputs().reported()).await;
    }
    let mut text = serde_json::to_string(&answer).map_err(std::io::Error::other)?;
    text.push('\n');
    write.write_all(text.as_bytes()).await
}

async fn obey(agent: &Agent, order: Order) -> Result<Answer, String> {
    match order {
        Order::Start { spec, force } => {
            let spec = VmSpec::parse(&spec).map_err(|e| e.to_string())?;
            let name = spec.name().to_owned();
            if spec.is_domain() {
                return Err(format!(
                    "{name} is a domain of libvirt: start it with virsh start {name}"
                ));
            }
            let warning = if force { None } else { owner::check(agent, &name).await? };
            if !force && agent.vms().replica_note(&name).map_err(|it| causes(&it))?.is_some() {
                owner::start_failed(agent, &name).await;
                return Err(format!(
                    "VM {name} is protected, and its disks here may be outdated; wait until this \
                     agent reaches a coordinator. If it has not failed over, add --force"
                ));
            }
            agent.context.memories.make_room(spec.memory_bytes());
            let started = agent.vms().start(spec, 0).await;
            if started.is_err() && !force {
                owner::start_failed(agent, &name).await;
            }
            started.map_err(|error| causes(&error))?;
            info!(vm = name, "started");
            Ok(warning.map_or(Answer::Done, Answer::Warning))
        }
        Order::List => {
            let state = |vm: &VmSummary| match vm.standing.destroyed {
                true => "destroyed".to_owned(),
                false if vm.standing.is_backup() => "backup".to_owned(),
                false => vm.run_state.to_string(),
            };
            let detached = agent.vms().detached_domains().map_err(|error| causes(&error))?;
            let vms = agent.vms().list().await;
            let vms = vms.iter().filter(|vm| !detached.contains(&vm.name));
            let vms = vms.map(|vm| (vm.name.clone(), state(vm)));
            let detached = detached.iter().map(|name| (name.clone(), "detached".to_owned()));
            Ok(Answer::Vms(vms.chain(detached).collect()))
        }
        Order::Detach { name } => {
            agent.context.hooks.settle(agent.vms(), &name).await;
            agent.vms().detach(&name).await.map_err(|error| causes(&error))?;
            agent.context.memories.memory_gone(&name);
            Ok(Answer::Done)
        }
        Order::Attach { name } => {
            agent.vms().attach(&name).await.map_err(|error| causes(&error))?;
            Ok(Answer::Done)
        }
        Order::Resume { name } => {
            agent.vms().resume(&name).await.map_err(|error| causes(&error))?;
            Ok(Answer::Done)
        }
        Order::Destroy { name, force } => {
            destroy(agent, &name, Destruction { force, unless_running: false }).await
        }
        Order::DestroyUnlessRunning { name, force } => {
            destroy(agent, &name, Destruction { force, unless_running: true }).await
        }
    }
}

async fn destroy(agent: &Agent, name: &str, how: Destruction) -> Result<Answer, String> {
    if is_detached(agent, name) {
        let instead = match how.unless_running {
            true => "ask rackferry doctor again".to_owned(),
            false => format!("virsh destroy {name}"),
        };
        return Err(format!("domain {name} is detached, and not the agent's: {instead}"));
    }
    let mark = agent.vms().standing(name).and_then(|standing| standing.mark);
    let ended = agent.vms().destroy_as(name, how).await;
    let is_refused = matches!(
        ended,
        Err(VmError::InMigration { .. } | VmError::InPostCopy { .. } | VmError::NoRemains { .. })
    );
    if !is_refused {
        agent.context.memories.memory_gone(name);
    }
    ended.map_err(|error| causes(&error))?;
    if let Some(mark) = mark {
        agent.context.inputs.happened(rackferry_agent_core::Event::Destroyed(mark.migration)).await;
    }
    info!(vm = name, force = how.force, "destroyed by an operator");
    Ok(agent.vms().doubts_about_images(name).map_or(Answer::Done, Answer::Warning))
}

/// Whether the only VM of this name is a domain that was detached.
fn is_detached(agent: &Agent, name: &str) -> bool {
    let vms = agent.vms();
    vms.get(name).is_err() && vms.is_left_alone(name)
}

/// Gives an order to the agent of a state directory.
pub async fn ask(state_dir: &Path, order: &Order) -> anyhow::Result<Answer> {
    use anyhow::Context;
    let path = socket(state_dir);
    let reach = || format!("no agent answers at {}: is rackferry-agent running?", path.display());
    let stream = UnixStream::connect(&path).await.with_context(reach)?;
    let (read, mut write) = stream.into_split();
    let mut text = serde_json::to_string(order)?;
    text.push('\n');
    write.write_all(text.as_bytes()).await?;
    let mut line = String::new();
    BufReader::new(read).read_line(&mut line).await?;
    serde_json::from_str(&line).with_context(reach)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A socket that does not listen yet refuses every accept, as one does whose process has no
    /// descriptors left.
    #[tokio::test]
    async fn a_caller_that_is_not_accepted_does_not_end_the_socket() {
        use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("agent.sock");
        let unix = AddressFamily::UNIX;
        let stream = SocketType::STREAM;
        let socket = rustix::net::socket_with(unix, stream, SocketFlags::NONBLOCK, None).unwrap();
        rustix::net::bind(&socket, &SocketAddrUnix::new(&path).unwrap()).unwrap();
        let begins = socket.try_clone().unwrap();
        let listener = UnixListener::from_std(socket.into()).unwrap();
        let accepted = tokio::spawn(async move { accept(&listener).await });
        sleep(Duration::from_millis(50)).await;
        assert!(!accepted.is_finished());
        rustix::net::listen(&begins, 1).unwrap();
        let _caller = UnixStream::connect(&path).await.unwrap();
        tokio::time::timeout(Duration::from_secs(10), accepted).await.unwrap().unwrap();
    }

    #[test]
    fn an_order_to_destroy_has_no_force_unless_it_says_so() {
        let force = |text: &str| match serde_json::from_str(text).unwrap() {
            Order::Destroy { name, force } if name == "web" => force,
            other => panic!("{other:?}"),
        };
        assert!(!force(r#"{"destroy":{"name":"web"}}"#));
        assert!(force(r#"{"destroy":{"name":"web","force":true}}"#));
    }
}

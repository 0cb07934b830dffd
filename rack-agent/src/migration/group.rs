//! Passes the coordinator's orders to the guests of groups, and their answers back
//! (docs/groups.md).
//!
//! The agent keeps no state of a suspension. It is connected to a guest's port only while orders
//! come, and trusts nothing that it reads there.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use parking_lot::Mutex;
use rackferry_model::VmName;
use rackferry_model::control::{GROUP_PORT, GuestOrder, GuestReport, Said, Step, StepState};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::codec::{AnyDelimiterCodec, FramedRead};
use tracing::debug;

use super::inputs::Inputs;
use crate::vm::VmManager;

/// Orders that wait for one guest. More are dropped: each is repeated.
const ORDERS: usize = 8;
/// The connection ends when no order has come for so long, or one cannot be written.
const IDLE: Duration = Duration::from_secs(5);
/// A guest answers a check within this.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);
/// Lines that are read after an order. A guest that writes more is not read before the next one.
const LINES_PER_ORDER: usize = 16;
/// The longest line of a guest: its text may be escaped.
const LINE_MAX: usize = 32 << 10;

/// An order, and who waits for any answer, or for the reason why there is none.
type Request = (GuestOrder, Option<oneshot::Sender<Result<(), String>>>);

/// The tasks that are connected to guests, by VM.
#[derive(Debug)]
pub struct Ports {
    vms: VmManager,
    inputs: Inputs,
    open: Mutex<HashMap<VmName, mpsc::Sender<Request>>>,
}

impl Ports {
    pub fn new(vms: VmManager, inputs: Inputs) -> Self {
        Self { vms, inputs, open: Mutex::default() }
    }

    /// Passes an order on, if that is possible now.
    pub fn order(&self, order: GuestOrder) {
        self.send((order, None));
    }

    /// Makes sure that the guest of a VM answers. Changes nothing.
    pub async fn check(&self, vm: &str) -> Result<(), String> {
        let (reply, answer) = oneshot::channel();
        let table = Default::default();
        let order = GuestOrder { vm: vm.into(), suspension: 0, step: Step::Prepare, table };
        self.send((order, Some(reply)));
        match timeout(ANSWER_LIMIT, answer).await {
            Ok(Ok(answer)) => answer,
            _ => Err("rackferry-guest does not answer in its guest".to_owned()),
        }
    }

    fn send(&self, request: Request) {
        let mut ports = self.open.lock();
        ports.retain(|_, port| !port.is_closed());
        let vm = request.0.vm.clone();
        let mut new = None;
        let port = ports.entry(vm.clone()).or_insert_with(|| {
            let (port, requests) = mpsc::channel(ORDERS);
            new = Some(requests);
            port
        });
        // Queued first: the task of a VM without a port answers what is queued, and ends.
        let _ = port.try_send(request);
        if let Some(requests) = new {
            tokio::spawn(serve(self.vms.clone(), self.inputs.clone(), vm, requests));
        }
    }
}

async fn serve(vms: VmManager, inputs: Inputs, vm: VmName, mut requests: mpsc::Receiver<Request>) {
    let ended = match socket(&vms, &vm).await {
        Ok(Some(socket)) => relay(&inputs, &vm, socket, &mut requests).await,
        Ok(None) => return refuse(&inputs, requests).await,
        Err(error) => Err(error),
    };
    if let Err(error) = ended {
        debug!(%vm, error = format!("{error:#}"), "the port of a guest");
    }
}

/// Where a VM's QEMU listens for its port, if it has one.
async fn socket(vms: &VmManager, name: &VmName) -> anyhow::Result<Option<PathBuf>> {
    let vm = vms.get(name.as_str())?;
    Ok(vm.driver().group_socket(&vm).await?)
}

/// Answers for a VM that has no port.
async fn refuse(inputs: &Inputs, mut requests: mpsc::Receiver<Request>) {
    let why = format!("the VM has no port {GROUP_PORT}");
    requests.close();
    while let Some((GuestOrder { vm, suspension, step, .. }, reply)) = requests.recv().await {
        if let Some(reply) = reply {
            let _ = reply.send(Err(why.clone()));
        } else {
            let state = StepState::Failed { why: why.clone() };
            inputs.say(Said::Guest(vm, GuestReport { suspension, step, state })).await;
        }
    }
}

async fn relay(
    inputs: &Inputs,
    vm: &VmName,
    socket: PathBuf,
    requests: &mut mpsc::Receiver<Request>,
) -> anyhow::Result<()> {
    let (read, mut write) = UnixStream::connect(socket).await?.into_split();
    let lines = AnyDelimiterCodec::new_with_max_length(b"\n".into(), Vec::new(), LINE_MAX);
    let mut lines = FramedRead::new(read, lines);
    let mut allowed = 0;
    let mut is_wanted = false;
    let mut checks = Vec::new();
    let mut idle = Instant::now() + IDLE;
    loop {
        tokio::select! {
            request = timeout_at(idle, requests.recv()) => {
                let Ok(Some((order, reply))) = request else { return Ok(()) };
                // The first newline ends what a broken connection has left of a line.
                let line = format!("\n{}\n", serde_json::to_string(&order)?);
                timeout(IDLE, write.write_all(line.as_bytes())).await??;
                // Earlier coordinators take no answers, and send no orders.
                is_wanted |= reply.is_none();
                checks.retain(|check: &oneshot::Sender<_>| !check.is_closed());
                checks.extend(reply);
                (allowed, idle) = (LINES_PER_ORDER, Instant::now() + IDLE);
            }
            line = lines.next(), if allowed > 0 => {
                let line = line.context("QEMU has closed it")??;
                allowed -= 1;
                let Ok(report) = serde_json::from_slice::<GuestReport>(&line) else { continue };
                checks.drain(..).for_each(|check| drop(check.send(Ok(()))));
                if is_wanted {
                    inputs.say(Said::Guest(vm.clone(), report)).await;
                }
            }
        }
    }
}

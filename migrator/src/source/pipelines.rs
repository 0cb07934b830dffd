//! The source's end of pipelines: each carries one of QEMU's multifd channels over a connection of
//! its own (decision 74).
//!
//! Invariant: the end of memory leaves only when every pipeline has passed the main stream's last
//! barrier, and the target has acknowledged all its pages as placed.

use std::future::pending;
use std::sync::Arc;

use futures::future::try_join_all;
use rackferry_migrator_protocol::frame::{Hello, Role};
use rackferry_migrator_protocol::stream::Blocks;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::channel::Channel;
use crate::conn::{self, ConnError, Framed};
use crate::dscp::{Dscp, Marks};
use crate::rack::Rack;
use crate::sender::pump::{Parsed, Pump, PumpError};
use crate::sender::{Sender, flow::Flow, lane::Lane, recorder::Recording};
use crate::stats::{Counters, timed};

/// The connection of a pipeline, before its session begins.
#[derive(Debug)]
pub struct Pipeline {
    pub(super) framed: Framed,
    pub(super) marks: Marks,
    /// If its pages cross the core link by RDMA.
    pub lane: Option<Lane>,
}

impl Pipeline {
    /// Opens pipelines 1 to `count`, to a target's address and name. Cancel safe.
    pub async fn open(
        rack: &Rack,
        session: u64,
        addr: &str,
        host: &str,
        dscp: Dscp,
        count: u8,
    ) -> Result<Vec<Self>, ConnError> {
        let open = |number| async move {
            let hello = Hello { host_id: rack.own_host, role: Role::Pipeline { session, number } };
            let (framed, marks) =
                conn::dial_marked(addr, host, &hello, rack.tls.as_ref(), dscp).await?;
            Ok(Self { framed, marks, lane: None })
        };
        try_join_all((1..=count).map(open)).await
    }
}

/// The pumps of all channels. Dropping it ends them.
#[derive(Default)]
pub(super) struct Pumps {
    /// Until the main stream has named the blocks.
    waiting: Vec<(Pump<Channel>, mpsc::Sender<Parsed>, Arc<Counters>)>,
    progress: Vec<(watch::Receiver<u32>, Arc<Flow>)>,
    tasks: JoinSet<PumpError>,
}

impl Pumps {
    pub fn add(
        &mut self,
        channel: Channel,
        sender: &Sender,
        out: mpsc::Sender<Parsed>,
        recording: Recording,
    ) {
        let pump = sender.pump(channel).recording(recording);
        self.progress.push((pump.interval(), sender.flow.clone()));
        self.waiting.push((pump, out, sender.counters.clone()));
    }

    pub fn is_empty(&self) -> bool {
        self.progress.is_empty()
    }

    pub fn start(&mut self, blocks: &Blocks) {
        for (pump, out, counters) in self.waiting.drain(..) {
            let pump = pump.of_channel(blocks);
            self.tasks.spawn(async move { timed(&counters.input_task, run(pump, out)).await });
        }
    }

    /// Waits until a channel cannot be read. Cancel safe.
    pub async fn failure(&mut self) -> PumpError {
        match self.tasks.join_next().await {
            Some(ended) => ended.unwrap_or_else(|panic| PumpError::Read(panic.into())),
            None => pending().await,
        }
    }

    /// Waits until all pages before this interval are in place at the target. If a connection is
    /// lost it waits for ever: its sender ends the session.
    pub async fn finish(&mut self, last: u32) -> Result<(), PumpError> {
        let all = self.progress.clone();
        let placed = async {
            for (mut interval, flow) in all {
                let has_passed = interval.wait_for(|interval| *interval >= last).await.is_ok();
                if !has_passed || !flow.all_placed().await {
                    pending::<()>().await;
                }
            }
        };
        tokio::select! {
            () = placed => Ok(()),
            error = self.failure() => Err(error),
        }
    }
}

async fn run(mut pump: Pump<Channel>, out: mpsc::Sender<Parsed>) -> PumpError {
    loop {
        match pump.next().await {
            Ok(Some(piece)) => {
                if out.send(piece).await.is_err() {
                    return pending().await;
                }
            }
            // If that is too early, QEMU reports a failure, or has died.
            Ok(None) => return pending().await,
            Err(error) => return error,
        }
    }
}

//! The target's end of pipelines: a receiver and a task for each.

use std::future::pending;
use std::sync::Arc;

use rackferry_migrator_protocol::frame::{FrameError, FromTarget, Kind};
use rackferry_text::causes;
use tokio::task::JoinSet;

use crate::receiver::{Ready, Receiver, apply::ReceiveError, junction::Junction};
use crate::stats::{Counters, timed};

/// Dropping it ends them.
pub(super) struct Pipelines {
    pub counters: Vec<Arc<Counters>>,
    junction: Option<Arc<Junction>>,
    /// Until the main receiver has found the guest's memory.
    waiting: Vec<Receiver>,
    tasks: JoinSet<()>,
}

impl Pipelines {
    pub fn new(main: &mut Receiver, waiting: Vec<Receiver>) -> Self {
        let junction = (!waiting.is_empty()).then(Arc::default);
        main.applier.placer.junction.clone_from(&junction);
        let counters = waiting.iter().map(|receiver| receiver.counters.clone()).collect();
        Self { counters, junction, waiting, tasks: JoinSet::new() }
    }

    /// Starts them as soon as `main` knows where pages go.
    pub fn follow(&mut self, main: &Receiver) {
        while let Some(junction) = self.junction.as_ref().filter(|_| !self.waiting.is_empty())
            && let Some(placer) = main.applier.placer.for_pipeline()
            && let Some(mut receiver) = self.waiting.pop()
        {
            receiver.applier.placer = placer;
            self.tasks.spawn(run(receiver, junction.clone()));
        }
    }

    /// Waits until they have records for QEMU. Cancel safe.
    pub async fn recorded(&self) {
        match &self.junction {
            Some(junction) => junction.recorded().await,
            None => pending().await,
        }
    }
}

/// Only the source knows whether it still needs a pipeline that has failed.
async fn run(mut receiver: Receiver, junction: Arc<Junction>) {
    let counters = receiver.counters.clone();
    let Err(error) = timed(&counters.output_task, receive(&mut receiver, &junction)).await;
    receiver.send(&FromTarget::Abort(causes(&error))).await;
    // Dropping a receiver would tell the rack that the session brings nothing more.
    pending().await
}

async fn receive(receiver: &mut Receiver, junction: &Junction) -> Result<!, ReceiveError> {
    loop {
        junction.room().await;
        let ready = receiver.ready(true).await;
        if let Ready::Frame(frame) = &ready
            && !matches!(
                frame.kind,
                Kind::Batch | Kind::ChainedBatch | Kind::Supply | Kind::Ask | Kind::Interval
            )
        {
            return Err(FrameError::Unexpected { got: frame.kind }.into());
        }
        receiver.handle(ready).await?;
        receiver.answer().await?;
    }
}

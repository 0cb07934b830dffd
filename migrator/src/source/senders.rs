//! The senders of a session: that of QEMU's main stream, and those of its pipelines.

use std::iter::once;
use std::sync::Arc;

use parking_lot::Mutex;
use rackferry_migrator_protocol::frame::{FromTarget, Holder};
use rackferry_migrator_protocol::session::source::Event;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::{Greeting, Input, SourceParts, SourceSpec};
use crate::conn::Framed;
use crate::dscp::Marks;
use crate::limits::SESSION_EVENTS;
use crate::rack::Scope;
use crate::sender::pump::{Claiming, Parsed};
use crate::sender::similar::{Departing, Similar};
use crate::sender::versions::Versions;
use crate::sender::{Heard, READER_FIRST, Route, Sender};

pub(super) struct Senders {
    pub main: Sender,
    pub pipelines: Vec<Sender>,
    /// Their queues, until QEMU's migration starts.
    pub queue: Option<mpsc::Sender<Parsed>>,
    pub pipeline_queues: Vec<mpsc::Sender<Parsed>>,
    /// Later VMs find the pages as bases while this lives.
    pub departing: Option<Departing>,
    marks: Vec<Marks>,
    _losses: AbortOnDropHandle<()>,
}

impl Senders {
    pub fn start(
        spec: &SourceSpec,
        parts: &mut SourceParts,
        framed: Framed,
        marks: Marks,
        Greeting { asks, similar }: Greeting,
        inputs: mpsc::Sender<Input>,
    ) -> Self {
        let rack = &parts.rack;
        let crossing = spec.crossing;
        let claimant = Holder { host: spec.target_host, session: spec.session };
        let claiming =
            |(scope, domain)| Claiming { rack: rack.clone(), domain, scope, crossing, claimant };
        let departing = parts.memory.clone().filter(|_| similar).and_then(|memory| {
            Departing::new(rack.clone(), memory, claimant)
                .inspect_err(|error| warn!(id = %spec.migration_id, %error, "no similar pages"))
                .ok()
        });
        let versions = Arc::new(Mutex::new(Versions::new(rack.version_room.clone())));
        let similar = |vm| Similar::new(vm, claimant.host).with_versions(versions.clone());
        let route = |lane| Route {
            rack: rack.clone(),
            pace: parts.pace.clone(),
            claiming: Scope::of(spec.options.dedup).zip(spec.domain).map(claiming),
            compress: spec.options.compress,
            asks,
            similar: departing.as_ref().map(similar),
            lane,
        };
        let (main, queue) = Sender::start(framed, route(parts.lane.take()), inputs.clone());
        let (tell, mut heard) = mpsc::channel(SESSION_EVENTS);
        let mut marks = vec![marks];
        let started = parts.pipelines.drain(..).map(|pipeline| {
            marks.push(pipeline.marks);
            Sender::start(pipeline.framed, route(pipeline.lane), tell.clone())
        });
        let (pipelines, pipeline_queues) = started.unzip();
        let losses = tokio::spawn(async move {
            let why = match heard.recv().await {
                Some(Heard::Lost(why) | Heard::Frame(FromTarget::Abort(why))) => why,
                Some(Heard::Frame(other)) => format!("unexpected frame {other:?}"),
                None => return,
            };
            // A target that gives up sends its reason on the main connection.
            sleep(READER_FIRST).await;
            let _ = inputs.send(Input::PipelineLost(why)).await;
        });
        let queue = Some(queue);
        let _losses = AbortOnDropHandle::new(losses);
        Self { main, pipelines, queue, pipeline_queues, departing, marks, _losses }
    }

    pub fn all(&self) -> impl Iterator<Item = &Sender> {
        once(&self.main).chain(&self.pipelines)
    }

    /// After the end of memory no pipeline is needed.
    pub fn lost(&self, why: &str) -> Option<Event> {
        self.main
            .flow
            .memory_ended()
            .is_none()
            .then(|| Event::PeerLost(format!("{why} (a pipeline)")))
    }

    /// See [`Sender::hurry`].
    pub async fn hurry(&self) {
        self.marks.iter().for_each(Marks::stopped);
        for pipeline in &self.pipelines {
            pipeline.hurry_along().await;
        }
        self.main.hurry().await;
    }

    /// See [`Sender::supply_due`].
    pub async fn supply_due(&self) {
        for sender in self.all() {
            sender.supply_due().await;
        }
    }
}

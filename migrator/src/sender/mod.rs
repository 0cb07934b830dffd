//! The sending end of the page path. It knows the rack and the pace, but no VM, generation or
//! coordinator: its owner feeds it with pages, and handles all frames that are not about pages.
//!
//! | task | owns | ends when |
//! |---|---|---|
//! | asker | nothing | either neighbour in the row ends |
//! | emitter | the writing half of the connection | both its queues close, or the link breaks |
//! | acks | the reading half | the link breaks |
//! | lane | the lane's connection and queue pair | shortly after the sender |

mod acks;
pub mod ask;
#[cfg(test)]
mod ask_tests;
#[cfg(test)]
mod backlog_tests;
mod batch;
mod batch_builder;
#[cfg(test)]
mod brake_tests;
#[cfg(test)]
mod delta_tests;
#[cfg(test)]
mod domain_tests;
pub mod emit;
pub mod flow;
pub mod lane;
#[cfg(test)]
mod lane_tests;
pub mod pump;
pub mod recorder;
mod seeded;
pub mod similar;
#[cfg(test)]
mod similar_tests;
#[cfg(test)]
pub(crate) mod stop_tests;
pub mod versions;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_dedup_index::DomainId;
use rackferry_migrator_protocol::frame::{Feature, FromSource, FromTarget, Holder, Lost};
use rackferry_migrator_protocol::session::open::Hurry;
use rackferry_model::{Compress, Dedup, MoveOptions};
use tokio::io::AsyncRead;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use crate::conn::Framed;
use crate::limits::{ASKED_BATCHES, ASKED_BATCHES_MAX, CLAIMED_BATCHES, SESSION_EVENTS};
use crate::pace::Pace;
use crate::precedence::Need;
use crate::rack::{Rack, Scope};
use crate::reading::Reading;
use crate::stats::{Counters, timed};
use crate::uplink::Priority;
use ask::Questions;
use emit::{Emitter, Order};
use flow::Flow;
use lane::Lane;
use pump::{Claiming, Feeder, Parsed, Pump};
use similar::Similar;

/// How long the last frames may take to leave.
const LAST_WORDS: Duration = Duration::from_secs(2);
/// A receiver that fails sends its reason and closes. The reading half reports that within this.
pub(crate) const READER_FIRST: Duration = Duration::from_millis(200);

/// How pages travel.
pub struct Route {
    pub rack: Arc<Rack>,
    pub pace: Arc<Pace>,
    /// None without dedup.
    pub claiming: Option<Claiming>,
    pub compress: Compress,
    /// The receiver answers which contents its rack has.
    pub asks: bool,
    /// If the receiver takes deltas against pages of other VMs.
    pub similar: Option<Similar>,
    /// If pages cross the core link by RDMA.
    pub lane: Option<Lane>,
}

impl Route {
    /// By TCP, and without similar pages. Without a `domain` nothing is deduplicated.
    pub fn new(
        rack: Arc<Rack>,
        pace: Arc<Pace>,
        options: &MoveOptions,
        domain: Option<DomainId>,
        crossing: u64,
        claimant: Holder,
    ) -> Self {
        let claiming =
            |(scope, domain)| Claiming { rack: rack.clone(), domain, scope, crossing, claimant };
        Self {
            claiming: Scope::of(options.dedup).zip(domain).map(claiming),
            compress: options.compress,
            asks: domain.is_some() && options.dedup == Dedup::Rack && rack.present.ceiling() > 0,
            similar: None,
            lane: None,
            rack,
            pace,
        }
    }
}

/// What a sender passes to its owner.
#[derive(Debug)]
pub enum Heard {
    /// A frame that is not about pages.
    Frame(FromTarget),
    /// Why the connection has ended.
    Lost(String),
}

/// Sends pages over one connection. Dropping it closes that at once.
pub struct Sender {
    pub flow: Arc<Flow>,
    pub counters: Arc<Counters>,
    pub reading: Arc<Reading>,
    /// While it is held, other senders hold back.
    pub priority: Arc<Priority>,
    claiming: Option<Claiming>,
    need: Mutex<Need>,
    /// The receiver knows [`FromSource::Urgent`].
    hears_urgency: bool,
    orders: mpsc::Sender<Order>,
    helpers: JoinSet<()>,
    emitter: AbortOnDropHandle<()>,
    lane: Option<AbortOnDropHandle<()>>,
}

impl Sender {
    /// Also returns the queue for the pieces of [`Sender::pump`] and [`Sender::feeder`].
    pub fn start<T: From<Heard> + Send + 'static>(
        (reader, writer): Framed,
        route: Route,
        heard: mpsc::Sender<T>,
    ) -> (Self, mpsc::Sender<Parsed>) {
        let Route { rack, pace, claiming, compress, asks, similar, lane } = route;
        let flow = Arc::new(Flow::over(writer.round_trip));
        let (counters, reading) = <(Arc<Counters>, Arc<Reading>)>::default();
        let questions = Arc::<Questions>::default();
        let need = Mutex::new(Need::new(false));
        let hears_urgency = Feature::Urgency.is_in(writer.version) == Some(true);
        let mut helpers = JoinSet::new();
        let priority = Arc::new(Priority::new(rack.clone()));
        let (orders, orders_queue) = mpsc::channel(SESSION_EVENTS);
        let (pieces, mut queue) =
            mpsc::channel(CLAIMED_BATCHES - usize::from(asks) * ASKED_BATCHES);
        let answers = questions.clone();
        helpers.spawn(acks::run(reader, flow.clone(), answers, orders.clone(), heard.clone()));
        if asks {
            let (out, asked) = mpsc::channel(ASKED_BATCHES_MAX);
            helpers.spawn(ask::run(
                questions,
                flow.clone(),
                reading.clone(),
                queue,
                out,
                orders.clone(),
            ));
            queue = asked;
        }
        let counted = counters.clone();
        let claims = claiming.clone();
        let ladder = rack.ladders.towards(claiming.as_ref().map(|it| it.claimant.host));
        let mut emitter =
            Emitter::new(writer, pace.clone(), flow.clone(), counted, claims, compress)
                .on(rack.cores.clone())
                .with_ladder(ladder)
                .reading(reading.clone(), priority.clone());
        if let Some(similar) = similar {
            emitter = emitter.with_similar(similar);
        }
        let (posting, serving) = lane.map(|lane| lane.start(pace, counters.clone())).unzip();
        if let Some(posting) = posting {
            emitter = emitter.with_lane(posting);
        }
        let lane = serving.map(|serving| AbortOnDropHandle::new(tokio::spawn(serving)));
        let waiting = flow.clone();
        let counted = counters.clone();
        let emitter = AbortOnDropHandle::new(tokio::spawn(async move {
            let running = Box::pin(emitter.run(queue, orders_queue));
            if let Err(error) = timed(&counted.output_task, running).await {
                waiting.break_off();
                sleep(READER_FIRST).await;
                let _ = heard.send(Heard::Lost(error.to_string()).into()).await;
            }
        }));
        (
            Self {
                flow,
                counters,
                reading,
                priority,
                claiming,
                need,
                hears_urgency,
                orders,
                helpers,
                emitter,
                lane,
            },
            pieces,
        )
    }

    /// Makes pieces of a migration stream.
    pub fn pump<R: AsyncRead + Unpin>(&self, stream: R) -> Pump<R> {
        let flow = self.flow.clone();
        let claiming = self.claiming.clone();
        Pump::new(stream, flow, claiming, self.counters.clone(), self.reading.clone())
    }

    /// Makes pieces of pages that the caller reads.
    pub fn feeder(&self) -> Feeder {
        Feeder::new(self.flow.clone(), self.claiming.clone(), self.counters.clone())
    }

    /// Sends a frame ahead of the pieces that wait. A failure arrives as [`Heard::Lost`].
    pub async fn send(&self, frame: FromSource) {
        let _ = self.orders.send(Order::Frame(frame)).await;
    }

    /// The queue of [`Sender::send`], for other tasks.
    pub fn orders(&self) -> mpsc::Sender<Order> {
        self.orders.clone()
    }

    /// While a VM waits for this connection, neither agent yields its CPUs to guests.
    pub async fn set_urgent(&self, is_urgent: bool) {
        let is_news = self.need.lock().set_urgent(is_urgent);
        if is_news && self.hears_urgency {
            self.send(FromSource::Urgent(is_urgent)).await;
        }
    }

    /// From now on pages go first on the link, and wait for no claim and no holder.
    pub async fn hurry(&self) {
        self.priority.begin();
        self.set_urgent(true).await;
        self.hurry_along().await;
    }

    /// Like [`Self::hurry`], for a pipeline, whose session holds the priority.
    pub async fn hurry_along(&self) {
        self.reading.go_straight();
        self.flow.hurry(Hurry::Stopped);
        self.supply_due().await;
    }

    /// Sends the contents of references that have been open for too long, by [`Flow::hurry`].
    pub async fn supply_due(&self) {
        self.supply(self.flow.take_due()).await;
    }

    /// Sends contents that the receiver has not asked for.
    pub async fn supply(&self, due: Vec<Lost>) {
        if !due.is_empty() {
            debug!(references = due.len(), "supplied unasked");
            let _ = self.orders.send(Order::SupplyUnasked(due)).await;
        }
    }

    /// Lets the last frames leave. The queue of pieces must be closed.
    pub async fn close(self) {
        let Self { flow, orders, helpers, emitter, lane, .. } = self;
        drop((orders, helpers));
        // Over a slow link they may leave later still.
        let _ = timeout(LAST_WORDS, tokio::spawn(emitter)).await;
        // Nothing reads acknowledgements any more: an emitter that waits for one would keep its
        // buffers for ever.
        flow.break_off();
        // The receiver reads what was posted before an Abort.
        if let Some(lane) = lane {
            tokio::spawn(timeout(LAST_WORDS, lane));
        }
    }
}

//! A VM's memory is sent ahead, held, and given up.

use rackferry_agent::spec::VmSpec;
use rackferry_model::control::{Member, Order};
use rackferry_model::preparation::{
    HeldReport, HoldOrder, PreparationReport, Preparations, PreparedKind, PreparedVm, Round,
    RoundFigures, SendOrder,
};
use rackferry_model::{Crossing, DedupDomain, HostId, HostName, MigrationId, VmName};
use rackferry_proto::v1::connect_request::Message as Up;

use super::played::{Host, Stream};
use crate::qemus::qemus;

/// The guest's firmware leaves these pages alone.
const FILLED: std::ops::Range<u64> = 4096..8192;
const FILLED_BYTES: u64 = 16 << 20;

struct Site {
    _source: Host,
    target: Host,
    from: Stream,
    to: Stream,
}

fn vm() -> PreparedVm {
    let domain = Some(DedupDomain::site());
    PreparedVm { name: VmName::new("mover"), kind: PreparedKind::Live, uuid: None, domain }
}

/// The next report of which this holds.
async fn reported(
    stream: &mut Stream,
    is_it: impl Fn(&PreparationReport) -> bool,
) -> PreparationReport {
    loop {
        let up = stream.hears(|up| matches!(up, Up::PreparationReport(_))).await;
        let Up::PreparationReport(report) = up else { unreachable!() };
        let report = PreparationReport::try_from(report).unwrap();
        if is_it(&report) {
            return report;
        }
    }
}

impl Site {
    /// The VM runs on the source, and the target has these settings.
    async fn start(settings: &str) -> Option<Self> {
        let (_, qemu) = qemus().into_iter().next()?;
        let mut source = Host::start("source", &qemu).await;
        let mut target = Host::start_with("target", &qemu, settings).await;
        let (mut from, to) = (source.stream(1).await, target.stream(2).await);
        reported(&mut from, |report| *report == PreparationReport::default()).await;
        let spec = VmSpec::parse("name = 'mover'\nmemory = '64MiB'\n").unwrap();
        let memory = source.agent.vms().start(spec, 1).await.unwrap().memory().unwrap();
        for page in FILLED {
            let mut content = [7; 4096];
            content[..8].copy_from_slice(&page.to_le_bytes());
            memory.write_page(page, &content).unwrap();
        }
        Some(Self { _source: source, target, from, to })
    }

    async fn hold(&self, session: Option<MigrationId>, lasts_ms: Option<u64>) {
        let source = HostName::new("source");
        let hold = HoldOrder { vm: vm(), source, memory_bytes: 64 << 20, lasts_ms, session };
        let order = Preparations { holds: vec![hold], sends: Vec::new() };
        self.to.order(Order::Preparations(order).into()).await;
    }

    /// Orders the source to send, whether the target expects that or not.
    async fn send(&mut self, number: u64) -> Result<RoundFigures, String> {
        let (session, page_addr) = (MigrationId(number), self.target.page_addr.clone());
        let target =
            Member { id: HostId(2), host: HostName::new("target"), page_addr, receives: true };
        let round = Some(Round { session, crossing: Crossing(number), target, rate: None });
        let order = Preparations { holds: Vec::new(), sends: vec![SendOrder { vm: vm(), round }] };
        self.from.order(Order::Preparations(order).into()).await;
        let has_ended = |report: &PreparationReport| {
            report.rounds.iter().any(|round| round.session == session && round.end.is_some())
        };
        let round = reported(&mut self.from, has_ended).await.rounds.remove(0);
        round.end.unwrap().map(|()| round.figures)
    }

    async fn round(&mut self, number: u64) -> Result<RoundFigures, String> {
        let session = Some(MigrationId(number));
        self.hold(session, None).await;
        self.held(|held| held.session == session).await;
        self.send(number).await
    }

    async fn held(&mut self, is_it: impl Fn(&HeldReport) -> bool) -> HeldReport {
        reported(&mut self.to, |report| report.held.iter().any(&is_it)).await.held.remove(0)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn memory_is_held_and_refreshed_until_its_order_expires() {
    let Some(mut site) = Site::start("").await else { return };
    let unexpected = site.send(1).await.unwrap_err();
    assert!(unexpected.starts_with("cannot call target"), "{unexpected}");
    let first = site.round(2).await.unwrap();
    assert!(
        first.changed_bytes >= FILLED_BYTES && first.read_bytes == first.total_bytes,
        "{first:?}"
    );
    let held = site.held(|held| held.age_ms.is_some()).await;
    assert!(held.figures.memory_bytes >= FILLED_BYTES && held.refusal.is_empty(), "{held:?}");
    let second = site.round(3).await.unwrap();
    assert!(second.changed_bytes < FILLED_BYTES / 4, "{second:?}");
    site.hold(None, Some(1)).await;
    reported(&mut site.to, |report| report.held.is_empty()).await;
    assert!(site.round(4).await.unwrap().changed_bytes >= FILLED_BYTES, "nothing was left");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn prepared_memory_gives_way_to_a_vm() {
    let Some(mut site) = Site::start("").await else { return };
    site.round(1).await.unwrap();
    let spec = VmSpec::parse("name = 'other'\nmemory = '120MiB'\n").unwrap();
    site.target.agent.vms().start(spec, 1).await.unwrap();
    let held = site.held(|held| !held.refusal.is_empty()).await;
    assert!(held.refusal.contains("too little free memory"), "{held:?}");
    assert!(held.age_ms.is_none() && held.figures.memory_bytes <= 8 << 20, "{held:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_vm_that_fills_its_target_keeps_its_own_prepared_memory() {
    let Some(mut site) = Site::start("").await else { return };
    site.round(1).await.unwrap();
    let spec = VmSpec::parse("name = 'mover'\nmemory = '120MiB'\n").unwrap();
    site.target.agent.vms().start(spec, 1).await.unwrap();
    let second = site.round(2).await.unwrap();
    assert!(second.changed_bytes < FILLED_BYTES / 4, "{second:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_round_ends_at_the_limit_of_its_target() {
    let Some(mut site) = Site::start("[scan]\nprepared_memory_mib = 4").await else { return };
    site.round(1).await.unwrap_err();
    let held = site.held(|held| !held.refusal.is_empty()).await;
    assert!(held.age_ms.is_none() && held.figures.memory_bytes <= 4 << 20, "{held:?}");
}

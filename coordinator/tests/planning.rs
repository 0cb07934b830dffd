//! What the coordinator does for others while it plans. Not a test:
//! `cargo xtask bench figures changes_while_a_plan_is_made`.
//! `RACKFERRY_VMS` sets how many VMs move; `COORDINATOR` names another binary to compare with.

#[path = "../planner/tests/support/mod.rs"]
mod fleets;

use std::time::{Duration, Instant};

use crate::{
    common::{Agent, Coordinator, free_port, vm},
    metrics,
};
use fleets::Fleet;
use rackferry_planner::Problem;
use rackferry_proto::v1::{
    ContentSketch, CordonHostsRequest, CreateEvacuationRequest, CreateEvacuationResponse, Hello,
    RunState, UncordonHostsRequest, VmContent, VmState, connect_request as up,
    evacuation_service_client::EvacuationServiceClient,
    inventory_service_client::InventoryServiceClient,
};
use tonic::transport::Channel;

/// VMs of a rack, and of a host.
const RACK: usize = 2000;
const HOST: usize = 50;

/// A site whose racks `s...` have VMs and whose racks `t...` take them.
struct Site {
    coordinator: Coordinator,
    metrics: u16,
    racks: usize,
    _agents: Vec<Agent>,
}

impl Site {
    async fn new(dir: &std::path::Path, vms: usize) -> Self {
        let racks = vms.div_ceil(RACK);
        let fleet = Fleet {
            sources: racks,
            vms: vms / racks,
            images: 20 * racks,
            contents: [128 << 10, 512 << 10, 384 << 10],
            racks: racks.max(4),
            hosts: RACK / HOST,
            room: 1.3,
            served: 0,
            bits: 10,
            timed: false,
            seed: 1,
        };
        let mut problem = fleet.problem();
        problem.vms.retain(|vm| vm.content.is_some());
        let metrics = free_port();
        let coordinator = metrics::start(dir, free_port(), metrics);
        let mut agents = Vec::new();
        for rack in 0..racks {
            agents.extend(sources(&coordinator, &problem, rack, racks).await);
        }
        for rack in &problem.racks {
            let channel = coordinator.channel().await;
            for room in &rack.rooms {
                let hello = hello(room.host.as_str(), rack.name.as_str(), room.free_bytes, vec![]);
                agents.push(Agent::greet(channel.clone(), hello).await.unwrap());
            }
        }
        agents.push(Agent::connect(&coordinator, "spare", "spare", vec![]).await);
        Self { coordinator, metrics, racks, _agents: agents }
    }

    /// Turns that the driver has taken, and those of them that took longer than 50 ms.
    async fn turns(&self) -> [u64; 2] {
        let text = metrics::metrics(self.metrics).await;
        let value = |name: &str| {
            let name = format!("rackferry_coordinator_turn_seconds_{name} ");
            let line = text.lines().find_map(|line| line.strip_prefix(&name));
            line.expect("the metric is there").parse::<u64>().unwrap()
        };
        let all = value("count");
        [all, all - value("bucket{le=\"0.05\"}")]
    }

    fn request(&self, id: &str, validate_only: bool) -> CreateEvacuationRequest {
        let names = |of: &str, count| (0..count).map(|rack| format!("{of}{rack}")).collect();
        CreateEvacuationRequest {
            sources: names("s", self.racks),
            targets: names("t", self.racks.max(4)),
            request_id: id.to_owned(),
            validate_only,
            ..CreateEvacuationRequest::default()
        }
    }
}

fn hello(host: &str, rack: &str, memory_bytes: u64, vms: Vec<VmState>) -> Hello {
    Hello {
        host: host.to_owned(),
        rack: rack.to_owned(),
        page_addr: format!("{host}:7401"),
        memory_bytes,
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        dedup_domains: false,
        boot_id: format!("boot-{host}"),
        installation_id: String::new(),
        vms,
    }
}

/// The hosts of a source rack, which say what their VMs hold.
async fn sources(
    coordinator: &Coordinator,
    problem: &Problem,
    rack: usize,
    racks: usize,
) -> Vec<Agent> {
    let channel = coordinator.channel().await;
    let vms: Vec<_> = problem.vms.iter().skip(rack).step_by(racks).collect();
    let mut agents = Vec::new();
    for (number, vms) in vms.chunks(HOST).enumerate() {
        let state = |one: &&rackferry_planner::Vm| VmState {
            memory_bytes: one.demand.memory_bytes,
            ..vm(one.demand.vm.as_str(), RunState::Running, "")
        };
        let (host, rack) = (format!("s{rack}-{number}"), format!("s{rack}"));
        let hello = hello(&host, &rack, 1 << 40, vms.iter().map(state).collect());
        let agent = Agent::greet(channel.clone(), hello).await.unwrap();
        for one in vms {
            let content = one.content.as_ref().unwrap();
            let sketch = content.sketch.encode();
            let content = VmContent {
                vm: one.demand.vm.to_string(),
                pages: content.pages,
                distinct_pages: content.distinct_pages,
                sketch: Some(ContentSketch {
                    epoch: sketch.epoch,
                    threshold_bits: sketch.threshold_bits,
                    tokens: sketch.tokens,
                    size_classes: sketch.sizes,
                }),
                ..VmContent::default()
            };
            agent.say(up::Message::VmContent(content)).await;
        }
        agents.push(agent);
    }
    agents
}

/// Changes something small again and again until the work is done; how long each change took.
async fn beside<T>(channel: Channel, work: impl Future<Output = T>) -> (T, Vec<Duration>) {
    let mut client = InventoryServiceClient::new(channel);
    let (done, mut over) = tokio::sync::oneshot::channel::<()>();
    let probe = tokio::spawn(async move {
        let mut times = Vec::new();
        while over.try_recv() == Err(tokio::sync::oneshot::error::TryRecvError::Empty) {
            let places = vec!["spare".to_owned()];
            let begin = Instant::now();
            if times.len() % 2 == 0 {
                client
                    .cordon_hosts(CordonHostsRequest { places, ..Default::default() })
                    .await
                    .unwrap();
            } else {
                client.uncordon_hosts(UncordonHostsRequest { places }).await.unwrap();
            }
            times.push(begin.elapsed());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        times
    });
    let value = work.await;
    drop(done);
    let mut times = probe.await.unwrap();
    times.sort();
    (value, times)
}

fn print(what: &str, took: Duration, times: &[Duration]) {
    let at = |part: f64| times[((times.len() - 1) as f64 * part) as usize];
    println!(
        "{what}: {:.1} s; {} changes beside it: median {:.1?}, 99th percentile {:.1?}, longest {:.1?}",
        took.as_secs_f64(),
        times.len(),
        at(0.5),
        at(0.99),
        at(1.0),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn changes_while_a_plan_is_made() {
    let vms = std::env::var("RACKFERRY_VMS").ok().and_then(|text| text.parse().ok());
    let dir = tempfile::tempdir().unwrap();
    let site = Site::new(dir.path(), vms.unwrap_or(RACK)).await;
    let channel = site.coordinator.channel().await;
    let mut client =
        EvacuationServiceClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let rest = tokio::time::sleep(Duration::from_secs(5));
    print("nothing else", Duration::from_secs(5), &beside(channel.clone(), rest).await.1);
    for (what, validate_only) in [("a plan", true), ("an evacuation begins", false)] {
        let (before, begin) = (site.turns().await, Instant::now());
        let work = client.create_evacuation(site.request(what, validate_only));
        let (answer, times) = beside(channel.clone(), work).await;
        let CreateEvacuationResponse { evacuation, blocked, .. } = answer.unwrap().into_inner();
        assert_eq!(blocked, []);
        let evacuation = evacuation.unwrap();
        let what = format!("{what} of {} VMs", evacuation.migrations.len());
        print(&what, begin.elapsed(), &times);
        let [all, slow] = site.turns().await;
        println!("  {} turns, {} of them longer than 50 ms", all - before[0], slow - before[1]);
        if let Some(forecast) = evacuation.forecast {
            assert_eq!(forecast.vms_unknown, 0, "all contents are known");
        }
    }
}

//! Agents send specs and CPU properties once a stream: what a real coordinator makes of lists that
//! leave them out.

use crate::common::{Agent, Coordinator, free_port, vm};
use rackferry_proto::v1::{
    GetVmRequest, Hello, HostDetails, ListHostsRequest, ListProblemsRequest, RunState, VmDetails,
    VmState, connect_request as up, connect_response as down,
    inventory_service_client::InventoryServiceClient,
};
use tonic::transport::Channel;

/// More than one message takes with their specs.
const VMS: usize = 1500;
const LAST: usize = VMS - 1;

fn apart(n: usize) -> VmState {
    let state = vm(&format!("vm-{n:04}"), RunState::Running, "");
    VmState { spec_toml: String::new(), details_apart: true, ..state }
}

fn detail(n: usize, spec: &str) -> VmDetails {
    let spec_toml = format!("{spec} {n}\n{}", "#".repeat(3000));
    VmDetails { vm: apart(n).name, spec_toml, cpu_properties: vec!["sse2".to_owned()] }
}

fn details(vms: Vec<VmDetails>) -> up::Message {
    up::Message::HostDetails(HostDetails { vms })
}

/// The first line of the spec that the VM's agent reports.
async fn reported(inventory: &mut InventoryServiceClient<Channel>, n: usize) -> String {
    // It may be gone for a moment.
    let vm = inventory.get_vm(GetVmRequest { vm: apart(n).name }).await;
    let specs = vm.ok().and_then(|vm| vm.into_inner().specs).unwrap_or_default();
    specs.reported_toml.lines().next().unwrap_or_default().to_owned()
}

#[tokio::test]
async fn what_a_list_leaves_out_is_neither_gone_nor_changed() {
    let dir = tempfile::tempdir().unwrap();
    let coordinator = Coordinator::start(dir.path(), free_port()).await;
    let mut inventory = InventoryServiceClient::new(coordinator.channel().await);
    let all = || (0..VMS).map(apart).collect::<Vec<_>>();
    let hello = Hello {
        host: "a1".to_owned(),
        rack: "a".to_owned(),
        page_addr: "a1:7401".to_owned(),
        memory_bytes: 8 << 40,
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        boot_id: "boot".to_owned(),
        vms: all(),
        ..Hello::default()
    };
    let more =
        [0..VMS / 2, VMS / 2..VMS].map(|half| details(half.map(|n| detail(n, "first")).collect()));
    let channel = coordinator.channel().await;
    let mut agent = Agent::greet_with(channel, hello, more.to_vec()).await.unwrap();
    let down::Message::Welcome(welcome) = agent.hear_any().await else { panic!("not welcome") };
    assert!(welcome.details_apart, "it says that it understands the rest");

    // A list without anything else; then one VM has ended, and another one has its name.
    agent.report(all()).await;
    agent.report((0..LAST).map(apart).collect()).await;
    agent.say(details(vec![detail(LAST, "second")])).await;
    agent.report(all()).await;
    while reported(&mut inventory, LAST).await != format!("second {LAST}") {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert_eq!(reported(&mut inventory, 0).await, "first 0");
    let hosts = inventory.list_hosts(ListHostsRequest::default()).await.unwrap().into_inner();
    assert_eq!(hosts.hosts[0].vms as usize, VMS);
    let problems = inventory.list_problems(ListProblemsRequest {}).await.unwrap().into_inner();
    let of_vms: Vec<_> = problems.problems.iter().filter(|one| !one.vm.is_empty()).collect();
    assert!(of_vms.is_empty(), "{of_vms:?}");

    // What was never sent is not guessed: the stream ends, and the next one begins with everything.
    agent.report(vec![apart(VMS)]).await;
    agent.end().await;
}

//! Policies of the inventory, from the file to the orders for agents.

use crate::common::{Agent, Coordinator, create, free_port, request, vm};
use rackferry_proto::v1::{
    AppliedPolicies, CreateEvacuationRequest, Disruption, ImportInventoryRequest, ListVmsRequest,
    MigrationOptions, PrepareTarget, RunState, connect_response as down,
    evacuation_service_client::EvacuationServiceClient,
    inventory_service_client::InventoryServiceClient,
};

const INVENTORY: &str = "version: 1
policies:
  - {name: databases, match: {workload: db}, max_downtime: 100ms, priority: 10, disruption: none}
vms:
  - {name: web, labels: {workload: db}}
";

async fn import(coordinator: &Coordinator, text: &str) -> Result<(), tonic::Status> {
    let mut inventory = InventoryServiceClient::new(coordinator.channel().await);
    let import = ImportInventoryRequest { text: text.to_owned(), ..Default::default() };
    inventory.import_inventory(import).await.map(drop)
}

/// A coordinator with this inventory, the host a1 with two VMs, and the host b1.
async fn site(dir: &tempfile::TempDir) -> (Coordinator, [Agent; 2]) {
    let coordinator = Coordinator::start(dir.path(), free_port()).await;
    import(&coordinator, INVENTORY).await.unwrap();
    let vms = ["ci", "web"].map(|name| vm(name, RunState::Running, ""));
    let source = Agent::connect(&coordinator, "a1", "a", vms.to_vec()).await;
    let target = Agent::connect(&coordinator, "b1", "b", vec![]).await;
    (coordinator, [source, target])
}

async fn prepared(target: &mut Agent) -> PrepareTarget {
    match target.hear().await {
        down::Message::PrepareTarget(order) => order,
        other => panic!("not prepare: {other:?}"),
    }
}

fn limits(order: &PrepareTarget) -> (&str, u32, Disruption) {
    let options = order.options.as_ref().expect("they are told");
    (&order.vm, options.max_downtime_ms, options.disruption())
}

#[tokio::test]
async fn a_plan_names_policies_and_migrations_keep_to_them() {
    let dir = tempfile::tempdir().unwrap();
    let (coordinator, [_source, mut target]) = site(&dir).await;
    let mut client = EvacuationServiceClient::new(coordinator.channel().await);
    let ask = CreateEvacuationRequest { validate_only: true, ..request("p") };
    let plan = client.create_evacuation(ask).await.unwrap().into_inner().evacuation.unwrap();
    let databases = AppliedPolicies {
        names: vec!["databases".to_owned()],
        priority: 10,
        max_downtime_ms: 100,
        disruption: Disruption::None.into(),
        post_copy: Some(false),
    };
    let planned: Vec<_> =
        plan.migrations.iter().map(|one| (one.vm.as_str(), one.policies.clone())).collect();
    assert_eq!(planned, [("web", Some(databases)), ("ci", None)]);

    create(&coordinator, request("r")).await;
    assert_eq!(limits(&prepared(&mut target).await), ("web", 100, Disruption::None));
    assert_eq!(limits(&prepared(&mut target).await), ("ci", 300, Disruption::Brief));
}

#[tokio::test]
async fn an_option_of_the_command_wins() {
    let dir = tempfile::tempdir().unwrap();
    let (coordinator, [_source, mut target]) = site(&dir).await;
    let options = MigrationOptions { max_downtime_ms: 700, ..Default::default() };
    create(&coordinator, CreateEvacuationRequest { options: Some(options), ..request("r") }).await;
    assert_eq!(limits(&prepared(&mut target).await), ("web", 700, Disruption::None));
}

#[tokio::test]
async fn a_policy_allows_post_copy_and_a_plan_says_that_old_agents_have_none() {
    let dir = tempfile::tempdir().unwrap();
    let (coordinator, [_source, mut target]) = site(&dir).await;
    let text = INVENTORY.replace("disruption: none", "post_copy: true");
    import(&coordinator, &text).await.unwrap();
    let mut client = EvacuationServiceClient::new(coordinator.channel().await);
    for (post_copy, warns) in [(None, true), (Some(false), false)] {
        let options = Some(MigrationOptions { post_copy, ..Default::default() });
        let ask = CreateEvacuationRequest { validate_only: true, options, ..request("p") };
        let plan = format!("{:?}", client.create_evacuation(ask).await.unwrap());
        assert_eq!(plan.contains("post-copy is not available: an agent is too old"), warns);
    }
    create(&coordinator, request("r")).await;
    for post_copy in [Some(true), None] {
        assert_eq!(prepared(&mut target).await.options.unwrap().post_copy, post_copy);
    }
}

#[tokio::test]
async fn selectors_and_filters_are_compared_with_the_site() {
    let dir = tempfile::tempdir().unwrap();
    let (coordinator, _agents) = site(&dir).await;
    let client = EvacuationServiceClient::new(coordinator.channel().await);
    let ask = async |selector: &str, validate_only| {
        let selector = selector.to_owned();
        let ask = CreateEvacuationRequest { selector, validate_only, ..request("p") };
        client.clone().create_evacuation(ask).await.map(tonic::Response::into_inner)
    };
    for mistake in ["workload!=\"db\"", "worklaod!=db", "workload!=DB"] {
        for validate_only in [true, false] {
            let refused = ask(mistake, validate_only).await.unwrap_err();
            assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused:?}");
        }
    }
    let none = ask("gpu", true).await.unwrap_err();
    assert!(none.message().contains("no VM has the label gpu"), "{none:?}");
    let started = ask("workload!=db,!pinned", false).await.unwrap();
    assert!(matches!(&started.warnings[..], [one] if one.contains("pinned")), "{started:?}");
    import(&coordinator, &INVENTORY.replace("workload: db}}", "Workload: db}}")).await.unwrap();
    assert!(ask("workload!=db,!pinned", false).await.is_ok(), "it has begun before");

    let mut inventory = InventoryServiceClient::new(coordinator.channel().await);
    for (host, warnings) in [("b1", 0), ("b01", 1)] {
        let list = ListVmsRequest { host: host.to_owned(), ..Default::default() };
        assert_eq!(inventory.list_vms(list).await.unwrap().into_inner().warnings.len(), warnings);
    }
}

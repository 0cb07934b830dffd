//! BalanceService of a real process, and the example balancer in Python with scripted agents.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::common::{Agent, Coordinator, create, free_port, players, request, site::Site, vm};
use rackferry_proto::{
    Reason, reason_of,
    v1::{
        BatchState, CancelMoveBatchRequest, EvacuationState, GetEvacuationRequest,
        ImportInventoryRequest, ListMigrationsRequest, ListMoveBatchesRequest, ListVmsRequest,
        MoveBatch, MoveOutcome, MoveVerdict, MoveWish, PlanRebalanceRequest, RejectionReason,
        RunState, SubmitMovesRequest, VmLoad, WatchMoveBatchRequest,
        balance_service_client::BalanceServiceClient,
        evacuation_service_client::EvacuationServiceClient,
        inventory_service_client::InventoryServiceClient,
        migration_service_client::MigrationServiceClient,
    },
};
use rackferry_tls::Role;
use tonic::transport::Channel;
use tonic_reflection::pb::v1alpha::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

type Balance = BalanceServiceClient<Channel>;

fn wish(vm: &str, target: &str) -> MoveWish {
    MoveWish { vm: vm.to_owned(), targets: vec![target.to_owned()], after: Vec::new() }
}

fn wanted(request_id: &str, moves: &[(&str, &str)]) -> SubmitMovesRequest {
    SubmitMovesRequest {
        origin: "test".to_owned(),
        request_id: request_id.to_owned(),
        moves: moves.iter().map(|(vm, target)| wish(vm, target)).collect(),
        ..SubmitMovesRequest::default()
    }
}

async fn submit(client: &mut Balance, request: SubmitMovesRequest) -> MoveBatch {
    client.submit_moves(request).await.unwrap().into_inner().batch.unwrap()
}

/// The last snapshot of a watch.
async fn watched(client: &mut Balance, id: &str) -> MoveBatch {
    let watch = WatchMoveBatchRequest { id: id.to_owned(), since: String::new() };
    let mut snapshots = client.watch_move_batch(watch).await.unwrap().into_inner();
    let mut last = None;
    while let Some(answer) = snapshots.message().await.unwrap() {
        last = answer.batch;
    }
    last.unwrap()
}

const AT_ONCE: Duration = Duration::ZERO;

/// Two hosts of rack a with three VMs each, and two empty ones of rack b.
async fn site(dir: &Path, takes: Duration) -> (Coordinator, players::Lists) {
    let coordinator = Coordinator::start(dir, free_port()).await;
    let lists = players::Lists::default();
    let full = [("a1", &["a", "b", "c"][..]), ("a2", &["d", "e", "f"])];
    players::play(&coordinator, "a", &full, &lists, takes).await;
    players::play(&coordinator, "b", &[("b1", &[]), ("b2", &[])], &lists, takes).await;
    (coordinator, lists)
}

#[tokio::test]
async fn a_batch_is_weighed_moved_watched_and_found_again() {
    let dir = tempfile::tempdir().unwrap();
    let (coordinator, lists) = site(dir.path(), AT_ONCE).await;
    let channel = coordinator.channel().await;
    let mut client = Balance::new(channel.clone());
    let moves = wanted("1", &[("a", "b1"), ("b", "a1"), ("nine", "b1")]);
    let ask = SubmitMovesRequest { validate_only: true, ..moves.clone() };
    let weighed = submit(&mut client, ask).await;
    let verdicts: Vec<_> = weighed.moves.iter().map(|one| one.verdict()).collect();
    assert_eq!(verdicts, [MoveVerdict::Accepted, MoveVerdict::AlreadyThere, MoveVerdict::Rejected]);
    // Nothing is known of its contents: the forecast is a guess, with a wide interval.
    let bytes = weighed.moves[0].forecast.as_ref().unwrap().core_bytes.unwrap();
    assert!(0.0 < bytes.low && bytes.low < bytes.expected && bytes.expected < bytes.high);
    assert_eq!(weighed.moves[1].forecast, None);
    let why = weighed.moves[2].rejection.as_ref().unwrap();
    assert_eq!((why.reason(), weighed.id.as_str()), (RejectionReason::UnknownVm, ""));

    let batch = submit(&mut client, moves.clone()).await;
    let last = watched(&mut client, &batch.id).await;
    assert_eq!(
        (last.state(), last.moves[0].outcome()),
        (BatchState::Incomplete, MoveOutcome::Moved)
    );
    assert!(last.moves[0].forecast.is_some(), "beside what was measured");
    assert!(lists.lock().unwrap()["b1"].contains_key("a"));
    assert_eq!(submit(&mut client, moves).await.id, batch.id);
    let other = client.submit_moves(wanted("1", &[("d", "b1")])).await.unwrap_err();
    assert_eq!(reason_of(&other), Some(Reason::RequestIdReused));

    let again = submit(&mut client, wanted("2", &[("a", "b2")])).await;
    let why = again.moves[0].rejection.as_ref().unwrap();
    assert_eq!((why.reason(), again.id.as_str()), (RejectionReason::VmCooling, ""));
    assert!(why.until_unix_ms > last.ended_unix_ms);
    let all = client.list_move_batches(ListMoveBatchesRequest::default()).await.unwrap();
    assert_eq!(all.into_inner().batches.len(), 1, "what starts nothing is not kept");
    let unknown = CancelMoveBatchRequest { id: "batch-9".to_owned(), vms: vec![] };
    let unknown = client.cancel_move_batch(unknown).await.unwrap_err();
    assert_eq!(reason_of(&unknown), Some(Reason::UnknownBatch));

    let read = InventoryServiceClient::new(channel).list_vms(ListVmsRequest::default()).await;
    let basis_revision = read.unwrap().into_inner().revision;
    let based = |id, vm| SubmitMovesRequest {
        basis_revision: basis_revision.clone(),
        ..wanted(id, &[(vm, "b2")])
    };
    assert_ne!(submit(&mut client, based("3", "d")).await.id, "");
    let changed = client.submit_moves(based("4", "d")).await.unwrap_err();
    assert_eq!(reason_of(&changed), Some(Reason::BasisChanged), "{changed:?}");
}

#[tokio::test]
async fn a_plan_evens_out_loads_and_there_is_an_end_to_it() {
    let dir = tempfile::tempdir().unwrap();
    let (coordinator, _) = site(dir.path(), AT_ONCE).await;
    let mut client = Balance::new(coordinator.channel().await);
    let ask = PlanRebalanceRequest { origin: "test".to_owned(), ..Default::default() };
    let plan = client.plan_rebalance(ask.clone()).await.unwrap().into_inner();
    assert!(!plan.moves.is_empty());
    let (before, after) = (plan.before.unwrap().memory, plan.after.unwrap().memory);
    assert!(after < before, "{before} to {after}");
    let request = SubmitMovesRequest {
        moves: plan.moves,
        basis_revision: plan.basis_revision,
        ..wanted("1", &[])
    };
    let batch = submit(&mut client, request).await;
    assert_eq!(watched(&mut client, &batch.id).await.state(), BatchState::Done);
    let hold = vec!["nine".to_owned()];
    let misspelt = PlanRebalanceRequest { hold, ..ask.clone() };
    let misspelt = client.plan_rebalance(misspelt).await.unwrap_err();
    assert_eq!(reason_of(&misspelt), Some(Reason::UnknownVm));
    let rest = client.plan_rebalance(ask).await.unwrap_err();
    assert_eq!(reason_of(&rest), Some(Reason::NoBenefit));
}

#[tokio::test]
async fn cpus_of_a_plan_are_numbers_and_known_by_the_inventory() {
    let dir = tempfile::tempdir().unwrap();
    let (coordinator, _) = site(dir.path(), AT_ONCE).await;
    let mut client = Balance::new(coordinator.channel().await);
    let loads = vec![VmLoad { vm: "a".to_owned(), cpus: 0.1 }];
    let ask = PlanRebalanceRequest { origin: "test".to_owned(), loads, ..Default::default() };
    let plan = client.plan_rebalance(ask.clone()).await.unwrap().into_inner();
    assert!(plan.cpus_assumed && plan.before.unwrap().cpus > Some(0.0), "{plan:?}");
    assert!(plan.hosts.iter().all(|host| host.cpus_before.and(host.cpus_after).is_some()));
    let text = "version: 1
racks:
  - {name: a, hosts: [{name: a1, cpus: 8}, {name: a2, cpus: 8}]}
  - {name: b, hosts: [{name: b1, cpus: 8}, {name: b2, cpus: 8}]}
links: [{name: core0, a: a, b: b, rate: 1Gbit}]";
    let import = ImportInventoryRequest { name: "site.yaml".into(), text: text.into() };
    InventoryServiceClient::new(coordinator.channel().await)
        .import_inventory(import)
        .await
        .unwrap();
    let plan = client.plan_rebalance(ask).await.unwrap().into_inner();
    assert!(!plan.cpus_assumed, "{plan:?}");
}

#[tokio::test]
async fn an_evacuation_that_begins_in_the_middle_of_a_batch_ends_clean() {
    let dir = tempfile::tempdir().unwrap();
    let (coordinator, lists) = site(dir.path(), Duration::from_millis(100)).await;
    let mut client = Balance::new(coordinator.channel().await);
    let moves = ["a", "b", "c"].map(|vm| (vm, "b1"));
    let batch = submit(&mut client, wanted("1", &moves)).await;
    let id = create(&coordinator, request("evacuate")).await.id;
    watched(&mut client, &batch.id).await;
    let mut evacuations = EvacuationServiceClient::new(coordinator.channel().await);
    let evacuation = loop {
        let get = GetEvacuationRequest { id: id.clone(), ask_sources: false };
        let answer = evacuations.get_evacuation(get).await.unwrap().into_inner();
        let evacuation = answer.evacuation.unwrap();
        if evacuation.ended_unix_ms > 0 {
            break evacuation;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    assert_eq!(evacuation.state(), EvacuationState::Done, "{evacuation:?}");
    let lists = lists.lock().unwrap().clone();
    assert_eq!([lists["a1"].len(), lists["a2"].len()], [0, 0]);
    assert_eq!(lists["b1"].len() + lists["b2"].len(), 6);
}

/// The example balancer, and the messages that were made for it.
struct Python {
    program: &'static str,
    messages: tempfile::TempDir,
}

impl Python {
    /// None where it cannot run; `cargo xtask setup` installs what it needs.
    fn find() -> Option<Self> {
        let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../proto/proto");
        let messages = tempfile::tempdir().unwrap();
        let runs = |program: &str, arguments: &[String]| {
            let status = Command::new(program).args(arguments).current_dir(&root).status();
            status.is_ok_and(|status| status.success())
        };
        let files = std::fs::read_dir(root.join("rackferry/v1")).unwrap();
        let files =
            files.map(|file| format!("rackferry/v1/{}", file.unwrap().file_name().display()));
        let out = messages.path().display();
        let mut arguments = vec![
            "-I.".to_owned(),
            format!("--python_out={out}"),
            format!("--grpc_python_out={out}"),
            "--plugin=protoc-gen-grpc_python=/usr/bin/grpc_python_plugin".to_owned(),
        ];
        arguments.extend(files);
        let has_grpc = ["-c".to_owned(), "import grpc, google.protobuf".to_owned()];
        let program = ["/usr/bin/python3", "python3"].into_iter().find(|one| runs(one, &has_grpc));
        if program.is_none() || !runs("protoc", &arguments) {
            println!(
                "skipped: no grpcio for Python, or no protoc; cargo xtask setup installs both"
            );
            return None;
        }
        Some(Self { program: program?, messages })
    }

    /// A balancer that looks every 50 ms, so many times.
    fn balancer(
        &self,
        coordinator: &Coordinator,
        origin: &str,
        loads: &Path,
        rounds: u32,
    ) -> Command {
        let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/balancer/balancer.py");
        let mut command = Command::new(self.program);
        command
            .arg(example)
            .arg(format!("--coordinator=127.0.0.1:{}", coordinator.port))
            .arg(format!("--origin={origin}"))
            .arg(format!("--loads={}", loads.display()))
            .args(["--interval=0.05", &format!("--rounds={rounds}")])
            .env("PYTHONPATH", self.messages.path())
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdout(Stdio::piped());
        command
    }
}

/// Waits for a balancer to end; what it said.
async fn ended(balancer: Child) -> String {
    let output = tokio::task::spawn_blocking(|| balancer.wait_with_output().unwrap()).await;
    let output = output.unwrap();
    assert!(output.status.success());
    String::from_utf8(output.stdout).unwrap()
}

/// VMs on these hosts are busy, those elsewhere are not.
fn busy(path: &Path, lists: &players::Lists, hosts: &[&str]) {
    let lists = lists.lock().unwrap();
    let vms = lists.iter().flat_map(|(host, vms)| vms.keys().map(move |vm| (vm, host)));
    let line = |(vm, host): (&String, &String)| {
        format!("{vm} {}\n", if hosts.contains(&host.as_str()) { 4 } else { 0 })
    };
    let text: String = vms.map(line).collect();
    let new = path.with_extension("new");
    std::fs::write(&new, text).unwrap();
    std::fs::rename(new, path).unwrap();
}

/// How often each VM has moved.
async fn moved(coordinator: &Coordinator) -> BTreeMap<String, u32> {
    let mut client = MigrationServiceClient::new(coordinator.channel().await);
    let all = client.list_migrations(ListMigrationsRequest::default()).await.unwrap().into_inner();
    let mut counts = BTreeMap::new();
    all.migrations.into_iter().for_each(|one| *counts.entry(one.vm).or_default() += 1);
    counts
}

#[tokio::test]
async fn balancers_with_loads_that_flap_and_opposite_wishes_move_each_vm_once() {
    let Some(python) = Python::find() else { return };
    let dir = tempfile::tempdir().unwrap();
    let (coordinator, lists) = site(dir.path(), AT_ONCE).await;
    let [one, other] = ["one", "other"].map(|name| dir.path().join(name));
    busy(&one, &lists, &["a1"]);
    busy(&other, &lists, &["a2"]);
    let balancers = [
        python.balancer(&coordinator, "one", &one, 30).spawn().unwrap(),
        python.balancer(&coordinator, "other", &other, 30).spawn().unwrap(),
    ];
    // Each of them always finds the load where it has just brought VMs, and the two never agree.
    for round in 0..30 {
        let hosts = [&["a1", "b1"][..], &["a2", "b2"]];
        busy(&one, &lists, hosts[round % 2]);
        busy(&other, &lists, hosts[(round + 1) % 2]);
        tokio::time::sleep(Duration::from_millis(60)).await;
    }
    let [one, other] = balancers.map(ended);
    let said = one.await + &other.await;
    let counts = moved(&coordinator).await;
    assert!(counts.len() > 1, "{said}");
    assert!(counts.values().all(|&count| count == 1), "{counts:?}\n{said}");
}

#[tokio::test]
async fn the_balancer_in_python_asks_for_a_move_with_an_operators_certificate() {
    let Some(python) = Python::find() else { return };
    let site = Site::new();
    let coordinator = site.start().await;
    let mut agents = Vec::new();
    for (host, vms) in [("a1", &["a", "b"][..]), ("a2", &[])] {
        let channel = site.channel(&site.issue(Role::Agent, host)).await;
        let vms = vms.iter().map(|name| vm(name, RunState::Running, "")).collect();
        agents.push(Agent::over(channel, host, "a", vms).await.unwrap());
    }
    let loads = site.dir.path().join("loads");
    std::fs::write(&loads, "a 2\nb 2\n").unwrap();
    site.issue(Role::Operator, "balancer");
    let mut balancer = python.balancer(&coordinator, "one", &loads, 1);
    let said = ended(balancer.arg("--tls").arg(site.folder("balancer")).spawn().unwrap()).await;
    assert_eq!(said, "a: batch-1 to a2\n");
}

#[tokio::test]
async fn the_reflection_that_python_speaks_gives_the_messages() {
    let site = Site::new();
    let _coordinator = site.start().await;
    let symbol = MessageRequest::FileContainingSymbol("rackferry.v1.BalanceService".to_owned());
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(symbol) };
    let mut client = ServerReflectionClient::new(site.caller(Role::Viewer).await);
    let answers = client.server_reflection_info(tokio_stream::once(request)).await.unwrap();
    let answer = answers.into_inner().message().await.unwrap().unwrap().message_response;
    assert!(matches!(answer, Some(MessageResponse::FileDescriptorResponse(_))), "{answer:?}");
}

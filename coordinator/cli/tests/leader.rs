//! The command line against coordinators that do not lead.

use std::process::Output;

use rackferry_proto::v1::{
    self, AddNodeRequest, AddNodeResponse, Cluster, CordonHostsRequest, CordonHostsResponse,
    GetClusterRequest, GetClusterResponse, GetInventoryRequest, GetInventoryResponse,
    ImportInventoryRequest, ImportInventoryResponse, ListHostsRequest, ListHostsResponse,
    ListLinksRequest, ListLinksResponse, ListProblemsRequest, ListProblemsResponse, ListVmsRequest,
    ListVmsResponse, RemoveNodeRequest, RemoveNodeResponse, RepairProblemsRequest,
    RepairProblemsResponse, SetLinkLimitsRequest, SetLinkLimitsResponse, UncordonHostsRequest,
    UncordonHostsResponse,
    cluster_service_server::{ClusterService, ClusterServiceServer},
    inventory_service_server::{InventoryService, InventoryServiceServer},
};
use rackferry_proto::{Reason, refuse, refuse_not_leader};
use tonic::{Request, Response, Status, transport::Server};

use crate::common::{Reply, listen, rackferry};

/// A coordinator; it leads if no other is named.
#[derive(Clone, Default)]
pub struct Fake {
    refuses_vm_list: bool,
    leader_addr: Option<String>,
    problems: Vec<v1::Problem>,
    /// What its clock shows; 0: it does not say it.
    clock_unix_ms: u64,
}

impl Fake {
    /// A leader that lets no caller list VMs.
    pub fn without_vm_list() -> Self {
        Self { refuses_vm_list: true, ..Self::default() }
    }

    fn cluster(&self) -> Cluster {
        match &self.leader_addr {
            None => Cluster { node_id: 1, leader_id: 1, ..Cluster::default() },
            // An empty one is not known.
            Some(addr) => Cluster {
                node_id: 2,
                leader_id: u64::from(!addr.is_empty()),
                leader_addr: addr.clone(),
                ..Cluster::default()
            },
        }
    }

    fn admit(&self) -> Result<(), Status> {
        match &self.leader_addr {
            None => Ok(()),
            Some(addr) => Err(refuse_not_leader(Some(addr))),
        }
    }
}

#[tonic::async_trait]
impl ClusterService for Fake {
    type BackupClusterStream =
        tokio_stream::Iter<std::vec::IntoIter<Result<v1::BackupClusterResponse, Status>>>;

    async fn backup_cluster(
        &self,
        _: Request<v1::BackupClusterRequest>,
    ) -> Reply<Self::BackupClusterStream> {
        self.admit()?;
        let part = |part: &[u8]| Ok(v1::BackupClusterResponse { part: part.to_vec() });
        let parts = vec![part(b"a back"), part(b"up")];
        Ok(Response::new(tokio_stream::iter(parts)))
    }

    async fn get_cluster(&self, _: Request<GetClusterRequest>) -> Reply<GetClusterResponse> {
        let (cluster, clock_unix_ms) = (Some(self.cluster()), self.clock_unix_ms);
        Ok(Response::new(GetClusterResponse { cluster, clock_unix_ms, api_level: 0 }))
    }

    async fn add_node(&self, request: Request<AddNodeRequest>) -> Reply<AddNodeResponse> {
        self.admit()?;
        if request.into_inner().id == 9 {
            return Err(refuse(Reason::MembershipBusy, "another change is under way"));
        }
        Ok(Response::new(AddNodeResponse { cluster: Some(self.cluster()) }))
    }

    async fn remove_node(&self, _: Request<RemoveNodeRequest>) -> Reply<RemoveNodeResponse> {
        self.admit()?;
        Err(refuse(Reason::UnknownNode, "there is no such coordinator"))
    }
}

#[tonic::async_trait]
impl InventoryService for Fake {
    async fn list_hosts(&self, _: Request<ListHostsRequest>) -> Reply<ListHostsResponse> {
        self.admit()?;
        let host = v1::Host { name: "r1-h1".to_owned(), ..v1::Host::default() };
        Ok(Response::new(ListHostsResponse { hosts: vec![host], ..Default::default() }))
    }

    async fn list_vms(&self, _: Request<ListVmsRequest>) -> Reply<ListVmsResponse> {
        self.admit()?;
        if self.refuses_vm_list {
            return Err(refuse(Reason::NotPermitted, "this is for another role"));
        }
        Ok(Response::new(ListVmsResponse::default()))
    }

    async fn declare_host_dead(
        &self,
        request: Request<v1::DeclareHostDeadRequest>,
    ) -> Reply<v1::DeclareHostDeadResponse> {
        self.admit()?;
        let host = v1::Host { name: request.into_inner().host, vms: 3, ..v1::Host::default() };
        Ok(Response::new(v1::DeclareHostDeadResponse { host: Some(host) }))
    }

    async fn forget_host(
        &self,
        _: Request<v1::ForgetHostRequest>,
    ) -> Reply<v1::ForgetHostResponse> {
        self.admit()?;
        Ok(Response::new(v1::ForgetHostResponse {}))
    }

    async fn get_vm(&self, request: Request<v1::GetVmRequest>) -> Reply<v1::GetVmResponse> {
        self.admit()?;
        let vm = v1::Vm { name: request.into_inner().vm, ..v1::Vm::default() };
        let problems = self.problems.clone();
        let (registered_toml, reported_toml) = ("cpus = 1".to_owned(), "cpus = 2".to_owned());
        let specs = Some(v1::VmSpecs { registered_toml, reported_toml });
        let since_unix_ms = self.clock_unix_ms.saturating_sub(5 * 60_000);
        let copies = vec![v1::VmCopy { since_unix_ms, ..v1::VmCopy::default() }];
        let vm = Some(vm);
        Ok(Response::new(v1::GetVmResponse { vm, copies, problems, specs, ..Default::default() }))
    }

    async fn get_rack(&self, request: Request<v1::GetRackRequest>) -> Reply<v1::GetRackResponse> {
        self.admit()?;
        let rack = request.into_inner().rack;
        Ok(Response::new(v1::GetRackResponse { rack, ..Default::default() }))
    }

    async fn forget_vm(&self, _: Request<v1::ForgetVmRequest>) -> Reply<v1::ForgetVmResponse> {
        self.admit()?;
        Ok(Response::new(v1::ForgetVmResponse {}))
    }

    async fn accept_vm_spec(
        &self,
        request: Request<v1::AcceptVmSpecRequest>,
    ) -> Reply<v1::AcceptVmSpecResponse> {
        self.admit()?;
        assert_eq!(request.into_inner().spec_toml, "cpus = 2", "what was shown");
        Ok(Response::new(v1::AcceptVmSpecResponse {}))
    }

    async fn list_problems(&self, _: Request<ListProblemsRequest>) -> Reply<ListProblemsResponse> {
        self.admit()?;
        Ok(Response::new(ListProblemsResponse {
            problems: self.problems.clone(),
            advice: Vec::new(),
        }))
    }

    async fn repair_problems(
        &self,
        _: Request<RepairProblemsRequest>,
    ) -> Reply<RepairProblemsResponse> {
        self.admit()?;
        let repaired = vec![v1::Problem { vm: "web".to_owned(), ..v1::Problem::default() }];
        Ok(Response::new(RepairProblemsResponse { repaired }))
    }

    async fn import_inventory(
        &self,
        _: Request<ImportInventoryRequest>,
    ) -> Reply<ImportInventoryResponse> {
        self.admit()?;
        let summary = Some(v1::InventorySummary::default());
        Ok(Response::new(ImportInventoryResponse { changed: true, summary, warning_count: 0 }))
    }

    async fn get_inventory(&self, _: Request<GetInventoryRequest>) -> Reply<GetInventoryResponse> {
        self.admit()?;
        Ok(Response::new(GetInventoryResponse::default()))
    }

    async fn list_links(&self, _: Request<ListLinksRequest>) -> Reply<ListLinksResponse> {
        self.admit()?;
        Ok(Response::new(ListLinksResponse::default()))
    }

    async fn set_link_limits(
        &self,
        _: Request<SetLinkLimitsRequest>,
    ) -> Reply<SetLinkLimitsResponse> {
        self.admit()?;
        Err(refuse(Reason::UnknownLink, "there is no such link"))
    }

    async fn cordon_hosts(&self, _: Request<CordonHostsRequest>) -> Reply<CordonHostsResponse> {
        self.admit()?;
        Ok(Response::new(CordonHostsResponse::default()))
    }

    async fn uncordon_hosts(
        &self,
        _: Request<UncordonHostsRequest>,
    ) -> Reply<UncordonHostsResponse> {
        self.admit()?;
        Ok(Response::new(UncordonHostsResponse::default()))
    }
}

async fn serve(leader_addr: Option<&str>) -> String {
    serve_as(Fake { leader_addr: leader_addr.map(str::to_owned), ..Fake::default() }).await
}

async fn serve_as(fake: Fake) -> String {
    let server = Server::builder()
        .add_service(ClusterServiceServer::new(fake.clone()))
        .add_service(InventoryServiceServer::new(fake));
    listen(server).await
}

#[track_caller]
fn expect_the_host(output: &Output) {
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("r1-h1"));
}

#[tokio::test]
async fn a_follower_leads_to_the_leader() {
    let leader = serve(None).await;
    let follower = serve(Some(&leader)).await;
    expect_the_host(&rackferry(&follower, &["host", "list"]).await);
}

#[tokio::test]
async fn ages_are_right_though_the_clocks_differ() {
    // As long ago as this machine's clock began.
    let leader = serve_as(Fake { clock_unix_ms: 3_600_000, ..Fake::default() }).await;
    let output = rackferry(&leader, &["vm", "show", "web"]).await;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains(" 5:0"), "{text}");
}

#[tokio::test]
async fn one_that_is_gone_is_passed_over() {
    let leader = serve(None).await;
    let lost = serve(Some("127.0.0.1:1")).await;
    let all = format!("127.0.0.1:1,{lost},{leader}");
    expect_the_host(&rackferry(&all, &["host", "list"]).await);
}

#[tokio::test]
async fn nobody_leads_is_7_and_yet_there_is_a_status() {
    let leaderless = serve(Some("")).await;
    let output = rackferry(&leaderless, &["host", "list"]).await;
    assert_eq!(output.status.code(), Some(7));
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("no coordinator is the leader"), "{text}");
    let output = rackferry(&leaderless, &["cluster", "status"]).await;
    assert_eq!(output.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&output.stdout).starts_with("No coordinator is the leader"));
}

#[tokio::test]
async fn changes_of_the_cluster_end_with_their_codes() {
    let leader = serve(None).await;
    let follower = serve(Some(&leader)).await;
    for (args, code) in [
        (&["cluster", "add", "4", "10.0.0.4:7400"][..], 0),
        (&["cluster", "add", "9", "10.0.0.9:7400"], 3),
        (&["cluster", "remove", "7"], 2),
    ] {
        assert_eq!(rackferry(&follower, args).await.status.code(), Some(code), "{args:?}");
    }
}

#[tokio::test]
async fn what_changes_a_site_goes_to_the_leader() {
    let leader = serve(None).await;
    let follower = serve(Some(&leader)).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("site.yaml");
    std::fs::write(&file, "version: 1").unwrap();
    let file = file.to_str().unwrap();
    for (args, code) in [
        (&["inventory", "import", file][..], 0),
        (&["inventory", "show"], 0),
        (&["limit", "show"], 0),
        (&["limit", "set", "core0=40%"], 2),
        (&["cordon", "r1"], 0),
        (&["uncordon", "r1"], 0),
        (&["vm", "spec", "web"], 0),
        (&["vm", "accept-spec", "web"], 2),
        (&["vm", "accept-spec", "web", "--yes"], 0),
    ] {
        let output = rackferry(&follower, args).await;
        assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
    }
}

#[tokio::test]
async fn the_doctor_ends_with_the_worst_it_has_found() {
    use v1::ProblemCode::{AgentAway, Leftover, OwnerUncertain};
    for (codes, code) in
        [(&[][..], 0), (&[Leftover, AgentAway], 4), (&[OwnerUncertain, Leftover], 8)]
    {
        let problem = |code: &v1::ProblemCode| v1::Problem {
            code: (*code).into(),
            host: "r1-h1".to_owned(),
            cause: "so it is".to_owned(),
            fix: "do this".to_owned(),
            ..v1::Problem::default()
        };
        let problems = codes.iter().map(problem).collect();
        let leader = serve_as(Fake { problems, ..Fake::default() }).await;
        let follower = serve(Some(&leader)).await;
        let output = rackferry(&follower, &["doctor"]).await;
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        let output = rackferry(&follower, &["doctor", "--repair", "--output", "json"]).await;
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        let value: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(value["result_code"], code);
        assert_eq!(value["repaired"][0]["vm"], "web");
        let output = rackferry(&follower, &["vm", "show", "web", "--output", "json"]).await;
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        let value: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!((&value["name"], &value["result_code"]), (&"web".into(), &code.into()));
    }
}

#[tokio::test]
async fn a_backup_is_its_owners_and_replaces_no_file() {
    use std::os::unix::fs::PermissionsExt;
    let leader = serve(None).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    let args = ["cluster", "backup", file.to_str().unwrap()];
    assert_eq!(rackferry(&leader, &args).await.status.code(), Some(0));
    assert_eq!(std::fs::read(&file).unwrap(), b"a backup");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let again = rackferry(&leader, &args).await;
    assert_eq!(again.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&again.stderr).contains("cannot write"));
}

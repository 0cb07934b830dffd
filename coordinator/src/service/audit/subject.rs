//! Action and subject of each request that changes the site.

use rackferry_fleet::Action;
use rackferry_proto::v1::{
    AcceptVmSpecRequest, AddNodeRequest, BackupClusterRequest, CancelEvacuationRequest,
    CancelMigrationRequest, CancelMoveBatchRequest, CordonHostsRequest, CreateEvacuationRequest,
    CreateMigrationRequest, CreatePreparationRequest, CreateTokenRequest, DeclareHostDeadRequest,
    DeletePreparationRequest, ExpelCertificateRequest, FailOverVmRequest, ForceSwitchoverRequest,
    ForgetHostRequest, ForgetVmRequest, ImportInventoryRequest, JoinRequest, LinkLimit,
    PauseEvacuationRequest, ProtectVmRequest, ReadmitCertificateRequest, RecoverHostRequest,
    RemoveNodeRequest, RenewRequest, RepairProblemsRequest, RestoreEvacuationRequest,
    ResumeEvacuationRequest, SetLinkLimitsRequest, SubmitMovesRequest, UncordonHostsRequest,
    UnprotectVmRequest, link_limit::Limit,
};

use super::Mutation;

/// Requests whose subject is a few of their fields.
macro_rules! mutations {
    ($($request:ty = $action:ident, $subject:expr $(, unless $question:ident)?;)*) => {$(
        impl Mutation for $request {
            const ACTION: Action = Action::$action;

            fn subject(&self) -> String {
                let subject: fn(&Self) -> String = $subject;
                subject(self)
            }

            $(fn is_question(&self) -> bool {
                self.$question
            })?
        }
    )*};
}

mutations! {
    CreateEvacuationRequest = Evacuate, evacuation, unless validate_only;
    RestoreEvacuationRequest = Restore, restored, unless validate_only;
    CreatePreparationRequest = Prepare, |request| way(&request.sources, &request.targets);
    DeletePreparationRequest = Unprepare, |request| request.sources.join(", ");
    SubmitMovesRequest = SubmitMoves, moves, unless validate_only;
    CancelEvacuationRequest = Cancel, |request| request.id.clone();
    CancelMigrationRequest = Cancel, |request| request.id.clone();
    CancelMoveBatchRequest = Cancel, |request| match request.vms.len() {
        0 => request.id.clone(),
        vms => format!("{} of {}", rackferry_model::counted(vms, "VM"), request.id),
    };
    PauseEvacuationRequest = Pause, |request| request.id.clone();
    ResumeEvacuationRequest = Resume, |request| request.id.clone();
    CreateMigrationRequest = Migrate,
        |request| format!("VM {} to {}", request.vm, request.target_host);
    ForceSwitchoverRequest = ForceSwitchover, |request| request.id.clone();
    ProtectVmRequest = Protect, |request| format!("VM {}", request.vm);
    UnprotectVmRequest = Unprotect, |request| format!("VM {}", request.vm);
    FailOverVmRequest = Failover, |request| format!("VM {}", request.vm);
    RecoverHostRequest = Recover, |request| request.host.clone();
    SetLinkLimitsRequest = LimitSet, |request| limits(&request.limits);
    CordonHostsRequest = Cordon, |request| request.places.join(", ");
    UncordonHostsRequest = Uncordon, |request| request.places.join(", ");
    RepairProblemsRequest = Repair, |_| String::new();
    ImportInventoryRequest = InventoryImport, |request| request.name.clone();
    DeclareHostDeadRequest = DeclareDead, |request| request.host.clone();
    ForgetHostRequest = HostForget, |request| request.host.clone();
    ForgetVmRequest = VmForget, |request| format!("VM {}", request.vm);
    AcceptVmSpecRequest = VmAcceptSpec, |request| format!("VM {}", request.vm);
    AddNodeRequest = ClusterAdd,
        |request| format!("coordinator {} at {}", request.id, request.addr);
    RemoveNodeRequest = ClusterRemove, |request| format!("coordinator {}", request.id);
    BackupClusterRequest = ClusterBackup, |_| String::new();
    CreateTokenRequest = TokenCreate, |request| request.host.clone();
    RenewRequest = CertificateRenew, |_| String::new();
    ExpelCertificateRequest = CertificateExpel,
        |request| certificate(&request.name, &request.serial);
    ReadmitCertificateRequest = CertificateReadmit,
        |request| certificate(&request.name, &request.serial);
    // From any caller that reaches the port: what it says it is would make each attempt another
    // event.
    JoinRequest = Join, |_| String::new();
}

/// A request has an id or homes.
fn restored(request: &RestoreEvacuationRequest) -> String {
    request.id.clone() + &request.homes.join(", ")
}

fn certificate(name: &str, serial: &str) -> String {
    if serial.is_empty() { name.to_owned() } else { format!("{name}, serial {serial}") }
}

fn evacuation(request: &CreateEvacuationRequest) -> String {
    let planned = if request.moves.is_empty() { "" } else { ", as planned" };
    way(&request.sources, &request.targets) + planned
}

fn way(sources: &[String], targets: &[String]) -> String {
    let to = if targets.is_empty() { "" } else { " to " };
    format!("{}{to}{}", sources.join(", "), targets.join(", "))
}

fn moves(request: &SubmitMovesRequest) -> String {
    let vms = request.moves.iter().map(|one| format!("{} to {}", one.vm, one.targets.join(" or ")));
    format!("{}: {}", request.origin, vms.collect::<Vec<_>>().join(", "))
}

fn limits(limits: &[LinkLimit]) -> String {
    let each = limits.iter().map(|limit| match limit.limit {
        Some(Limit::BytesPerSecond(rate)) => format!("{} {rate} bytes/s", limit.link),
        Some(Limit::Percent(percent)) => format!("{} {percent} %", limit.link),
        None => format!("{} off", limit.link),
    });
    each.collect::<Vec<_>>().join(", ")
}

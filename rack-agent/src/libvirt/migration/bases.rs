//! The base images of a running domain are sent after the target's hook, which may provide them,
//! and before its libvirt opens them.

use std::time::Duration;

use anyhow::Result;
use rackferry_agent_core::MigrationId;
use rackferry_model::control::Progress;
use rackferry_proto::v1;
use tokio::time::sleep;

use super::dialogue::FromSource;
use crate::libvirt::Libvirt;
use crate::libvirt::copied::Survey;
use crate::libvirt::files::{self, FileRoute, Permit};
use crate::libvirt::preflight::images;
use crate::migration::moves::runner::StepRunner;
use crate::vm::{Vm, VmManager};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The bases that a source can send.
pub struct Bases<'a> {
    route: FileRoute<'a>,
    files: Vec<v1::DiskPlace>,
    /// The bytes of the disks and the memory, which follow the bases.
    later_bytes: u64,
}

impl<'a> Bases<'a> {
    pub async fn of(
        route: FileRoute<'a>,
        vm: &Vm,
        survey: &Survey,
        disk_bytes: u64,
    ) -> Result<Self> {
        let vms = &route.context.vms;
        let mut files = Vec::new();
        if survey.own().any(|disk| !disk.bases.is_empty()) {
            files = images::list(vms, vm, survey).await?;
            files::mark_bases(vms, &mut files).await?;
            files.retain(|file| file.sendable);
        }
        Ok(Self { route, files, later_bytes: disk_bytes + vm.spec().needed_bytes() })
    }

    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Sends the bases that the target lacks.
    pub async fn send(self, runner: &mut StepRunner) -> Result<()> {
        let Self { route, files, later_bytes } = self;
        let bytes: u64 = files.iter().map(|file| file.takes).sum();
        let progress = |copied: u64| Progress::none(later_bytes + bytes.saturating_sub(copied));
        runner.copy(route.send(&files), route.counters, progress).await
    }
}

/// Lets the source send bases, for as long as its domain is expected.
pub async fn receive(
    vms: &VmManager,
    libvirt: &Libvirt,
    call: &mut FromSource,
    id: MigrationId,
    permit: Permit,
) -> Result<(), String> {
    let name = permit.vm.clone();
    let given_up = async {
        while vms.standing(&name).and_then(|vm| vm.mark).is_some_and(|it| it.migration == id) {
            sleep(LOOK_EVERY).await;
        }
    };
    libvirt.files.permit(id, permit);
    let sent = tokio::select! {
        sent = call.ask_for_bases() => {
            sent.map_err(|error| format!("its base images have not arrived: {error}"))
        }
        () = given_up => Err("it is not expected any more".to_owned()),
    };
    libvirt.files.end(id);
    sent
}

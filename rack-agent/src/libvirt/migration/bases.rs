//! The bases and other read-only files of a running domain are sent after the target's hook, which
//! may provide them, and before its libvirt opens them. A target that then lacks the contents of a
//! base gets the disks whole, if the domain can do without its bases.

use std::time::Duration;

use anyhow::Result;
use rackferry_agent_core::MigrationId;
use rackferry_model::control::Progress;
use rackferry_proto::v1;
use tokio::time::sleep;

use super::dialogue::{FromSource, ToTarget};
use crate::host::storage::READ_WITHIN;
use crate::libvirt::Libvirt;
use crate::libvirt::copied::Survey;
use crate::libvirt::copied::users::refuse_writer;
use crate::libvirt::files::{FileRoute, Permit};
use crate::libvirt::preflight::images;
use crate::migration::moves::runner::StepRunner;
use crate::migration::preflight::disks::bases::is_done_without;
use crate::migration::preflight::disks::{add_digest, judge};
use crate::vm::{Vm, VmManager};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The bases that a source can send.
pub struct Bases<'a> {
    route: FileRoute<'a>,
    files: Vec<v1::DiskPlace>,
    /// The bases that the domain can do without.
    dispensable: Vec<v1::DiskPlace>,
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
        if !route.libvirt.local_disks().is_empty() {
            Box::pin(refuse_writer(vms, survey)).await?;
            files = images::list_marked(vms, vm, survey).await?;
        }
        let dispensable = files.iter().filter(|file| file.dispensable).cloned().collect();
        files.retain(|file| file.sendable);
        Ok(Self { route, files, dispensable, later_bytes: disk_bytes + vm.spec().needed_bytes() })
    }

    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.dispensable.is_empty()
    }

    /// Sends the files that the target lacks. If it wants whole disks, this gives what their bases
    /// take.
    pub async fn send(self, call: &mut ToTarget, runner: &mut StepRunner) -> Result<Option<u64>> {
        let Self { route, files, mut dispensable, later_bytes } = self;
        let bytes: u64 = files.iter().map(|file| file.takes).sum();
        let progress = |copied: u64| Progress::none(later_bytes + bytes.saturating_sub(copied));
        runner.copy(route.send(&files), route.counters, progress).await?;
        let base_bytes = taken_by(&dispensable);
        let compared = async move {
            for base in &mut dispensable {
                add_digest(route.context.vms.storage(), base).await?;
            }
            call.bases_are_sent(dispensable).await
        };
        Ok(runner.wait(compared, later_bytes).await?.then_some(base_bytes))
    }
}

/// The space that the bases take. Only the size of a deleted base is known.
fn taken_by(bases: &[v1::DiskPlace]) -> u64 {
    let takes = bases.iter().map(|base| if base.sendable { base.takes } else { base.bytes });
    takes.fold(0, u64::saturating_add)
}

/// Lets the source send files, for as long as its domain is expected. If the disks are to come whole,
/// this gives what their bases take.
pub async fn receive(
    vms: &VmManager,
    libvirt: &Libvirt,
    call: &mut FromSource,
    id: MigrationId,
    permit: Permit,
) -> Result<Option<u64>, String> {
    let name = permit.vm.clone();
    let given_up = async {
        while vms.standing(&name).and_then(|vm| vm.mark).is_some_and(|it| it.migration == id) {
            sleep(LOOK_EVERY).await;
        }
    };
    libvirt.files.permit(id, permit);
    let sent = tokio::select! {
        sent = Box::pin(await_and_compare(vms, call)) => {
            sent.map_err(|error| format!("its base images have not arrived: {error}"))
        }
        () = given_up => Err("it is not expected any more".to_owned()),
    };
    libvirt.files.end(id);
    sent
}

async fn await_and_compare(vms: &VmManager, call: &mut FromSource) -> Result<Option<u64>> {
    let dispensable = call.ask_for_bases().await?;
    if dispensable.is_empty() {
        return Ok(None);
    }
    let mut wants_whole = false;
    for base in &dispensable {
        wants_whole = wants_whole
            || is_done_without(base, &judge::verdict(vms, base, &[], READ_WITHIN).await);
    }
    call.say_whether_whole(wants_whole).await?;
    Ok(wants_whole.then(|| taken_by(&dispensable)))
}

//! The base images of a running domain are sent after the target's hook, which may provide them,
//! and before its libvirt opens them.

use std::pin::pin;
use std::time::Duration;

use anyhow::{Result, bail};
use rackferry_agent_core::{Event, MigrationId, SourceWord};
use rackferry_migrator::source::Command;
use rackferry_migrator_protocol::frame::Kind;
use rackferry_model::control::Progress;
use rackferry_proto::v1;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::libvirt::Libvirt;
use crate::libvirt::copied::Survey;
use crate::libvirt::files::{self, FileRoute, Permit};
use crate::libvirt::preflight::images;
use crate::migration::convert;
use crate::migration::inputs::put_back;
use crate::peer::Call;
use crate::vm::{Vm, VmManager};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The bases that a source can send.
pub struct Bases<'a> {
    route: FileRoute<'a>,
    files: Vec<v1::DiskPlace>,
    /// Of the disks and the memory, which follow.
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

    /// Sends those that the target lacks, until the migration is cancelled.
    pub async fn send(self, commands: &mut mpsc::Receiver<Command>) -> Result<()> {
        let mut sending = pin!(self.route.send(&self.files));
        let mut wire_bytes = 0;
        let mut early = None;
        loop {
            tokio::select! {
                sent = &mut sending => {
                    early.into_iter().for_each(|command| put_back(commands, command));
                    return sent;
                }
                () = sleep(LOOK_EVERY) => wire_bytes = self.report(wire_bytes).await,
                command = commands.recv() => match command {
                    Some(Command::Cancel(why)) => bail!(why),
                    Some(command) => early = Some(command),
                    None => bail!("the agent is ending"),
                },
            }
        }
    }

    /// Gives the bytes on the wire so far; at the last report they were `before`.
    async fn report(&self, before: u64) -> u64 {
        let totals = self.route.counters.totals();
        let bytes: u64 = self.files.iter().map(|file| file.takes).sum();
        let progress = Progress {
            send_bytes_per_second: totals.wire_bytes - before,
            counters: convert::counters(&totals),
            ..Progress::none(self.later_bytes + bytes.saturating_sub(totals.disk_data_bytes))
        };
        let event = Event::SourceSaid(self.route.order.migration, SourceWord::Progress(progress));
        self.route.context.inputs.happened(event).await;
        totals.wire_bytes
    }
}

/// Lets the source send bases, for as long as its domain is expected.
pub async fn receive(
    vms: &VmManager,
    libvirt: &Libvirt,
    call: &mut Call,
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
        sent = call.ask(Kind::Domain, &[], Duration::MAX) => {
            sent.map(drop).map_err(|error| format!("its base images have not arrived: {error}"))
        }
        () = given_up => Err("it is not expected any more".to_owned()),
    };
    libvirt.files.end(id);
    sent
}

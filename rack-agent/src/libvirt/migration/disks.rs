//! The copy of a domain's disks, whose mirrors libvirt runs.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use rackferry_migrator::source::Command;
use rackferry_migrator::vm::LeavingVm;
use tokio::sync::mpsc;

use crate::libvirt::{Leaving, listen_for_disks};
use crate::migration::disks::{DiskRoute, MirrorSource};
use crate::migration::moves::backend::{DiskCopy, MirroredDisks};
use crate::vm::Vm;

/// The disks of a domain that was offered to its target.
pub struct LocalDisks {
    pub leaving: Arc<Leaving>,
    pub route: DiskRoute,
    pub bytes: u64,
}

#[async_trait]
impl DiskCopy for LocalDisks {
    async fn run(
        self: Box<Self>,
        vm: &Vm,
        channels: u8,
        commands: &mut mpsc::Receiver<Command>,
    ) -> Result<MirroredDisks> {
        let Self { leaving, route, bytes } = *self;
        let listener = listen_for_disks(leaving.domain())?;
        let source = MirrorSource { listener, stops: leaving.stops(), bytes };
        route.copy(vm, source, |carrier| leaving.copy_disks(carrier, channels), commands).await
    }
}

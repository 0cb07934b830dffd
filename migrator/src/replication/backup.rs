//! The side of replication on which a QEMU waits for the rest of its migration stream.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_migrator_protocol::frame::{Ack, DEVICES_BLOCK, FromSource, FromTarget, Kind, Patch};
use rackferry_text::causes;
use tokio::sync::{Notify, watch};

use super::disks::{CopyReader, FirstCopy, Replicas};
use super::error::ReplicationError::{Peer, Unusable};
use super::error::{Result, cannot};
use crate::carrier::receive_first_copy;
use crate::limits::{DEVICE_STATE_BYTES, HOT_BYTES};
use crate::receiver::{Ready, Receiver};
use crate::vm::ArrivingVm;

/// Pages that are patched at a time.
const PATCHED: usize = 16;
const COPY: &str = "receive the first copy of the disks";

pub struct Backup {
    vm: Arc<dyn ArrivingVm>,
    receiver: Receiver,
    disks: Replicas,
    /// A carried first copy has yet to end.
    awaits_copy: bool,
    /// Device state of the next checkpoint; empty if the last one is patched.
    devices: Vec<u8>,
    patches: Vec<u8>,
    /// Epoch and device state. None before the first one, and if one was applied in part.
    checkpoint: Option<(u64, Vec<u8>)>,
    checkpoints: watch::Sender<Instant>,
    /// When the first page after the last checkpoint arrived, which was just after its pause.
    began: Option<Instant>,
}

impl Backup {
    pub async fn start(
        vm: Arc<dyn ArrivingVm>,
        disks: Replicas,
        mut receiver: Receiver,
        first_copy: FirstCopy,
    ) -> Result<Self> {
        let stream = vm.connect().await.map_err(cannot("connect to the backup's QEMU"))?;
        receiver.applier.qemu = Some(stream.into_split().1);
        let checkpoints = watch::Sender::new(Instant::now());
        Ok(Self {
            vm,
            receiver,
            disks,
            awaits_copy: first_copy == FirstCopy::Carried,
            devices: Vec::new(),
            patches: Vec::new(),
            checkpoint: None,
            checkpoints,
            began: None,
        })
    }

    /// When the VM was paused for the last checkpoint, approximately.
    pub fn checkpoints(&self) -> watch::Receiver<Instant> {
        self.checkpoints.subscribe()
    }

    pub fn has_checkpoint(&self) -> bool {
        self.checkpoint.is_some()
    }

    /// Takes checkpoints until `stop` completes or something fails. The last checkpoint outlives
    /// failures of the primary and of the link. Not cancel safe.
    pub async fn follow(&mut self, stop: impl Future<Output = ()>) -> Result<()> {
        let followed = self.receive(stop).await;
        if let Err(error) = &followed {
            self.receiver.send(&FromTarget::Abort(self.vm.explain(&causes(error)))).await;
        }
        followed
    }

    async fn receive(&mut self, stop: impl Future<Output = ()>) -> Result<()> {
        let mut stop = pin!(stop);
        if self.awaits_copy {
            // There is no checkpoint yet that half a write could spoil.
            tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                copied = Box::pin(self.take_first_copy()) => copied?,
            }
            self.awaits_copy = false;
        }
        loop {
            let ready = tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                ready = self.receiver.ready(true) => ready,
            };
            self.handle(ready).await?;
        }
    }

    async fn take_first_copy(&mut self) -> Result<()> {
        // The last frames before it, in either order.
        let mut due = vec![Kind::RamStart, Kind::Disks];
        while !due.is_empty() {
            let ready = self.receiver.ready(true).await;
            if let Ready::Frame(frame) = &ready {
                due.retain(|kind| *kind != frame.kind);
            }
            self.handle(ready).await?;
        }
        let (mut copy, mut stream) = CopyReader::new();
        let carried = async { Ok(receive_first_copy(&mut self.receiver, &mut stream).await?) };
        let stored = async {
            copy.open().await.map_err(cannot(COPY))?;
            while let Some(write) = copy.next().await.map_err(cannot(COPY))? {
                self.disks.write(write).await?;
            }
            Ok(())
        };
        tokio::try_join!(carried, stored).map(drop)
    }

    async fn handle(&mut self, ready: Ready) -> Result<()> {
        match self.receiver.handle(ready).await? {
            None => _ = self.began.get_or_insert_with(Instant::now),
            Some(FromSource::Disks(sizes)) => self.disks.compare(&sizes)?,
            Some(FromSource::DiskWrite(write)) => self.disks.write(write).await?,
            Some(FromSource::Devices(part)) if part.is_empty() => {
                let blocks = self.receiver.applier.placer.readable();
                self.receiver.send(&FromTarget::Patchable(blocks)).await;
            }
            Some(FromSource::Patches(part))
                if self.patches.len() < HOT_BYTES + DEVICE_STATE_BYTES =>
            {
                self.patches.extend(part);
            }
            Some(FromSource::Devices(part)) if self.devices.len() < DEVICE_STATE_BYTES => {
                self.devices.extend(part);
            }
            Some(FromSource::Checkpoint(epoch)) => self.commit(epoch).await?,
            Some(_) => return Err(Peer("the primary sent an unexpected frame".into())),
        }
        Ok(self.receiver.answer().await?)
    }

    async fn commit(&mut self, epoch: u64) -> Result<()> {
        self.receiver.applier.all_resolved()?;
        let stepped = self.disks.stepped.clone();
        let writes = reporting(&mut self.receiver, &stepped, self.disks.save(epoch)).await?;
        rackferry_hold::hold!(CheckpointJournaled);
        if let Some((_, last)) = self.checkpoint.take().filter(|_| self.devices.is_empty()) {
            self.devices = last;
        }
        let applier = &mut self.receiver.applier;
        applier.placer.checkpoint()?;
        applier.flush().await?;
        self.patch()?;
        reporting(&mut self.receiver, &stepped, self.disks.apply(&writes)).await?;
        rackferry_hold::hold!(CheckpointApplied);
        // Pages can be placed in a QEMU that hangs or has refused its stream.
        if let Some(qmp) = &self.disks.qmp
            && qmp.migration_status().await?.status().is_final()
        {
            return Err(Unusable("its QEMU has stopped loading".into()));
        }
        // The journal has the writes, so held packets need not wait for the second flush.
        self.receiver.send(&FromTarget::Checkpointed(epoch)).await;
        let taken = self.began.take().unwrap_or_else(Instant::now);
        self.disks.settle(SystemTime::now() - taken.elapsed()).await?;
        self.checkpoint = Some((epoch, std::mem::take(&mut self.devices)));
        self.checkpoints.send_replace(taken);
        Ok(())
    }

    fn patch(&mut self) -> Result<()> {
        let bytes = std::mem::take(&mut self.patches);
        let patches = Patch::decode_all(&bytes).map_err(|error| Peer(error.to_string()))?;
        let apply = |patch: &Patch<'_>, page: Option<&mut [u8]>| {
            let fits = page.is_some_and(|page| patch.apply(page));
            fits.then_some(())
                .ok_or_else(|| Unusable(format!("a patch does not fit {:?}", patch.id)))
        };
        let placer = &mut self.receiver.applier.placer;
        let mut buffer = [[0; PAGE_SIZE]; PATCHED];
        let follows = |a: &Patch<'_>, b: &Patch<'_>| {
            a.id.block == b.id.block && a.id.page.checked_add(1) == Some(b.id.page)
        };
        for run in patches.chunk_by(follows).flat_map(|run| run.chunks(PATCHED)) {
            let first = run[0].id;
            if first.block == DEVICES_BLOCK {
                let mut pages = self.devices.chunks_mut(PAGE_SIZE).skip(first.page as usize);
                run.iter().try_for_each(|patch| apply(patch, pages.next()))?;
                continue;
            }
            let pages = &mut buffer[..run.len()];
            placer.read(first, pages.as_flattened_mut())?;
            run.iter().zip(&mut *pages).try_for_each(|(patch, page)| apply(patch, Some(page)))?;
            placer.amend(first, pages)?;
        }
        Ok(())
    }

    /// Has QEMU load the last checkpoint, and returns its epoch. The VM stays paused until
    /// [`ArrivingVm::finish`].
    pub async fn load(mut self) -> Result<u64> {
        let (epoch, devices) = self.checkpoint.ok_or_else(|| Unusable("no checkpoint".into()))?;
        self.disks.close().await?;
        let applier = &mut self.receiver.applier;
        applier.placer.roll_back()?;
        applier.placer.ram_end()?;
        applier.placer.forward(&devices, false);
        applier.flush().await?;
        self.vm.loaded().await.map_err(|failure| Unusable(failure.to_string()))?;
        Ok(epoch)
    }
}

/// Waits for `work`, and shows the primary with each of its steps that this backup is only slow.
async fn reporting<T>(
    receiver: &mut Receiver,
    stepped: &Notify,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            biased;
            done = &mut work => return done,
            () = stepped.notified() => receiver.send(&FromTarget::Ack(Ack::default())).await,
        }
    }
}

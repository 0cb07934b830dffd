//! The side of replication on which a QEMU waits for the rest of its migration stream.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use rackferry_migrator_protocol::frame::{Ack, FromSource, FromTarget};
use rackferry_text::causes;
use tokio::sync::{Notify, watch};

use super::disks::Replicas;
use super::error::ReplicationError::{Peer, Unusable};
use super::error::{Result, cannot};
use crate::limits::DEVICE_STATE_BYTES;
use crate::receiver::{Ready, Receiver};
use crate::vm::ArrivingVm;

pub struct Backup {
    vm: Arc<dyn ArrivingVm>,
    receiver: Receiver,
    disks: Replicas,
    /// Device state of the next checkpoint.
    devices: Vec<u8>,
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
    ) -> Result<Self> {
        let stream = vm.connect().await.map_err(cannot("connect to the backup's QEMU"))?;
        receiver.applier.qemu = Some(stream.into_split().1);
        let checkpoints = watch::Sender::new(Instant::now());
        Ok(Self {
            vm,
            receiver,
            disks,
            devices: Vec::new(),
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
        let mut stop = pin!(stop);
        loop {
            let ready = tokio::select! {
                biased;
                () = &mut stop => return Ok(()),
                ready = self.receiver.ready(true) => ready,
            };
            if let Err(error) = self.handle(ready).await {
                self.receiver.send(&FromTarget::Abort(self.vm.explain(&causes(&error)))).await;
                return Err(error);
            }
        }
    }

    async fn handle(&mut self, ready: Ready) -> Result<()> {
        match self.receiver.handle(ready).await? {
            None => _ = self.began.get_or_insert_with(Instant::now),
            Some(FromSource::Disks(sizes)) => self.disks.compare(&sizes)?,
            Some(FromSource::DiskWrite(write)) => self.disks.write(write).await?,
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
        self.checkpoint = None;
        let applier = &mut self.receiver.applier;
        applier.placer.checkpoint()?;
        applier.flush().await?;
        reporting(&mut self.receiver, &stepped, self.disks.apply(&writes)).await?;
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
        self.vm.loaded().await.map_err(Unusable)?;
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

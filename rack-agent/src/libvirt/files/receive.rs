//! The target's end of a file's call.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use rackferry_libvirt::disks::{Source, drives};
use rackferry_migrator::carrier::Inbound;
use rackferry_migrator::conn::{Framed, Peer};
use rackferry_migrator::nbd::{Command, Server};
use rackferry_migrator_protocol::frame::DiskData;
use rackferry_proto::v1;
use rackferry_text::unit::show_size;
use tokio::io::{DuplexStream, duplex};
use tokio::sync::MutexGuard;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::arrived::{Arrived, Entry};
use super::dialogue::FromSender;
use super::unnamed::Unnamed;
use super::{Header, LOOK_AGAIN, PIECE_BYTES, Permit, SILENCE, STORED_WITHIN, Version};
use crate::disks::{in_the_way, not_own};
use crate::host::storage::access::Access;
use crate::host::storage::{image, real};
use crate::libvirt::{Domains, FILES_WITHIN, Libvirt, images};
use crate::metrics::Fallback;
use crate::migration::moves::AgentContext;
use crate::migration::preflight::disks::bases;
use crate::peer::{CallError, not_expected};
use crate::policy;
use crate::rack::Guest;
use crate::vm::{MigrationId, VmManager};

const ENDED: &str = "it is not expected any more";

/// Takes a file from a source that has a [`Permit`].
pub async fn receive_file(
    domains: &Domains,
    context: &AgentContext,
    id: MigrationId,
    session: u64,
    peer: &Peer,
    framed: Framed,
) -> Result<(), CallError> {
    let AgentContext { vms, peers, memories, images, .. } = context;
    let libvirt = domains.0.as_ref().ok_or_else(not_expected)?;
    let (permit, ended) = libvirt.files.permit_of(id, peer).ok_or_else(not_expected)?;
    let rack = peers.rack().ok_or(CallError::NotWelcomed)?;
    let mut call = FromSender(peers.accept(framed).await?);
    let (disk, header) = call.read_offer().await?;
    let _claim = loop {
        match libvirt.files.claim(&disk.path) {
            _ if ended.is_cancelled() => return call.refuse(ENDED).await,
            Some(claim) => break claim,
            None => call.ask_to_wait().await?,
        }
        sleep(LOOK_AGAIN).await;
    };
    let offer = Offer { vms, libvirt, permit, ended, disk, header };
    let copy = match offer.accept().await {
        Ok(Some(copy)) => copy,
        Ok(None) => return call.skip().await,
        Err(why) => return call.refuse(&format!("{why:#}")).await,
    };
    let framed = call.ask_for_file().await?;

    let _moving = memories.traffic.begin();
    let mut inbound = Box::new(Inbound::start(framed, rack.clone(), session, None));
    let open = Arc::downgrade(&copy.file.lock().file);
    let owner = (Guest::own(&offer.permit.vm), !offer.disk.sendable);
    images.follow_file(rack.clone(), session, &mut inbound, open, copy.path.clone(), owner);
    let (near, far) = duplex(2 * PIECE_BYTES);
    // The source ends a permit only after its files are confirmed, and their connections closed.
    let carried = offer.ended.run_until_cancelled(Box::pin(inbound.run(near)));
    let (carried, served) = tokio::join!(carried, copy.serve(far));
    match served {
        Ok(()) => info!(vm = offer.permit.vm, path = %copy.path.display(), "a file has arrived"),
        Err(why) => {
            info!(%id, why = format!("{why:#}"), ?carried, "the copy of a file has failed");
            if let Err(why) = Box::pin(copy.keep_unfinished()).await {
                let why = format!("the unfinished copy of {}: {why:#}", copy.path.display());
                Fallback::CopyNotNoted.report(&offer.permit.vm, why);
            }
        }
    }
    // Freeing a large file takes time, and the next call for its path may need the space.
    let file = copy.file;
    spawn_blocking(move || drop(file)).await.map_err(|error| CallError::Refused(error.to_string()))
}

/// A file that a source wants to send.
struct Offer<'a> {
    vms: &'a VmManager,
    libvirt: &'a Libvirt,
    permit: Arc<Permit>,
    ended: CancellationToken,
    disk: v1::DiskPlace,
    header: Header,
}

impl Offer<'_> {
    /// None if the file is not needed.
    async fn accept(&self) -> Result<Option<Incoming<'_>>> {
        let Some(path) = self.lacked().await? else { return Ok(None) };
        self.check_place(&path).await?;
        let (header, is_disk) = (self.header.clone(), self.arrived().is_some());
        let create =
            move |folder: &File, name: &Path| Unnamed::create(folder, name, &header, is_disk);
        let file = self.vms.supervisor().disks.in_folder(&self.permit.vm, &path, create).await?;
        if let Some((arrived, (hidden, copy))) = self.arrived().zip(file.hidden()) {
            let part_of = Some(path.clone());
            let entry = Entry { part_of, ..self.entry(path.with_file_name(hidden), copy) };
            let _turn = self.turn().await?;
            arrived.add(entry).await?;
        }
        Ok(Some(Incoming { offer: self, path, file: Arc::new(Mutex::new(file)) }))
    }

    fn entry(&self, path: PathBuf, copy: Version) -> Entry {
        let (vm, original) = (self.permit.vm.clone(), self.header.version);
        Entry { vm, path, original, copy, named: None, part_of: None }
    }

    /// Keeps the steps of the move from its record. Fails once one of them has ended the permit.
    async fn turn(&self) -> Result<MutexGuard<'_, ()>> {
        let turn = self.ended.run_until_cancelled(self.libvirt.turn()).await;
        turn.filter(|_| !self.ended.is_cancelled()).context(ENDED)
    }

    /// The record of the copy, if the file is a disk of a shut-off domain, and no base.
    fn arrived(&self) -> Option<&Arrived> {
        self.permit.disks.as_ref().filter(|_| !self.disk.sendable).map(|(_, arrived)| arrived)
    }

    async fn lacked(&self) -> Result<Option<PathBuf>> {
        let Self { vms, disk, .. } = self;
        let Some((listed, arrived)) = &self.permit.disks else {
            return Ok(bases::lacked(vms, disk).await);
        };
        // The space that a file takes changes when its file system writes it back, and its digest
        // may be known by now.
        let name = |it: &v1::DiskPlace| v1::DiskPlace {
            bytes: 0,
            takes: 0,
            digest: Vec::new(),
            ..it.clone()
        };
        ensure!(
            listed.iter().any(|it| name(it) == name(disk)),
            "it has changed since it was listed"
        );
        if disk.sendable {
            return Ok(bases::lacked(vms, disk).await);
        }
        ensure!(
            disk.version == self.header.version.to_string(),
            "it has changed since it was listed"
        );
        arrived.lacked(vms, disk).await
    }

    /// The rules for a blank image.
    async fn check_place(&self, path: &Path) -> Result<()> {
        self.check_policy(path).await?;
        let folders = self.libvirt.local_disks().to_vec();
        let inside = move |path: &Path| Ok(policy::inside(&folders, path, real).is_some());
        let is_inside = self.vms.storage().ask_within(FILES_WITHIN, path, inside).await?;
        ensure!(is_inside && self.vms.is_own_disk(path).await?, not_own(path));
        self.vms.supervisor().make_folders(&self.permit.vm, path).await?;
        let folder = path.parent().unwrap_or(path);
        let room = self.vms.make_room_for_file(folder, self.header.takes).await;
        let room = room.with_context(|| format!("cannot use {}", folder.display()))?;
        let free = room.free.saturating_sub(room.to_come);
        let takes = self.header.takes;
        ensure!(takes <= free, "it takes {}, and {} are free", show_size(takes), show_size(free));
        Ok(())
    }

    async fn check_policy(&self, path: &Path) -> Result<()> {
        match self.vms.breach_of_disk(path).await? {
            Some(breach) => bail!("{breach}: {}", breach.fix()),
            None => Ok(()),
        }
    }

    /// Its guest may have written anything where a header would be.
    fn is_raw_disk(&self) -> Result<bool> {
        let mut drives = drives(&self.permit.xml)?;
        drives.retain(|drive| match &drive.source {
            Source::Path(path) => *path == Path::new(&self.disk.path),
            Source::Volume(it) => it.pool == self.disk.pool && it.name == self.disk.volume,
        });
        Ok(!self.disk.sendable && drives.iter().all(|drive| drive.format == "raw"))
    }
}

/// A file that is being sent.
struct Incoming<'a> {
    offer: &'a Offer<'a>,
    path: PathBuf,
    /// Locked by one thread of storage at a time.
    file: Arc<Mutex<Unnamed>>,
}

impl Incoming<'_> {
    async fn serve(&self, socket: DuplexStream) -> Result<()> {
        let bytes = self.offer.header.version.bytes;
        let mut server = timeout(SILENCE, Server::negotiate(socket, bytes)).await??;
        let stored = self.store(&mut server).await;
        let answer = async {
            match &stored {
                Ok(()) => server.confirm().await?,
                Err(why) => server.refuse(&format!("{why:#}")).await?,
            }
            Ok(timeout(SILENCE, server.linger()).await??)
        };
        let answered = answer.await;
        stored.and(answered)
    }

    async fn store(&self, server: &mut Server) -> Result<()> {
        loop {
            match timeout(SILENCE, server.command()).await.context("its source is silent")?? {
                Command::Write(offset, DiskData::Bytes(piece)) => {
                    self.with(move |file| file.write(offset, &piece)).await?;
                    server.confirm().await?;
                }
                Command::Flush => return self.finish().await,
                command => bail!("unexpected {command:?}"),
            }
        }
    }

    async fn finish(&self) -> Result<()> {
        let Offer { vms, libvirt, permit, .. } = self.offer;
        self.check_base().await?;
        self.give_access().await?;
        let copy = self.with(Unnamed::seal).await?;
        rackferry_hold::hold!(LinkDue);
        let Some(arrived) = self.offer.arrived() else {
            // A hook may have provided the base meanwhile. Either file is compared before its use.
            return self.with(Unnamed::link).await.map(drop);
        };
        // The step that undoes the move either finds the file, or keeps it from getting its name.
        let turn = self.offer.turn().await?;
        let entry = self.offer.entry(self.path.clone(), copy);
        arrived.add(entry.clone()).await?;
        ensure!(self.with(Unnamed::link).await?, in_the_way(&self.path));
        // Its name has changed its ctime.
        let named = Some(Version::strict(&self.with(|it| it.file.metadata()).await?));
        arrived.add(Entry { named, ..entry }).await?;
        drop(turn);
        if let Err(why) = Box::pin(arrived.delete_unfinished(vms, libvirt, &self.path)).await {
            Fallback::LeftImageStays.report(&permit.vm, format!("{why:#}"));
        }
        Ok(())
    }

    /// The source may be lost for good, so what has arrived of a disk stays, and `doctor` names it.
    /// The step that undoes the move deletes it if the source still has that disk.
    async fn keep_unfinished(&self) -> Result<()> {
        let Offer { vms, permit, .. } = self.offer;
        if self.offer.arrived().is_none() {
            return Ok(());
        }
        let Some((hidden, _)) = self.with(|it| Ok(it.hidden())).await? else { return Ok(()) };
        let why = "its copy has not become whole, so never boot from it".to_owned();
        let path = self.path.with_file_name(hidden);
        vms.supervisor().disks.note_spared(&permit.vm, &path, why).await;
        self.with(|it| it.file.sync_all()).await
    }

    /// libvirt gives QEMU the files that a header names.
    async fn check_base(&self) -> Result<()> {
        if self.offer.is_raw_disk()? {
            return Ok(());
        }
        let path = self.path.clone();
        match self.with(move |it| image::sole_base(&it.file, &path)).await? {
            Some(base) => self.offer.check_policy(&base).await,
            None => Ok(()),
        }
    }

    async fn give_access(&self) -> Result<()> {
        let permit = self.offer.permit.clone();
        let (access, is_read) = (self.offer.header.access.clone(), self.offer.disk.sendable);
        let give = move |it: &mut Unnamed| {
            let (uid, gid) = images::owner(&permit.xml)?;
            fchown(&it.file, Some(uid), Some(gid))?;
            let stays_read_only = is_read && access.as_ref().is_some_and(Access::is_read_only);
            let access = access.context("its source cannot tell it");
            let given =
                access.and_then(|access| images::give_access(Some(&access), &it.file, &permit.xml));
            if stays_read_only {
                it.file
                    .set_permissions(Permissions::from_mode(it.file.metadata()?.mode() & 0o444))?;
            }
            Ok(given)
        };
        if let Err(why) = self.with(give).await? {
            let why = format!("the owner of {}: {why:#}", self.path.display());
            Fallback::ImageDefaults.report(&self.offer.permit.vm, why);
        }
        Ok(())
    }

    async fn with<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Unnamed) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let file = self.file.clone();
        let call = move |_: &Path| call(&mut file.lock());
        Ok(self.offer.libvirt.files.storage.ask_within(STORED_WITHIN, &self.path, call).await?)
    }
}

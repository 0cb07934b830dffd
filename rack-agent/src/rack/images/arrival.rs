//! A disk serves its blocks while it arrives. QEMU keeps an image's tables in memory until the
//! copy ends, so until then blocks are read from its NBD server, and afterwards from the file.

use std::borrow::Borrow;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Result, bail};
use futures::future::BoxFuture;
use rackferry_dedup_index::{Digest, DomainId, Page};
use rackferry_migrator::carrier::{Copied, Inbound};
use rackferry_migrator::nbd::Client;
use rackferry_migrator::rack::Rack;
use rackferry_migrator::rack::images::{BlockReader, StoredImage};
use rackferry_migrator::socket::Duplex;
use tokio::sync::{Mutex, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};
use tracing::info;

use super::failed::{self, Ended};
use super::owners::Audience;
use super::{ImageFile, Images, Known, READ_WITHIN, identity};
use crate::disks::{finished, unfinished};
use crate::host::files::unless_missing;
use crate::host::process::Process;
use crate::host::storage::blocks::Blocks;
use crate::host::storage::open_files::{self, FileKey, OpenFile};
use crate::host::storage::users::permitted;
use crate::metrics::Fallback;

/// Blocks by which the disk's file is recognized.
const SAMPLES: usize = 64;
/// Indexed at a time.
const PIECES: usize = 32;

/// A connection that may copy a disk.
#[derive(Clone)]
pub struct Arrival {
    pub rack: Arc<Rack>,
    pub vm: String,
    /// Process id of the QEMU that writes the disk.
    pub pid: u32,
    pub session: u64,
}

enum Source {
    Qemu(Client),
    File(ImageFile),
    Closed,
}

struct Arriving(Mutex<Source>);

impl BlockReader for Arriving {
    fn read(
        &self,
        numbers: Vec<u32>,
        mut blocks: Vec<Page>,
    ) -> BoxFuture<'_, io::Result<Vec<Page>>> {
        Box::pin(async move {
            let mut source = self.0.lock().await;
            match &mut *source {
                Source::Qemu(client) => {
                    let read = client.read(&numbers, &mut blocks).await;
                    read.map(|()| blocks).inspect_err(|_| *source = Source::Closed)
                }
                Source::File(file) => file.read_by(open_copy, numbers, blocks).await,
                Source::Closed => Err(io::Error::other("its copy has failed")),
            }
        })
    }
}

/// Tries the hidden name first, so that the copy is found while it gets its own. Blocks.
fn open_copy(path: &Path) -> io::Result<Blocks> {
    Blocks::open(&unfinished(path)).or_else(|_| Blocks::open(path))
}

impl Images {
    /// Indexes the disk that `inbound` copies, if any. `connect` reaches the same NBD server.
    pub fn follow<S: Duplex + 'static>(
        self: &Arc<Self>,
        arrival: Arrival,
        inbound: &mut Inbound,
        connect: impl Future<Output = io::Result<S>> + Send + 'static,
    ) {
        let images = self.clone();
        let mut copied = inbound.watch_disk();
        tokio::spawn(async move {
            let Some(Copied::Export(export)) = copied.recv().await else { return };
            let (mut copies, mut domain) = (Vec::new(), None);
            let indexed = async {
                if !images.is_on || images.ask_about(&arrival, |it| decrypts_disks(it.pid)).await? {
                    return Ok(());
                }
                let open = async { Client::open(connect.await?, &export).await };
                let (client, _) = timeout(READ_WITHIN, open).await??;
                copies = images.ask_about(&arrival, |it| open_copies(it.pid)).await?;
                images.index_copy(&arrival, client, &mut copied, &mut domain).await
            };
            if let Err(why) = indexed.await {
                Fallback::ImageNotIndexed.report(&arrival.vm, format!("{export}: {why:#}"));
            }
            // Others must not wait for blocks that have arrived and cannot be found.
            arrival.rack.session_closed(arrival.session);
            while copied.recv().await.is_some() {}
            for (file, path) in copies {
                let Some(domain) = domain else { break };
                let ended = Ended { path, vm: arrival.vm.clone(), domain, is_mirrored: true };
                tokio::spawn(images.clone().keep_if_failed(arrival.rack.clone(), file, ended));
            }
            spawn_blocking(move || arrival.rack.revoke(arrival.session));
        });
    }

    /// Looks at the files of its QEMU.
    async fn ask_about<T: Send + 'static>(
        &self,
        arrival: &Arrival,
        look: impl FnOnce(&Arrival) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let folder = Process::of(arrival.pid).folder().join("fd");
        let arrival = arrival.clone();
        Ok(self.storage.ask_within(READ_WITHIN, &folder, move |_| look(&arrival)).await?)
    }

    /// Sets `named` to the dedup domain of the blocks, once all have come.
    async fn index_copy(
        self: &Arc<Self>,
        arrival: &Arrival,
        client: Client,
        copied: &mut mpsc::Receiver<Copied>,
        named: &mut Option<DomainId>,
    ) -> Result<()> {
        let images = self.clone();
        let (digests, unfinished) = spawn_blocking(move || images.create()).await??;
        let reader = Arc::new(Arriving(Mutex::new(Source::Qemu(client))));
        let stored = StoredImage::new(arrival.rack.clone(), digests, reader.clone());
        let Indexed { stored, samples, domain } =
            index_blocks(&arrival.rack, stored, copied).await?;
        *named = domain;
        let mut source = reader.0.lock().await;
        *source = Source::Closed;
        let found = self.ask_about(arrival, move |it| {
            domain.map_or(Ok(None), |domain| file_with(it, domain, &samples))
        });
        // A copy that was rolled back has none.
        let Some(((path, about), domain)) = found.await?.zip(domain) else {
            info!(vm = arrival.vm, "no file has the blocks of a copied disk");
            return Ok(());
        };
        *source = Source::File(ImageFile { storage: self.storage.clone(), path: path.clone() });
        drop(source);
        let image = identity(&arrival.rack, &path, &about);
        self.owners.lock().arrived(image, arrival.vm.clone(), Some(domain), true);
        let audience = Audience::Domain(domain);
        let known = Known {
            stored: Some(stored),
            content: None,
            digest_file: self.digest_file(&arrival.rack, &path, &about, audience),
            modified: about.modified()?,
            since: Instant::now(),
            audience: Some(audience),
            about,
        };
        let images = self.clone();
        Ok(spawn_blocking(move || images.publish(path, known, unfinished)).await??)
    }
}

pub(super) struct Indexed<S> {
    stored: S,
    samples: Vec<(u32, Digest)>,
    /// None if no block came with a digest.
    pub domain: Option<DomainId>,
}

/// Indexes blocks until their copy ends.
pub(super) async fn index_blocks<S: Borrow<StoredImage> + Send + 'static>(
    rack: &Rack,
    mut stored: S,
    copied: &mut mpsc::Receiver<Copied>,
) -> Result<Indexed<S>> {
    let mut domain = None;
    let mut samples = Vec::new();
    let mut pieces = Vec::new();
    while copied.recv_many(&mut pieces, PIECES).await > 0 {
        let mut blocks = Vec::new();
        for piece in pieces.drain(..) {
            let Copied::Blocks(named, more) = piece else { bail!("state_dir is too slow") };
            domain = domain.or(more.first().map(|_| named));
            blocks.extend(more);
        }
        let Some(domain) = domain else { continue };
        let (numbers, digests): (Vec<_>, Vec<_>) = blocks.iter().copied().unzip();
        let prints: Vec<_> = numbers.into_iter().zip(rack.hasher.fingerprints(&digests)).collect();
        let add = move || StoredImage::add(stored.borrow(), domain, &prints).map(|()| stored);
        stored = spawn_blocking(add).await??;
        // Digests are random, so the smallest are spread over the disk.
        samples.extend(blocks.into_iter().min_by_key(|(_, digest)| digest.0));
        samples.sort_unstable_by_key(|(_, digest)| digest.0);
        samples.truncate(SAMPLES);
    }
    Ok(Indexed { stored, samples, domain })
}

/// Opens the unfinished copies that a QEMU writes for reading, and gives the names of their disks.
/// Blocks.
fn open_copies(pid: u32) -> io::Result<Vec<(File, PathBuf)>> {
    let mut copies: Vec<(File, PathBuf)> = Vec::new();
    for OpenFile { name, link, is_written, .. } in open_files::of_process(pid)? {
        let disk = finished(&name);
        if is_written && disk != name && copies.iter().all(|(_, known)| *known != disk) {
            // QEMU opens an image anew when its permissions change.
            copies.extend(unless_missing(failed::open(&link))?.flatten().map(|file| (file, disk)));
        }
    }
    Ok(copies)
}

/// Decrypted blocks must leave no trace on storage. libvirt names all disks of an incoming QEMU in
/// its arguments. Blocks.
fn decrypts_disks(pid: u32) -> io::Result<bool> {
    let arguments = Process::of(pid).arguments()?;
    let words = [r#""luks""#, r#""encrypt""#, "=luks", "encrypt."];
    Ok(words.iter().any(|word| arguments.mention(word))
        || open_files::of_process(pid)?.iter().any(|file| file.is_dm_crypt()))
}

/// The file that QEMU writes, and that has most of these blocks, with the name that it has when it
/// is whole. Blocks.
fn file_with(
    arrival: &Arrival,
    domain: DomainId,
    samples: &[(u32, Digest)],
) -> io::Result<Option<(PathBuf, fs::Metadata)>> {
    let numbers: Vec<_> = samples.iter().map(|(number, _)| *number).collect();
    let files = unless_missing(open_files::of_process(arrival.pid))?.unwrap_or_default();
    let mut best = None;
    let mut failure = None;
    for OpenFile { name, link, .. } in files.into_iter().filter(|file| file.is_written) {
        // By its link, because it may get its name at any moment.
        match Blocks::open(&link).and_then(|image| image.read(&numbers)) {
            Ok(blocks) => {
                let hasher = &arrival.rack.hasher;
                let pairs = blocks.iter().zip(samples);
                let count = pairs.filter(|(is, (_, was))| hasher.matches(domain, is, *was)).count();
                best = best.max((count > 0).then_some((count, name, link)));
            }
            // QEMU also has devices and deleted files open.
            Err(why) if matches!(why.kind(), ErrorKind::InvalidInput | ErrorKind::NotFound) => {}
            Err(why) => failure = Some(io::Error::other(format!("{}: {why}", name.display()))),
        }
    }
    let Some((_, name, link)) = best else { return failure.map_or(Ok(None), Err) };
    let about = unless_missing(fs::metadata(link))?.filter(|about| about.nlink() > 0);
    let Some(about) = about else { return Ok(None) };
    Ok(Some((way_to(&Process::of(arrival.pid), &name, &about)?, about)))
}

/// The path by which the agent will reach a QEMU's file when that is whole. A QEMU in a container
/// has names that lead the agent nowhere, or to another file. Blocks.
fn way_to(qemu: &Process, name: &Path, about: &fs::Metadata) -> io::Result<PathBuf> {
    for path in [name.to_owned(), qemu.reach(name)] {
        // In this order, because it may get its name at any moment.
        for now in [&path, &finished(&path)] {
            let found = permitted(|| fs::metadata(now));
            if found.is_ok_and(|found| FileKey::of(&found) == FileKey::of(about)) {
                return Ok(finished(&path));
            }
        }
    }
    Err(io::Error::other(format!("the agent cannot reach {}", name.display())))
}

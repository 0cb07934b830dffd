//! Reads the images in this host's folders into digest files: one at a time, the smallest first,
//! and not while VMs migrate.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail, ensure};
use rackferry_dedup_index::{PAGE_SIZE, SEGMENT_BLOCKS, is_zero};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::rack::images::{DigestFile, StoredImage};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};
use walkdir::WalkDir;

use super::owners::Audience;
use super::{
    ImageFile, Images, Known, READ_WITHIN, described_by, identity, remove_digests, sharing,
    sketches,
};
use crate::disks::unfinished;
use crate::host::files::unless_missing;
use crate::host::storage::blocks::{Blocks, EXPANSION_MAX};
use crate::host::storage::folder::Suffix;
use crate::host::storage::users::permitted;
use crate::metrics::{self, Fallback};
use crate::policy::Policy;
use crate::rack::contents::Collector;
use crate::rack::scan::lower_priority;
use crate::rack::{Memories, Peers};

const LOOK_EVERY: Duration = Duration::from_secs(5);
const MOMENT: Duration = Duration::from_millis(500);
/// The largest images of each folder that are indexed.
const IMAGES_MAX: usize = 256;
/// Levels and entries of a folder that are listed.
const DEPTH: usize = 3;
const ENTRIES_MAX: usize = 20_000;
pub(super) const IMAGE_BYTES_MIN: u64 = 1 << 20;
/// Unused reading time is saved up to this, so that a new base image is indexed at once.
const BURST: Duration = Duration::from_secs(120);
/// An image that has changed is read again after this time at the earliest,
const AGAIN_AFTER: Duration = Duration::from_secs(300);
/// and with this part of the rate.
const AGAIN_PART: u32 = 20;

pub struct Folders {
    pub paths: Vec<PathBuf>,
    /// Patterns of public images.
    pub public: Vec<PathBuf>,
    /// Per second.
    pub read_mib: u64,
    /// Judges the folders of the inventory.
    pub policy: Policy,
}

impl Images {
    /// Runs until the agent ends.
    pub async fn watch(
        self: Arc<Self>,
        mut folders: Folders,
        peers: Peers,
        memories: Arc<Memories>,
    ) {
        let start = SystemTime::now();
        tokio::spawn(self.clone().watch_prepared(peers.clone(), memories.clone()));
        let rack = loop {
            // Without the shared folders and the dedup domains, digest files would be swept.
            match peers.rack().filter(|_| self.shared.lock().is_some() && self.tenancy.has_table())
            {
                Some(rack) => break rack.clone(),
                None => sleep(MOMENT).await,
            }
        };
        folders.paths.retain(|_| self.is_on);
        folders.public.retain(|_| self.is_on);
        let now = Instant::now();
        let mut scanner = Scanner {
            images: self.clone(),
            rack,
            memories,
            folders,
            failed: HashSet::new(),
            private: HashSet::new(),
            origins: HashMap::new(),
            paid_until: now,
            again_from: now,
        };
        scanner.look().await;
        if let Err(error) =
            spawn_blocking(move || self.sweep(start)).await.map_err(io::Error::from).flatten()
        {
            warn!(%error, "cannot delete unused digest files");
        }
        if scanner.images.is_on {
            tokio::spawn(scanner.images.clone().keep_separate(scanner.rack.clone()));
            tokio::join!(tidy(scanner.rack.clone(), scanner.memories.clone()), scanner.run());
        }
    }
}

/// Sessions would wait for the index meanwhile.
async fn tidy(rack: Arc<Rack>, memories: Arc<Memories>) {
    loop {
        sleep(LOOK_EVERY).await;
        let rack = rack.clone();
        if !memories.traffic.is_moving()
            && let Err(error) = spawn_blocking(move || rack.store.images.tidy())
                .await
                .map_err(io::Error::from)
                .flatten()
        {
            Fallback::ImageNotIndexed.report("", format!("a digest file: {error}"));
        }
    }
}

struct Scanner {
    images: Arc<Images>,
    rack: Arc<Rack>,
    memories: Arc<Memories>,
    folders: Folders,
    /// Paths whose failure was reported.
    failed: HashSet<PathBuf>,
    /// Those that were refused as public.
    private: HashSet<PathBuf>,
    /// The folder of the inventory in which an image was found.
    origins: HashMap<PathBuf, PathBuf>,
    /// When all reads so far would have ended at the rate.
    paid_until: Instant,
    again_from: Instant,
}

impl Scanner {
    async fn run(&mut self) {
        loop {
            let listed = self.look().await;
            let Some((path, about)) = self.next(listed) else {
                self.images.is_quick.store(false, Relaxed);
                sleep(LOOK_EVERY).await;
                continue;
            };
            let audience = self.images.audience(&self.rack, &path, &about);
            let read = self.read(&path, &about, audience).await;
            if self.checked(&path, read).is_none() {
                let known = self.known(&path, &about, audience, None);
                let failed = Known { modified: SystemTime::UNIX_EPOCH, ..known };
                self.images.known.lock().entry(path).or_insert(failed).since = Instant::now();
            }
        }
    }

    /// Reports a failure once.
    fn checked<T>(&mut self, path: &Path, result: Result<T>) -> Option<T> {
        match &result {
            Ok(_) => drop(self.failed.remove(path)),
            Err(why) if self.failed.insert(path.to_owned()) => {
                Fallback::ImageNotIndexed.report("", format!("{}: {why:#}", path.display()));
            }
            Err(_) => {}
        }
        result.ok()
    }

    /// None if the path leads nowhere: images are deleted and renamed at any time.
    async fn ask<T: Send + 'static>(
        &self,
        path: &Path,
        call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<Option<T>> {
        let call = move |path: &Path| unless_missing(call(path));
        Ok(self.images.storage.ask_within(READ_WITHIN, path, call).await?)
    }

    /// Lists the images, forgets those that are gone, and takes up digest files of earlier agents.
    async fn look(&mut self) -> HashMap<PathBuf, Metadata> {
        let mut listed = self.list_public().await;
        for folder in self.folders.paths.clone() {
            let found = self.ask(&folder, |folder| permitted(|| list(folder))).await;
            listed.extend(self.checked(&folder, found).flatten().unwrap_or_default());
        }
        let shared = self.images.shared.lock().clone().unwrap_or_default();
        for folder in &shared {
            let found = self.list_shared(folder).await;
            for (path, about) in self.checked(folder, found).unwrap_or_default() {
                self.origins.insert(path.clone(), folder.clone());
                listed.insert(path, about);
            }
        }
        let users = self.images.find_users().await;
        let knows_users = self.checked("/proc".as_ref(), users).is_some();
        let mut paths: Vec<_> = self.images.known.lock().keys().cloned().collect();
        paths.retain(|path| !listed.contains_key(path));
        let used: HashSet<_> =
            listed.iter().map(|(path, about)| identity(&self.rack, path, about)).collect();
        // A renamed image leaves the index before it is entered again.
        paths.extend(listed.keys().cloned());
        for path in paths {
            let is_withdrawn = self.origins.get(&path).is_some_and(|it| !shared.contains(it));
            if let Err(why) =
                self.update(&path, listed.get(&path).cloned(), is_withdrawn, &used).await
            {
                self.checked::<()>(&path, Err(why));
            }
        }
        self.images.owners.lock().forget_unseen();
        let known = self.images.known.lock();
        self.origins.retain(|path, _| listed.contains_key(path) || known.contains_key(path));
        listed.retain(|_, _| knows_users);
        listed
    }

    async fn list_public(&mut self) -> HashMap<PathBuf, Metadata> {
        let mut listed = HashMap::new();
        for pattern in self.folders.public.clone() {
            let found = self.ask(&pattern, |it| permitted(|| sharing::declared(it))).await;
            for (path, about, is_private) in
                self.checked(&pattern, found).flatten().unwrap_or_default()
            {
                if !is_private {
                    listed.insert(path, about);
                } else if self.private.insert(path.clone()) {
                    let why = format!("{} is an overlay, or a copy of a VM's disk", path.display());
                    Fallback::ImageNotPublic.report("", why);
                }
            }
        }
        let declared = listed.iter().map(|(path, about)| identity(&self.rack, path, about));
        self.images.owners.lock().declared = declared.collect();
        listed
    }

    fn digest_file(&self, path: &Path, about: &Metadata) -> (Audience, PathBuf) {
        let audience = self.images.audience(&self.rack, path, about);
        (audience, self.images.digest_file(&self.rack, path, about, audience))
    }

    async fn list_shared(&self, folder: &Path) -> Result<Vec<(PathBuf, Metadata)>> {
        let storage = &self.images.storage;
        if let Some(breach) = self.folders.policy.breach_of_disk(folder, storage).await? {
            bail!("{breach}: {}", breach.fix());
        }
        Ok(storage.ask_within(READ_WITHIN, folder, |folder| permitted(|| list(folder))).await?)
    }

    async fn update(
        &self,
        path: &Path,
        mut about: Option<Metadata>,
        is_withdrawn: bool,
        used: &HashSet<String>,
    ) -> Result<()> {
        let inode = self.images.known.lock().get(path).map(|known| known.about.ino());
        if inode.is_some() && inode != about.as_ref().map(Metadata::ino) && !is_withdrawn {
            // A copy that has been indexed while it arrived may still wait for its name.
            let new = self.ask(&unfinished(path), |new| permitted(|| fs::metadata(new))).await?;
            about = new.filter(|new| Some(new.ino()) == inode).or(about);
        }
        if about.is_none() && !is_withdrawn {
            about = self.ask(path, |path| permitted(|| fs::metadata(path))).await?;
        }
        let (audience, name) = about.as_ref().map(|about| self.digest_file(path, about)).unzip();
        if let Some(known) = self.images.known.lock().get_mut(path)
            && (known.audience, Some(&known.digest_file)) == (audience, name.as_ref())
            && let Some(about) = &about
        {
            known.about = about.clone();
            return Ok(());
        }
        let gone = self.images.known.lock().remove(path);
        let is_same_file = gone.as_ref().map(|known| &known.digest_file) == name.as_ref();
        if let Some(image) = gone.map(|known| described_by(&known.digest_file).to_owned())
            && !used.contains(&image)
            && !is_same_file
        {
            self.ask(&self.images.folder, move |folder| remove_digests(folder, &image)).await?;
        }
        let Some(((about, name), audience)) = about.zip(name).zip(audience) else { return Ok(()) };
        let Some(file) = self.ask(&name, |name| File::open(name)).await? else { return Ok(()) };
        let modified = file.metadata()?.modified()?;
        let stored = self.enter(path, audience, Arc::new(DigestFile(file))).await?;
        let content = self.ask(&sketches::path(&name), sketches::load).await?.flatten();
        let known = Known { modified, content, ..self.known(path, &about, audience, Some(stored)) };
        self.images.known.lock().insert(path.to_owned(), known);
        log_indexed(path, audience);
        Ok(())
    }

    /// A new image, or else the one that has been outdated for longest. Public ones come first: the
    /// digests of others depend on them.
    fn next(&self, listed: HashMap<PathBuf, Metadata>) -> Option<(PathBuf, Metadata)> {
        if self.folders.read_mib == 0 || self.memories.traffic.is_moving() {
            return None;
        }
        let known = self.images.known.lock();
        let now = Instant::now();
        let is_due = |(path, about): &(PathBuf, Metadata)| {
            known.get(path).is_none_or(|known| {
                (known.content.is_none() || about.modified().ok() != Some(known.modified))
                    && now > self.again_from.max(known.since + AGAIN_AFTER)
            })
        };
        let due = listed.into_iter().filter(is_due);
        due.min_by_key(|(path, about)| {
            let is_private = self.images.audience(&self.rack, path, about) != Audience::Public;
            (known.get(path).map(|known| known.since), is_private, about.blocks())
        })
    }

    async fn read(&mut self, path: &Path, about: &Metadata, audience: Audience) -> Result<()> {
        let is_repeated = self.images.known.lock().contains_key(path);
        self.images.is_quick.store(!is_repeated, Relaxed);
        let pages = about.blocks() * 512 / PAGE_SIZE as u64;
        let mut collector = Collector::new(self.rack.sketch(pages), pages)?;
        let images = self.images.clone();
        let (digests, unfinished) = spawn_blocking(move || images.create()).await??;
        let mut next = Some(Cursor::default());
        let mut work = 0;
        while let Some(cursor) = next {
            while !self.memories.traffic.is_quiet() {
                sleep(MOMENT).await;
            }
            if self.images.audience(&self.rack, path, about) != audience {
                return Ok(());
            }
            let rack = self.rack.clone();
            let file = digests.clone();
            let step = move |path: &Path| {
                Ok((hash_segment(&rack, audience, path, cursor, &file, &mut collector)?, collector))
            };
            let Some(((bytes, then), collected)) = self.ask(path, step).await? else {
                return Ok(());
            };
            collector = collected;
            next = then;
            work += bytes.max(PAGE_SIZE as u64);
            ensure!(work / EXPANSION_MAX <= about.blocks() * 512, "its tables are not plausible");
            metrics::image_scanned(bytes);
            self.rest_after(bytes, is_repeated).await;
        }
        // A VM may have begun to write to it, or it was replaced.
        self.images.find_users().await?;
        let now = self.ask(path, |path| permitted(|| fs::metadata(path))).await?;
        let name = self.images.digest_file(&self.rack, path, about, audience);
        if now.is_none_or(|now| self.digest_file(path, &now).1 != name) {
            return Ok(());
        }
        let known =
            self.known(path, about, audience, Some(self.enter(path, audience, digests).await?));
        let content = Arc::new(collector.finish_image(true));
        let known = Known { content: Some(content.clone()), ..known };
        let file = sketches::path(&known.digest_file);
        spawn_blocking(move || sketches::store(&file, &content)).await??;

        let images = self.images.clone();
        let image = path.to_owned();
        spawn_blocking(move || images.publish(image, known, unfinished)).await??;
        self.images.separate(&self.rack).await;
        if !is_repeated {
            log_indexed(path, audience);
        }
        Ok(())
    }

    async fn rest_after(&mut self, bytes: u64, is_repeated: bool) {
        let cost = Duration::from_secs_f64(
            bytes as f64 / self.folders.read_mib as f64 / f64::from(1 << 20),
        );
        let now = Instant::now();
        if is_repeated {
            self.again_from = self.again_from.max(now) + cost * AGAIN_PART;
        }
        self.paid_until = self.paid_until.max(now) + cost;
        if self.paid_until > now + BURST {
            self.images.is_quick.store(false, Relaxed);
            sleep_until(self.paid_until - BURST).await;
        }
    }

    async fn enter(
        &self,
        path: &Path,
        audience: Audience,
        digests: Arc<DigestFile>,
    ) -> io::Result<StoredImage> {
        let reader = ImageFile { storage: self.images.storage.clone(), path: path.to_owned() };
        let stored = StoredImage::new(self.rack.clone(), digests, Arc::new(reader));
        spawn_blocking(move || stored.enter(audience.domain()).map(|()| stored)).await?
    }

    fn known(
        &self,
        path: &Path,
        about: &Metadata,
        audience: Audience,
        stored: Option<StoredImage>,
    ) -> Known {
        Known {
            stored,
            content: None,
            digest_file: self.images.digest_file(&self.rack, path, about, audience),
            audience: Some(audience),
            about: about.clone(),
            modified: about.modified().unwrap_or(SystemTime::UNIX_EPOCH),
            since: Instant::now(),
        }
    }
}

fn log_indexed(image: &Path, audience: Audience) {
    match audience {
        Audience::Nobody(_) => {
            info!(image = %image.display(), "only sketched: it has no dedup domain")
        }
        _ => info!(image = %image.display(), "indexed"),
    }
}

/// Such a file keeps its time while it is written, so its hashes would seem current for ever.
fn is_half_sent(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().contains(Suffix::Unnamed.text()))
}

fn is_prepared(path: &Path) -> bool {
    path.to_string_lossy().ends_with(Suffix::Prepared.text())
}

/// Storage that is mounted below the folder is left out: it may lie beyond the core link. Blocks.
fn list(folder: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let mut images = Vec::new();
    let walk = WalkDir::new(fs::canonicalize(folder)?).max_depth(DEPTH).same_file_system(true);
    for entry in walk.into_iter().take(ENTRIES_MAX) {
        let path = match entry {
            Ok(entry) => entry.into_path(),
            Err(error) if error.depth() == 0 => return Err(error.into()),
            // Deleted meanwhile, or `lost+found` on NFS.
            Err(_) => continue,
        };
        // Prepared copies are in the index already, under their own dedup domains.
        if !is_prepared(&path)
            && !is_half_sent(&path)
            && let Ok(about) = fs::symlink_metadata(&path)
            && about.is_file()
            && about.blocks() * 512 >= IMAGE_BYTES_MIN
        {
            images.push((path, about));
        }
    }
    images.sort_by_key(|(_, about)| std::cmp::Reverse(about.blocks()));
    images.truncate(IMAGES_MAX);
    Ok(images)
}

/// How far an image was read: first its disk, then its file up to the last compressed cluster. A
/// copy of the file sends those bytes, and they match no block of the disk.
#[derive(Clone, Copy, Default)]
struct Cursor {
    block: u32,
    compressed_end: u64,
}

impl Cursor {
    fn is_in_file(self, image: &Blocks) -> bool {
        image.file_blocks(self.compressed_end).contains(&self.block)
    }

    /// The blocks to read now, and where to go on. Blocks.
    fn advance(mut self, image: &Blocks) -> io::Result<(Vec<u32>, Option<Self>)> {
        let mut numbers = Vec::new();
        let next = if self.is_in_file(image) {
            let mut rest = self.block..image.file_blocks(self.compressed_end).end;
            numbers.extend(rest.by_ref().take(SEGMENT_BLOCKS as usize));
            rest.next()
        } else {
            let next = image.allocated(self.block, SEGMENT_BLOCKS as usize, &mut numbers)?;
            self.compressed_end = self.compressed_end.max(image.compressed_end(&numbers)?);
            next.or_else(|| image.file_blocks(self.compressed_end).next())
        };
        Ok((numbers, next.map(|block| Self { block, ..self })))
    }
}

/// Returns the bytes that were read, and where to go on. Blocks, in a thread of its own.
fn hash_segment(
    rack: &Rack,
    audience: Audience,
    path: &Path,
    cursor: Cursor,
    file: &DigestFile,
    collector: &mut Collector,
) -> io::Result<(u64, Option<Cursor>)> {
    lower_priority();
    let image = Blocks::open(path)?;
    let (numbers, next) = cursor.advance(&image)?;
    let mut blocks = vec![[0; PAGE_SIZE]; numbers.len()];
    image.read_with_file(&numbers, &mut blocks)?;
    let filled = numbers.into_iter().zip(&blocks).filter(|(_, block)| !is_zero(block));
    let (numbers, filled): (Vec<_>, Vec<_>) = filled.unzip();
    let mut digests = Vec::new();
    rack.hasher.digest_batch(&filled, &mut digests);
    match audience {
        Audience::Nobody(domain) => rack.hasher.rename(domain, &mut digests, |_, _| false),
        _ => drop(rack.name(audience.domain(), &mut digests)),
    }
    if !cursor.is_in_file(&image) {
        collector.add(blocks.len() - filled.len(), &digests, &filled);
    }
    file.write(&numbers.into_iter().zip(rack.hasher.fingerprints(&digests)).collect::<Vec<_>>())?;
    Ok(((blocks.len() * PAGE_SIZE) as u64, next))
}

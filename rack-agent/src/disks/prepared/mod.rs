//! The blocks that this host holds of disks which have not arrived yet (decision 181): those that a
//! preparation has sent ahead, and those that a failed migration has brought.
//!
//! **Invariant:** they never become a disk. Each is checked against its digest when it is used, so
//! any of them may be outdated, torn or deleted at any time.

mod content;
mod failed;
mod space;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use rackferry_dedup_index::{DomainId, Page};
use rackferry_text::unit::show_size;
use tokio::sync::Notify;
use tracing::info;

use crate::host::files::unless_missing;
use crate::host::storage::folder::Suffix;
use crate::metrics::Fallback;
pub use content::Content;
use content::{RECORD, Record};
pub use failed::FailedCopy;
use space::Space;

/// A new image is refused with less room than this. Its source would else fill the link with blocks
/// until the first of them is refused, and again with each retry.
const LEAST_ROOM: u64 = 1 << 20;

/// A VM whose blocks the coordinator wants this host to hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    pub domain: DomainId,
    /// The Unix second at which its preparation ends.
    pub until: Option<u64>,
    /// The round that may bring blocks now.
    pub round: Option<u64>,
}

/// An image on another host. VMs of one dedup domain that have the same one share its blocks.
#[derive(Clone, Debug)]
pub struct Origin {
    pub path: PathBuf,
    pub domain: DomainId,
    /// The blocks are numbered as in the file, and not as its guest sees them.
    pub is_by_file: bool,
}

impl Origin {
    fn key(&self) -> String {
        let mut key = blake3::Hasher::new();
        key.update(&self.domain.0).update(&[self.is_by_file.into()]);
        key.update(self.path.as_os_str().as_bytes()).finalize().to_hex()[..32].to_owned()
    }
}

/// All prepared blocks of this host.
#[derive(Debug)]
pub struct Prepared {
    state_dir: PathBuf,
    /// Held for look-ups only.
    state: Mutex<State>,
    /// Held while a file is made, or gets or loses a VM.
    turn: Mutex<()>,
    /// Tells of another list of holds.
    pub news: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The most bytes of all blocks together.
    limit: u64,
    /// The blocks of an earlier agent may exceed it.
    is_limit_new: bool,
    contents: BTreeMap<String, Arc<Content>>,
    failed: Vec<Arc<FailedCopy>>,
    /// None until a coordinator has sent its list.
    holds: Option<BTreeMap<String, Hold>>,
    /// Why blocks of a VM were given up since its last round began.
    losses: BTreeMap<String, String>,
}

impl State {
    /// What the blocks take on the file systems that `is_counted` picks.
    fn taken(&self, is_counted: impl Fn(u64) -> bool) -> u64 {
        let contents = self.contents.values().filter(|it| !it.is_given_up());
        let failed = self.failed.iter().filter(|it| !it.is_closed());
        let all = contents.map(|it| (it.device(), it.taken()));
        let all = all.chain(failed.map(|it| (it.device, it.taken)));
        all.filter(|(device, _)| is_counted(*device)).map(|(_, taken)| taken).sum()
    }

    /// Fails unless the blocks on a file system may take `more`.
    fn admit(&self, device: u64, space: Space, more: u64) -> io::Result<()> {
        let here = self.taken(|it| it == device);
        let why = if self.taken(|_| true) + more > self.limit {
            format!("scan.prepared_disks_mib allows only {}", show_size(self.limit))
        } else if !space.admits(here, more) {
            let [here, free] = [here, space.free].map(show_size);
            format!("they take {here}, and their disks will need the {free} that are free")
        } else {
            return Ok(());
        };
        Err(io::Error::other(format!("the target has no room for more prepared blocks: {why}")))
    }
}

impl Prepared {
    /// Takes up what earlier agents have noted. Blocks.
    pub fn open(state_dir: &Path) -> Self {
        let mut state = State::default();
        let report = |error: io::Error| Fallback::PreparedBlocksStay.report("", error);
        let noted = RECORD.read_all(state_dir).map_err(|error| report(error.into()));
        for (key, record) in noted.unwrap_or_default() {
            match Content::open(state_dir, key.clone(), record) {
                Ok(content) => drop(state.contents.insert(key, Arc::new(content))),
                Err(error) => report(error),
            }
        }
        let (state_dir, state) = (state_dir.to_owned(), Mutex::new(state));
        Self { state_dir, state, turn: Mutex::default(), news: Notify::new() }
    }

    /// Until this is called, no blocks are taken.
    pub fn set_limit(&self, bytes: u64) {
        let mut state = self.state.lock();
        (state.limit, state.is_limit_new) = (bytes, true);
    }

    /// Takes the coordinator's list. [`Self::tidy`] then deletes what it does not name.
    pub fn keep(&self, holds: BTreeMap<String, Hold>) {
        let State { holds: known, losses, .. } = &mut *self.state.lock();
        let round_before = |vm: &String| known.as_ref()?.get(vm)?.round;
        losses.retain(|vm, _| {
            holds.get(vm).is_some_and(|it| it.round.is_none() || it.round == round_before(vm))
        });
        *known = Some(holds);
        self.news.notify_one();
    }

    /// Says that a VM has no other images than these any more.
    pub fn keep_only(&self, vm: &str, images: &[Origin]) {
        let keys = Vec::from_iter(images.iter().map(Origin::key));
        for content in self.all().iter().filter(|it| !keys.contains(&it.key)) {
            content.record.lock().vms.remove(vm);
        }
    }

    /// What the blocks of a VM's images take. A base counts for each VM that has it.
    pub fn taken_by(&self, vm: &str) -> u64 {
        let is_its = |it: &Arc<Content>| !it.is_given_up() && it.record.lock().vms.contains_key(vm);
        self.all().into_iter().filter(is_its).map(|it| it.taken()).sum()
    }

    /// As [`Self::taken_by`], but the VMs of a base divide it, so that the shares add up.
    pub fn share_of(&self, vm: &str) -> u64 {
        let share = |content: Arc<Content>| {
            let vms = &content.record.lock().vms;
            let is_its = !content.is_given_up() && vms.contains_key(vm);
            is_its.then(|| content.taken() / vms.len() as u64)
        };
        self.all().into_iter().filter_map(share).sum()
    }

    /// Why blocks of a VM were given up since its last round began.
    pub fn loss(&self, vm: &str) -> Option<String> {
        self.state.lock().losses.get(vm).cloned()
    }

    /// What [`Self::give_way`] can free on a file system.
    pub fn taken_on(&self, device: u64) -> u64 {
        self.state.lock().taken(|it| it == device)
    }

    pub fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.contents.is_empty() && state.failed.iter().all(|it| it.is_closed())
    }

    fn all(&self) -> Vec<Arc<Content>> {
        self.state.lock().contents.values().cloned().collect()
    }

    /// The blocks that may serve. None do before a coordinator has confirmed their dedup domains.
    pub fn usable(&self) -> Vec<Arc<Content>> {
        let is_confirmed = self.state.lock().holds.is_some();
        self.all().into_iter().filter(|it| is_confirmed && !it.is_given_up()).collect()
    }

    /// The files of all blocks that are on record.
    pub fn files(&self) -> Vec<PathBuf> {
        self.all().iter().map(|it| it.path.clone()).collect()
    }

    /// A path on each file system that has blocks.
    pub fn places(&self) -> Vec<PathBuf> {
        let state = self.state.lock();
        let contents = state.contents.values().filter(|it| !it.is_given_up());
        let contents = contents.map(|it| (it.device(), it.path.clone()));
        let failed = state.failed.iter().filter_map(|it| Some((it.device, it.link()?)));
        BTreeMap::from_iter(failed.chain(contents)).into_values().collect()
    }

    /// The blocks of an image, which from now on are this VM's too. If there is room, a new file is
    /// made in `folder`, or else beside its note. Blocks.
    pub fn content_for(
        &self,
        vm: &str,
        origin: &Origin,
        folder: Option<&Path>,
    ) -> io::Result<Arc<Content>> {
        let _turn = self.turn.lock();
        let key = origin.key();
        let hold = self.state.lock().holds.as_ref().and_then(|all| all.get(vm).copied());
        let hold = hold.filter(|it| it.domain == origin.domain);
        let until = hold.ok_or_else(|| io::Error::other("its preparation has ended"))?.until;
        let known = self.state.lock().contents.get(&key).cloned();
        if let Some(content) = known {
            if !content.is_given_up() && unless_missing(content.measure())?.is_some() {
                content.record.lock().vms.insert(vm.to_owned(), until);
                return Ok(content);
            }
            content.give_up();
            content.delete()?;
        }
        let place = folder.unwrap_or(&self.state_dir);
        let (device, space) = (place.metadata()?.dev(), Space::at(place)?);
        self.state.lock().admit(device, space, LEAST_ROOM)?;
        let note = RECORD.of(&self.state_dir, &key);
        let file = Suffix::Prepared.of(&note.path().with_file_name(&key));
        let record = Record {
            file: folder.map_or(file, |folder| Suffix::Prepared.of(&folder.join(&key))),
            image: origin.path.clone(),
            domain: origin.domain.0,
            vms: [(vm.to_owned(), until)].into(),
            version: None,
        };
        note.write(&record)?;
        let content = Arc::new(Content::open(&self.state_dir, key.clone(), record)?);
        let created = content.create();
        if created.is_err() {
            content.give_up();
        }
        self.state.lock().contents.insert(key, content.clone());
        created.map(|()| content)
    }

    /// Takes the blocks that follow a `gap` without data in the image, if there is room. Blocks.
    pub fn write(&self, content: &Content, gap: Range<u64>, blocks: &[Page]) -> io::Result<()> {
        content.write(gap, blocks, |more| {
            let space = Space::at(&content.path)?;
            if more == 0 { Ok(()) } else { self.state.lock().admit(content.device(), space, more) }
        })
    }

    /// Holds on to a deleted copy. None if it has a name or is held already, or if there is no room
    /// for it. Blocks.
    pub fn adopt(&self, file: File) -> io::Result<Option<Arc<FailedCopy>>> {
        let about = file.metadata()?;
        let copy = Arc::new(FailedCopy::new(file, &about));
        let Some(link) = copy.link().filter(|_| about.nlink() == 0) else { return Ok(None) };
        // Its bytes are taken already.
        let space = Space::at(&link)?;
        let space = Space { free: space.free + copy.taken, ..space };
        let mut state = self.state.lock();
        state.failed.retain(|it| !it.is_closed());
        let is_held = state.failed.iter().any(|it| it.is(&about));
        if is_held || state.admit(copy.device, space, copy.taken).is_err() {
            return Ok(None);
        }
        state.failed.push(copy.clone());
        Ok(Some(copy))
    }

    /// Deletes blocks until disks can take `needed` more on the file system of a path. Those of
    /// failed copies and of ended preparations go first, and then the largest. Blocks.
    pub fn give_way(&self, path: &Path, device: u64, needed: u64) -> io::Result<()> {
        let mut lack = Space::at(path)?.lack(needed);
        let failed = self.state.lock().failed.clone();
        for copy in failed.iter().filter(|it| it.device == device && !it.is_closed()) {
            if lack > 0 {
                copy.close();
                lack = lack.saturating_sub(copy.taken);
            }
        }
        let mut contents = self.all();
        contents.retain(|it| it.device() == device && !it.is_given_up());
        contents.sort_by_cached_key(|it| (!it.record.lock().vms.is_empty(), Reverse(it.taken())));
        for content in contents {
            if lack > 0 {
                self.give_up(&content, "disks needed their room");
                lack = lack.saturating_sub(content.taken());
            }
        }
        Ok(())
    }

    /// Deletes the blocks of an image, and tells its VMs why. Blocks.
    pub fn give_up(&self, content: &Arc<Content>, why: &str) {
        let is_new = content.give_up();
        if is_new {
            let Record { image, vms, .. } = content.record.lock().clone();
            info!(image = %image.display(), why, "prepared blocks are given up");
            let loss = format!("the blocks of {} were given up: {why}", image.display());
            self.state.lock().losses.extend(vms.into_keys().map(|vm| (vm, loss.clone())));
        }
        match content.delete() {
            Ok(()) => self.state.lock().contents.retain(|_, it| !Arc::ptr_eq(it, content)),
            Err(error) if is_new => {
                let why = format!("{}: {error}", content.path.display());
                Fallback::PreparedBlocksStay.report("", why);
            }
            // That was reported, and `tidy` goes on trying.
            Err(_) => {}
        }
    }

    /// Brings the files and their notes in line with the list and the time. Blocks that no VM has
    /// any more stay while `is_busy`, unless their VM has changed its dedup domain. Blocks.
    pub fn tidy(&self, now: SystemTime, is_busy: bool) -> io::Result<()> {
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let _turn = self.turn.lock();
        let holds = self.state.lock().holds.clone();
        let mut tidied = Ok(());
        for content in self.all() {
            let (is_held, is_foreign) = content.record.lock().follow(holds.as_ref(), now);
            if content.is_given_up() || !is_held && (is_foreign || !is_busy) {
                self.give_up(&content, "no preparation has them any more");
                continue;
            }
            match unless_missing(content.measure()) {
                Ok(None) => self.give_up(&content, "somebody has deleted their file"),
                measured => tidied = tidied.and(measured.and_then(|_| content.save())),
            }
        }
        self.meet_new_limit();
        tidied
    }

    /// Gives up the largest blocks. Only once, because a file system's own overhead may take a round
    /// a little beyond the limit. Blocks.
    fn meet_new_limit(&self) {
        if !std::mem::take(&mut self.state.lock().is_limit_new) {
            return;
        }
        let exceeds = |state: &State| state.taken(|_| true) > state.limit;
        let mut contents = self.all();
        contents.sort_by_cached_key(|it| Reverse(it.taken()));
        for content in contents {
            if exceeds(&self.state.lock()) {
                self.give_up(&content, "scan.prepared_disks_mib has no room for them");
            }
        }
    }
}

impl Record {
    /// Forgets the VMs that the list lacks, or whose time is over. Tells whether one is left, and
    /// whether one has gone to another dedup domain.
    fn follow(&mut self, holds: Option<&BTreeMap<String, Hold>>, now: u64) -> (bool, bool) {
        let domain = DomainId(self.domain);
        let mut is_foreign = false;
        self.vms.retain(|vm, until| {
            match holds.map(|all| all.get(vm)) {
                None => {}
                Some(Some(hold)) if hold.domain == domain => *until = hold.until,
                Some(hold) => {
                    is_foreign |= hold.is_some();
                    return false;
                }
            }
            until.is_none_or(|until| now < until)
        });
        (!self.vms.is_empty(), is_foreign)
    }
}

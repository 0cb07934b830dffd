//! A backup's watch over the disks that it shares with its primary (decision 120).
//!
//! It has a thread of its own, so that storage that hangs holds up no other check of the agent.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use parking_lot::Mutex;
use rackferry_agent_core::protection::custody::{Custody, Doubt, Lock, Look, Reading};
use rackferry_model::protection::ProtectionMode;
use tokio::sync::oneshot;

use super::session::Session;
use crate::host::storage::shared::watch::Watched;
use crate::metrics::Fallback;
use crate::vm::{ReplicaNote, SharedDevice};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A comparison of devices holds for as long as it took, within these bounds: a second one would
/// leave a gap of that length too.
const FRESH_AT_LEAST: Duration = Duration::from_secs(1);
const FRESH_AT_MOST: Duration = Duration::from_secs(5);
const CHUNK_BYTES: usize = 1 << 20;
/// `O_DIRECT` needs buffers with this alignment.
const ALIGNMENT: usize = 4096;

/// Its thread ends when this is dropped.
pub struct Vigil {
    stream: Arc<Mutex<Stream>>,
    questions: mpsc::SyncSender<Question>,
}

/// What the backup has last heard of its primary.
#[derive(Clone, Copy, Default)]
struct Stream {
    /// When the VM was paused for the last checkpoint, and when that had arrived.
    taken: Option<Instant>,
    checkpoint: Option<Instant>,
    ended: Option<Instant>,
}

struct Question {
    is_last: bool,
    answer: oneshot::Sender<Result<Evidence>>,
}

/// What the next agent needs to repeat a check, by the paths of the disks.
pub struct Evidence {
    files: Vec<(PathBuf, Custody)>,
    devices: Vec<SharedDevice>,
}

impl Evidence {
    pub fn write_to(&self, note: &mut ReplicaNote) {
        for file in &mut note.shared {
            file.custody = self.files.iter().find(|it| it.0 == file.path).map(|it| it.1);
        }
        note.devices.clone_from(&self.devices);
        self.keep_doubtful(note);
    }

    /// Has those shared images outlast later failovers that another program may have written.
    pub fn keep_doubtful(&self, note: &mut ReplicaNote) {
        for file in &mut note.shared {
            file.is_ahead |= self.files.iter().any(|it| it.0 == file.path && it.1.may_be_ahead());
        }
    }
}

impl Vigil {
    /// Goes on from the evidence in the backup's note, if that has any.
    pub async fn start(session: &Session, mode: ProtectionMode) -> Result<Self> {
        let vms = &session.context.vms;
        let mut note = session.note()?.unwrap_or_default();
        note.shared.retain(|file| !file.is_unmirrored);
        let mut disks = Disks::new(mode);
        let mut is_swapped = false;
        for file in note.shared {
            let path = file.path.clone();
            let watch = move |_: &Path| file.watch()?.map(|it| Ok((it.is_copy()?, it))).transpose();
            if let Some((is_copy, watched)) = vms.on_storage(&path, watch).await? {
                is_swapped |= is_copy;
                disks.files.push((watched.file.custody.unwrap_or_default(), watched));
            }
        }
        for noted in note.devices {
            let file = vms.open_device(&noted).await;
            let file = file.with_context(|| noted.path.display().to_string())?;
            disks.devices.push(Device { file, noted, hasher: None });
        }
        // Half a swap must be completed, and nothing can boot from it.
        if is_swapped { Disks::new(mode) } else { disks }.watch(session.vm.to_string())
    }

    pub fn checkpointed(&self, taken: Instant) {
        let mut stream = self.stream.lock();
        (stream.taken, stream.checkpoint) = (Some(taken), Some(Instant::now()));
    }

    pub fn stream_ended(&self) {
        self.stream.lock().ended = Some(Instant::now());
    }

    /// An error unless the disks are as the primary has left them. After the last check no QEMU can
    /// begin to write an image that was free, until this is dropped.
    pub async fn check(&self, is_last: bool) -> Result<Evidence> {
        const ENDED: &str = "the watch over its disks has ended";
        let (answer, answered) = oneshot::channel();
        self.questions.try_send(Question { is_last, answer }).ok().context(ENDED)?;
        answered.await.context(ENDED)?
    }
}

struct Disks {
    mode: ProtectionMode,
    began: Instant,
    files: Vec<(Custody, Watched)>,
    devices: Vec<Device>,
    /// The checkpoint after which the devices are read.
    read_after: Option<Instant>,
    /// The last comparison of the devices holds until then.
    fresh_until: Option<Instant>,
}

impl Disks {
    fn new(mode: ProtectionMode) -> Self {
        let (files, devices) = (Vec::new(), Vec::new());
        Self { mode, began: Instant::now(), files, devices, read_after: None, fresh_until: None }
    }

    fn watch(self, vm: String) -> Result<Vigil> {
        let stream = Arc::<Mutex<Stream>>::default();
        let (questions, asked) = mpsc::sync_channel(1);
        let heard = stream.clone();
        thread::Builder::new()
            .name("vigil".to_owned())
            .spawn(move || self.run(&vm, &heard, &asked))?;
        Ok(Vigil { stream, questions })
    }

    fn run(mut self, vm: &str, stream: &Mutex<Stream>, asked: &mpsc::Receiver<Question>) {
        let mut has_failed = false;
        let mut pause = LOOK_EVERY;
        loop {
            let question = asked.recv_timeout(pause);
            let stream = *stream.lock();
            match question {
                Ok(Question { is_last, answer }) => {
                    // The backup may have been removed meanwhile.
                    let _ = answer.send(self.check(stream, is_last));
                    if is_last {
                        // The locks stay until the vigil is dropped.
                        return drop(asked.recv());
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    let looked = self.look(stream, false);
                    let has_read = looked.and(self.read(stream, false));
                    // A missed look leaves a gap, which the rules count against the checkpoint.
                    if let Some(error) = has_read.as_ref().err().filter(|_| !has_failed) {
                        Fallback::GuardMissing.report(vm, format!("{error:#}"));
                    }
                    has_failed = has_read.is_err();
                    pause = if has_read.unwrap_or(false) { Duration::ZERO } else { LOOK_EVERY };
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn look(&mut self, stream: Stream, holds: bool) -> Result<()> {
        let checkpoint = stream.taken.map(|taken| taken.duration_since(self.began));
        for (custody, watched) in &mut self.files {
            let at = self.began.elapsed();
            let (lock, stamp) = watched.look(holds).with_context(|| shown(&watched.file.path))?;
            // The storage may have stood still in between, so the later time counts for a gap.
            let at = if lock == Lock::Marked { at } else { self.began.elapsed() };
            custody.see(Look { at, checkpoint, lock, stamp });
        }
        Ok(())
    }

    /// Reads a further part of each device, if that is due. False if nothing was read.
    fn read(&mut self, stream: Stream, is_asked: bool) -> Result<bool> {
        let Some(checkpoint) = stream.checkpoint else { return Ok(false) };
        if self.read_after != Some(checkpoint) {
            self.devices.iter_mut().for_each(|it| (it.noted.seen, it.hasher) = (None, None));
            match Reading::of(self.mode, checkpoint.elapsed(), stream.ended.map(|it| it.elapsed()))
            {
                Reading::Early if !is_asked => return Ok(false),
                Reading::Late => return Ok(false),
                Reading::Early | Reading::Due => {}
            }
            self.devices.iter_mut().for_each(|it| it.hasher = Some(blake3::Hasher::new()));
            self.read_after = Some(checkpoint);
        }
        let mut has_read = false;
        for device in &mut self.devices {
            has_read |= device.read_on().with_context(|| shown(&device.noted.path))?;
        }
        Ok(has_read)
    }

    fn check(&mut self, stream: Stream, is_last: bool) -> Result<Evidence> {
        let mut are_named = Vec::new();
        for (_, watched) in &self.files {
            let path = &watched.file.path;
            match watched.is_replaced().with_context(|| shown(path))? {
                Some(true) => return Err(doubt(path, Doubt::Replaced)),
                named => are_named.push(named.is_some()),
            }
        }
        // If an image has lost its name, its copy is all that is left.
        let mut are_named = are_named.into_iter();
        self.files.retain(|_| are_named.next() == Some(true));
        self.compare_devices(stream)?;
        self.look(stream, is_last)?;
        for (custody, watched) in &self.files {
            if let Some(why) = custody.doubt() {
                return Err(doubt(&watched.file.path, why));
            }
        }
        Ok(Evidence {
            files: self
                .files
                .iter()
                .map(|(it, watched)| (watched.file.path.clone(), *it))
                .collect(),
            devices: self.devices.iter().map(|it| it.noted.clone()).collect(),
        })
    }

    fn compare_devices(&mut self, stream: Stream) -> Result<()> {
        let began = Instant::now();
        if self.fresh_until.is_some_and(|until| began < until) {
            return Ok(());
        }
        // An earlier agent may have read them.
        let is_read = self.read_after == stream.checkpoint;
        if !is_read {
            self.read(stream, true)?;
        }
        for device in &mut self.devices {
            let path = device.noted.path.clone();
            if self.read_after != stream.checkpoint {
                bail!(doubt(&path, Doubt::Unwatched));
            } else if is_read && device.has_changed().with_context(|| shown(&path))? {
                bail!(doubt(&path, Doubt::Written));
            }
        }
        let fresh_for = began.elapsed().clamp(FRESH_AT_LEAST, FRESH_AT_MOST);
        self.fresh_until = Some(Instant::now() + fresh_for);
        Ok(())
    }
}

fn shown(path: &Path) -> String {
    format!("cannot tell who has used {}", path.display())
}

fn doubt(path: &Path, why: Doubt) -> anyhow::Error {
    anyhow!("{} {why}", path.display())
}

struct Device {
    /// Open with `O_DIRECT`.
    file: File,
    noted: SharedDevice,
    /// Hashes the part that was read, until that is the whole device.
    hasher: Option<blake3::Hasher>,
}

impl Device {
    /// False if it is read to its end.
    fn read_on(&mut self) -> io::Result<bool> {
        let Some(hasher) = &mut self.hasher else { return Ok(false) };
        let end = self.file.seek(SeekFrom::End(0))?;
        let until = Instant::now() + LOOK_EVERY;
        hash(&self.file, hasher, end, || Instant::now() < until)?;
        self.noted.seen = Some((hasher.count(), hasher.finalize().to_string()));
        self.hasher.take_if(|hasher| hasher.count() >= end);
        Ok(true)
    }

    fn has_changed(&self) -> io::Result<bool> {
        let Some((bytes, digest)) = &self.noted.seen else { return Ok(false) };
        let mut hasher = blake3::Hasher::new();
        hash(&self.file, &mut hasher, *bytes, || true)?;
        Ok(hasher.finalize().to_string() != *digest)
    }
}

/// Goes on from what `hasher` has had, to `end` at most.
fn hash(
    file: &File,
    hasher: &mut blake3::Hasher,
    end: u64,
    goes_on: impl Fn() -> bool,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES + ALIGNMENT];
    let start = buffer.as_ptr().align_offset(ALIGNMENT);
    while hasher.count() < end && goes_on() {
        let length = (end - hasher.count()).min(CHUNK_BYTES as u64) as usize;
        let chunk = &mut buffer[start..start + length];
        file.read_exact_at(chunk, hasher.count())?;
        hasher.update(chunk);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::storage::shared::SharedFile;

    #[test]
    fn a_check_that_has_failed_fails_again() {
        let folder = tempfile::tempdir().unwrap();
        let [path, other] = ["image", "other"].map(|name| folder.path().join(name));
        [&path, &other].iter().for_each(|it| std::fs::write(it, "").unwrap());
        let watched = SharedFile::find(&path, 7).unwrap().watch().unwrap().unwrap();
        let mut disks = Disks::new(ProtectionMode::Full);
        disks.files.push((Custody::default(), watched));
        std::fs::rename(&other, &path).unwrap();
        for is_last in [false, true] {
            let found = disks.check(Stream::default(), is_last).err().map(|it| it.to_string());
            assert_eq!(found, Some(doubt(&path, Doubt::Replaced).to_string()));
        }
    }

    #[test]
    fn a_device_that_changes_after_it_was_read_or_is_read_late_is_not_rolled_back() {
        // The age of the checkpoint, whether a later QEMU writes, and the doubt.
        for (seconds, is_written, why) in [
            (1, true, None),
            (8, false, None),
            (8, true, Some(Doubt::Written)),
            (30, false, Some(Doubt::Unwatched)),
        ] {
            let file = tempfile::tempfile().unwrap();
            file.set_len(2 * CHUNK_BYTES as u64 + 512).unwrap();
            let noted = SharedDevice::new("lun".as_ref(), "lun", false, false);
            let mut disks = Disks::new(ProtectionMode::Full);
            disks.devices.push(Device { file: file.try_clone().unwrap(), noted, hasher: None });
            let checkpoint = Instant::now().checked_sub(Duration::from_secs(seconds));
            let stream = Stream { checkpoint, ..Stream::default() };
            while disks.read(stream, false).unwrap() {}
            file.write_all_at(&[is_written.into()], 2 * CHUNK_BYTES as u64).unwrap();
            let found = disks.check(stream, false).err().map(|error| error.to_string());
            assert_eq!(found, why.map(|why| format!("lun {why}")), "{seconds} s");
        }
    }
}

//! What the files around a VM's disks tell. All calls block.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rackferry_agent_core::chains::Merge;

use crate::host::files::look_again;
use crate::host::storage::blocks::{Blocks, Parts};
use crate::host::storage::users::permitted;
use crate::host::storage::version::{Version, changed};
use crate::host::storage::{blank, image};

/// A sample has so many pieces of a file.
const PIECES: u64 = 64;
const PIECE_BYTES: u64 = 16 << 10;
pub const SAMPLE_BYTES: u64 = PIECES * PIECE_BYTES;
/// The subfolders of a folder are searched if there are no more than these.
const SUBFOLDERS: usize = 32;
/// Two images are compared for no longer.
const COMPARED_FOR: Duration = Duration::from_secs(8);
/// A file that was made or changed within this time may be incomplete.
const SETTLED_AFTER: Duration = Duration::from_secs(3);
const REMEMBERED: usize = 256;

/// What was read from files or folders that have not changed since. Definitions are read every 30 s,
/// and many VMs have one base and one folder.
pub struct Memo<T>(Mutex<BTreeMap<PathBuf, (Version, T)>>);

impl<T: Clone> Memo<T> {
    pub const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    pub fn get(&self, path: &Path, read: fn(&Path) -> io::Result<T>) -> io::Result<T> {
        let about = metadata(path)?;
        let version = Version::strict(&about);
        if let Some((_, known)) = self.0.lock().get(path).filter(|(was, _)| *was == version) {
            return Ok(known.clone());
        }
        let is_settled = changed(&about).elapsed().is_ok_and(|age| age > SETTLED_AFTER);
        let found = read(path)?;
        if is_settled {
            let mut all = self.0.lock();
            if all.len() >= REMEMBERED {
                all.pop_first();
            }
            all.insert(path.to_owned(), (version, found.clone()));
        }
        Ok(found)
    }
}

/// A file that may be an image.
#[derive(Clone, Debug)]
pub struct Neighbour {
    pub path: PathBuf,
    /// The image that its header names.
    base: Option<PathBuf>,
    pub disk_bytes: u64,
}

pub fn metadata(path: &Path) -> io::Result<Metadata> {
    permitted(|| fs::metadata(path))
}

pub fn is_same_file(one: &Path, other: &Path) -> bool {
    let key = |path| metadata(path).map(|it| (it.dev(), it.ino())).ok();
    key(one).is_some_and(|it| Some(it) == key(other))
}

/// The size of the disk in an image.
pub fn disk_bytes(image: &File) -> io::Result<u64> {
    if image::is_qcow2(image)? { blank::qcow2_bytes(image) } else { Ok(image.metadata()?.len()) }
}

/// Where an operator is likely to put a snapshot or a copy of an image: in its folder, and if the
/// search `is_wide`, in the folders below, above and beside that on the same file system.
pub fn folders_around(image: &Path, is_wide: bool) -> io::Result<Vec<PathBuf>> {
    let real = permitted(|| fs::canonicalize(image))?;
    let device = metadata(&real)?.dev();
    let mut all =
        Vec::from_iter(image.parent().into_iter().chain(real.parent()).map(Path::to_owned));
    let is_near = |folder: &Path| metadata(folder).is_ok_and(|it| it.dev() == device);
    for folder in real.ancestors().skip(1).take(2).filter(|it| is_wide && is_near(it)) {
        // The image's own folder is listed again, and reports what fails.
        let entries = permitted(|| fs::read_dir(folder)).into_iter().flatten().flatten();
        let below = entries.filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()));
        let below = Vec::from_iter(below.map(|it| it.path()).take(SUBFOLDERS + 1));
        if below.len() <= SUBFOLDERS {
            all.extend(below.into_iter().filter(|it| is_near(it)));
        }
        all.push(folder.to_owned());
    }
    Ok(all)
}

/// The files of a folder, except Rackferry's copies. A file that neither the agent nor a QEMU can
/// read is no VM's disk.
pub fn neighbours(folder: &Path) -> io::Result<Vec<Neighbour>> {
    let mut all = Vec::new();
    for entry in permitted(|| fs::read_dir(folder))? {
        let entry = entry?;
        let is_ours = entry.file_name().to_string_lossy().contains(".rackferry-");
        if is_ours || !entry.file_type().is_ok_and(|kind| kind.is_file()) {
            continue;
        }
        all.extend(look_again(|| neighbour(entry.path()))?);
    }
    Ok(all)
}

fn neighbour(path: PathBuf) -> io::Result<Option<Neighbour>> {
    let Ok(file) = image::open(&path) else { return Ok(None) };
    let Ok(disk_bytes) = disk_bytes(&file) else { return Ok(None) };
    let base = if image::is_qcow2(&file)? { image::base_path(&file, &path)? } else { None };
    Ok(Some(Neighbour { path, base, disk_bytes }))
}

/// Those of these files that are based on a disk, directly or through each other.
pub fn overlays(disk: &Path, files: &[Neighbour]) -> Vec<PathBuf> {
    let mut found = vec![disk.to_owned()];
    let mut next = 0;
    while let Some(lower) = found.get(next).cloned() {
        next += 1;
        let real = permitted(|| fs::canonicalize(&lower)).unwrap_or_else(|_| lower.clone());
        // A header may name storage that hangs, so only a file of the right name is looked at.
        let is_it = |base: &PathBuf| {
            [&lower, &real].iter().any(|it| it.file_name() == base.file_name())
                && is_same_file(base, &lower)
        };
        for file in files.iter().filter(|file| file.base.as_ref().is_some_and(is_it)) {
            if !found.contains(&file.path) {
                found.push(file.path.clone());
            }
        }
    }
    found.split_off(1)
}

/// A digest of evenly spread pieces of a file, or of all of a small one.
pub fn sample(path: &Path) -> io::Result<String> {
    let file = image::open(path)?;
    let bytes = file.metadata()?.len();
    let step = (bytes / PIECES).max(PIECE_BYTES);
    let mut hasher = blake3::Hasher::new();
    let mut piece = vec![0; PIECE_BYTES as usize];
    for at in (0..PIECES).map(|number| number * step).take_while(|at| *at < bytes) {
        let piece = &mut piece[..PIECE_BYTES.min(bytes - at) as usize];
        file.read_exact_at(piece, at)?;
        hasher.update(piece);
    }
    Ok(hasher.finalize().to_hex()[..32].to_owned())
}

/// Compares the blocks that an overlay has itself with those of a lower image. What cannot be read
/// proves nothing.
pub fn merge(overlay: &Path, lower: &Path) -> Merge {
    const PART_BYTES: u64 = 64 << 10;
    let (Ok(upper), Ok(lower)) = (Blocks::open(overlay), Blocks::open(lower)) else {
        return Merge::Unproved;
    };
    if !upper.is_readable() || !lower.is_readable() {
        return Merge::Unproved;
    }
    let began = Instant::now();
    let mut found = Merge::Empty;
    let [mut above, mut below] = [(); 2].map(|()| vec![0; PART_BYTES as usize]);
    let compare = |part: Range<u64>| -> io::Result<()> {
        if began.elapsed() > COMPARED_FOR {
            return Err(ErrorKind::TimedOut.into());
        }
        let is_below = lower.has(part.start)?;
        if is_below && found == Merge::Unproved {
            return Ok(());
        }
        let length = (part.end - part.start) as usize;
        let (above, below) = (&mut above[..length], &mut below[..length]);
        above.fill(0);
        below.fill(0);
        upper.lay_over(part.start, above)?;
        lower.lay_over(part.start, below)?;
        if !is_below && above.iter().any(|byte| *byte != 0) {
            found = Merge::Unfinished;
            // Nothing else can change the result.
            return Err(ErrorKind::Interrupted.into());
        }
        found = if is_below && above == below { Merge::Whole } else { Merge::Unproved };
        Ok(())
    };
    let visited =
        upper.each_own_part(Parts { bytes: PART_BYTES, with_zeros: true }, |_| false, compare);
    if visited.is_ok() || found == Merge::Unfinished { found } else { Merge::Unproved }
}

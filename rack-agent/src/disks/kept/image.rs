//! One image of a kept copy: how it is set aside when its pair ends, and gets its name back for a
//! boot (decisions 77 and 127).
//!
//! **Invariant:** an image that somebody else has written is neither renamed nor given the rest of
//! its last checkpoint. It boots only if an operator has given it the name of its disk.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use rackferry_agent_core::disks::{Against, Copy, Name, Whose};

use crate::disks::{DiskError, Disks, IMAGE_LIMIT};
use crate::host::files::{unless_missing, with_suffix};
use crate::host::storage::folder::{self, Done, Files, Proofs, proof};
use crate::host::storage::image;
use crate::host::storage::lock::is_busy;
use crate::host::storage::version::{ImageMark, Version, changed};

/// A QEMU that loses its agent has closed its images within this.
pub const CLOSED_WITHIN: Duration = Duration::from_secs(2);

/// What shows that nobody has written a kept image.
#[derive(Clone, Copy, Debug)]
pub enum Seal {
    /// The image had this version after the agent's last write.
    Version(Version),
    /// Older agents have sealed nothing, but have stored the note at this time, after their last
    /// write.
    NotedAt(SystemTime),
    Missing,
}

impl Seal {
    /// Whether the image may boot, or lose the name of its disk.
    pub fn holds(self, about: &Metadata) -> bool {
        let (made, written) = (about.created().ok(), about.modified().ok());
        match self {
            Self::Version(version) => version.matches(about),
            Self::NotedAt(noted) => made <= written && written <= Some(noted),
            Self::Missing => false,
        }
    }

    /// Whether the image may be deleted. Without a version, any change to its file forbids that.
    fn allows_deletion(self, about: &Metadata) -> bool {
        match self {
            Self::NotedAt(noted) => changed(about) <= noted,
            _ => self.holds(about),
        }
    }
}

/// An image of a pair's copy.
#[derive(Clone)]
pub struct KeptImage {
    /// The name of its disk.
    pub path: PathBuf,
    /// Follows that name while the image is kept.
    pub suffix: String,
    /// Earlier agents have noted no marks.
    pub mark: Option<ImageMark>,
}

impl KeptImage {
    /// Whether this is the noted file.
    pub fn is(&self, about: &Metadata) -> bool {
        self.mark.is_some_and(|mark| mark.matches(about))
    }

    fn run(
        &self,
        parent: &File,
        file: &Path,
        copy: Copy,
        proofs: &impl Proofs,
    ) -> io::Result<Done> {
        let files = Files::new(parent).at(Name::Disk, file);
        files.at(Name::Aside, with_suffix(file, &self.suffix)).run(copy, proofs)
    }

    /// The version of the image, if it is the noted file under either of its names.
    pub async fn version(self, disks: &Disks, vm: &str) -> Result<Option<Version>, DiskError> {
        let path = self.path.clone();
        let find = move |parent: &File, file: &Path| {
            let named = folder::metadata(parent, file)?;
            let kept = folder::metadata(parent, &with_suffix(file, &self.suffix))?;
            Ok([named, kept].iter().flatten().find(|it| self.is(it)).map(Version::of))
        };
        disks.in_folder(vm, &path, find).await
    }

    /// Says why somebody else seems to have taken the image for a disk. `journal` is that of a backup.
    pub async fn foreign_use(
        self,
        disks: &Disks,
        vm: &str,
        journal: Option<Journal>,
    ) -> Result<Option<String>, DiskError> {
        let (mark, started) = (self.mark, disks.started);
        let look = move |parent: &File, file: &Path| {
            let lock = match folder::lock(parent, file, Against::Writers) {
                Err(why) if is_busy(&why) => return Ok(Some(why.to_string())),
                lock => lock?,
            };
            let Some((lock, journal)) = lock.zip(journal) else { return Ok(None) };
            let about = lock.metadata()?;
            // The backup's own QEMU may have closed an image with lazy refcounts at any later time.
            let is_later = !lock.is_written_on_close()?
                && mark.is_some_and(|it| it.is_same_file(&about))
                && journal.precedes(&about, started)?;
            Ok(is_later.then(|| "it was written after the backup's last checkpoint".to_owned()))
        };
        disks.in_folder(vm, &self.path, look).await
    }

    /// Renames the image of a pair that has ended, unless another file has taken its name. `older`
    /// is the seal of the kept image that it replaces. May be repeated.
    pub async fn keep(self, disks: &Disks, vm: &str, older: Seal) -> Result<(), DiskError> {
        let path = self.path.clone();
        let keep = move |parent: &File, file: &Path| match folder::metadata(parent, file)? {
            Some(_) => self.run(parent, file, Copy::Kept, &Ended { mark: self.mark, older }),
            None => Ok(Done::default()),
        };
        for (file, why) in disks.in_folder(vm, &path, keep).await?.spared {
            disks.spare(vm, &path.with_file_name(file), why).await;
        }
        Ok(())
    }

    /// Gives the image the name of its disk. False if it has that name already, and somebody has
    /// written it. May be repeated.
    pub async fn bring_back(self, disks: &Disks, vm: &str, seal: Seal) -> Result<bool, DiskError> {
        Ok(self.follow(disks, vm, Copy::Recovered, seal, Ok).await?.spared.is_empty())
    }

    /// Undoes [`Self::bring_back`].
    pub async fn put_aside(self, disks: &Disks, vm: &str, seal: Seal) -> Result<(), DiskError> {
        self.follow(disks, vm, Copy::Kept, seal, |done: Done| proof(done.strict()?)).await
    }

    async fn follow<T: Send + 'static>(
        self,
        disks: &Disks,
        vm: &str,
        copy: Copy,
        seal: Seal,
        judge: fn(Done) -> io::Result<T>,
    ) -> Result<T, DiskError> {
        let path = self.path.clone();
        let run = move |parent: &File, file: &Path| {
            judge(self.run(parent, file, copy, &Sealed { image: &self, seal })?)
        };
        disks.in_folder(vm, &path, run).await
    }
}

/// The proofs for an image whose pair has just ended.
struct Ended {
    mark: Option<ImageMark>,
    older: Seal,
}

impl Proofs for Ended {
    fn whose(&self, name: Name, about: &Metadata) -> Whose {
        match name {
            Name::Disk if self.mark.is_none_or(|it| it.is_same_file(about)) => Whose::Copy,
            Name::Disk => Whose::Foreign,
            _ => Whose::Forerunner,
        }
    }

    fn prove(&self, name: Name, about: &Metadata) -> io::Result<()> {
        match self.whose(name, about) {
            // `KeptImage::foreign_use` has looked for writes to all images of the copy.
            Whose::Copy => Ok(()),
            Whose::Forerunner => proof(self.older.allows_deletion(about)),
            Whose::Foreign => Err(io::Error::other("it has replaced the image of a pair")),
        }
    }
}

/// The proofs for an image that has been kept.
struct Sealed<'a> {
    image: &'a KeptImage,
    seal: Seal,
}

impl Sealed<'_> {
    fn check_kept(&self, kept: &Path, about: &Metadata) -> Result<()> {
        ensure!(self.image.is(about), "was deleted, replaced or truncated");
        let path = &self.image.path;
        let by_hand = || format!("to boot it as it is, rename it to {path:?} and recover again");
        ensure!(self.seal.holds(about), "was written after it was kept; {}", by_hand());
        // The boot reports a base that is missing.
        for base in image::chain(kept).unwrap_or_default().images {
            let is_older = fs::metadata(&base)?.modified()? <= about.modified()?;
            ensure!(is_older, "is older than its base {}; {}", base.display(), by_hand());
        }
        Ok(())
    }
}

impl Proofs for Sealed<'_> {
    fn whose(&self, _: Name, about: &Metadata) -> Whose {
        if self.image.is(about) { Whose::Copy } else { Whose::Foreign }
    }

    fn prove(&self, name: Name, about: &Metadata) -> io::Result<()> {
        if name == Name::Disk {
            return proof(self.seal.holds(about));
        }
        let kept = with_suffix(&self.image.path, &self.image.suffix);
        let checked = self.check_kept(&kept, about);
        checked.map_err(|why| io::Error::other(format!("its copy {} {why:#}", kept.display())))
    }
}

/// The journal of a backup, which touches it before and after the writes of each checkpoint.
#[derive(Clone)]
pub struct Journal {
    pub path: PathBuf,
    /// The journal of an encrypted backup does not show when a checkpoint is being stored.
    pub is_encrypted: bool,
}

impl Journal {
    /// Whether an image was written after its backup had ended, and before this agent `started`.
    /// Blocks.
    fn precedes(&self, image: &Metadata, started: SystemTime) -> io::Result<bool> {
        let Some(journal) = unless_missing(File::open(&self.path))? else { return Ok(false) };
        let touched = changed(&journal.metadata()?);
        let is_storing = journal.metadata()?.len() == 0 || has_checkpoint(&journal)?;
        let ended =
            touched + if is_storing || self.is_encrypted { IMAGE_LIMIT } else { CLOSED_WITHIN };
        // The image's ctime says nothing, as libvirt changes its owner. But `cp -p` sets the other
        // time back to before the image was made.
        let modified = image.modified()?;
        let is_restored = image.created().is_ok_and(|created| modified < created);
        Ok(touched < started && (modified > ended || is_restored))
    }
}

/// Whether a journal has writes that its images may lack. It begins with a hash for as long as its
/// checkpoint is being stored. Blocks.
pub fn has_checkpoint(journal: &File) -> io::Result<bool> {
    let mut hash = [0; blake3::OUT_LEN];
    let read = journal.read_at(&mut hash, 0)?;
    Ok(hash[..read].iter().any(|byte| *byte != 0))
}

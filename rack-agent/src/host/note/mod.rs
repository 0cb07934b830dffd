//! Notes: the small files in the state directory by which an agent tells the next one what it has
//! begun. [`kinds`] declares each note's name, its durability, and what it means if it cannot be
//! read. The module that uses a note gives it a type:
//!
//! ```text
//! const LATCHED: Note<()> = Note::mark(&kinds::LATCHED);
//! LATCHED.at(vm_dir).write(&())?;
//! const REPLICA: Note<ReplicaNote> = Note::json(&kinds::REPLICA);
//! REPLICA.of(state_dir, "web").read()?
//! ```
//!
//! A note is replaced as a whole, so the agent may be killed at any time. All calls but
//! [`NoteFile::save`] and [`NoteFile::discard`] block.

pub mod kinds;
mod order;
#[cfg(test)]
mod tests;

use std::fmt::Display;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::order::Turn;
use super::files::{names_in, unless_missing, with_suffix};
use crate::metrics::Fallback;

const MODE: u32 = 0o600;
const FOLDER_MODE: u32 = 0o700;

/// What is declared of a note.
#[derive(Debug)]
pub struct Kind {
    /// Begins with `STATE/`, the state directory, or with `VM/`, the folder of a VM. A `*` stands for
    /// the names of several notes in a folder of their own.
    pub path: &'static str,
    pub durability: Durability,
    pub unreadable: Unreadable,
    /// What the note says, in the words of docs/internals/files.md.
    pub content: &'static str,
}

/// What a power cut cannot undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Nothing is flushed: the note is about a process, which the power cut ends too.
    Nothing,
    /// A note that was written stays, but one that was removed may come back.
    Write,
    /// A note that was written stays, and one that was removed stays away.
    WriteAndRemoval,
}

/// What follows if a note can neither be read nor be shown to be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unreadable {
    /// The step that needs its content fails. To all others the note is there.
    Fails,
    /// The note is a guard, and holds. Nobody needs more of it than that.
    Holds,
    /// The note counts as absent, with a warning. This is only for a note whose absence is the
    /// careful answer, never for one that guards a VM or a disk.
    Absent,
}

/// A note cannot be read, written or removed.
#[derive(Debug, thiserror::Error)]
#[error("cannot use {}", path.display())]
pub struct NoteError {
    pub path: PathBuf,
    pub source: io::Error,
}

impl From<NoteError> for io::Error {
    fn from(error: NoteError) -> Self {
        Self::new(error.source.kind(), rackferry_text::causes(&error))
    }
}

/// A kind of note with the type and the format of its content.
#[derive(Debug)]
pub struct Note<T> {
    kind: &'static Kind,
    encode: fn(&T) -> io::Result<Vec<u8>>,
    decode: fn(Vec<u8>) -> io::Result<T>,
}

impl Note<()> {
    /// An empty file.
    #[must_use]
    pub const fn mark(kind: &'static Kind) -> Self {
        Self { kind, encode: |()| Ok(Vec::new()), decode: |_| Ok(()) }
    }
}

impl Note<String> {
    #[must_use]
    pub const fn text(kind: &'static Kind) -> Self {
        Self {
            kind,
            encode: |text| Ok(text.clone().into_bytes()),
            decode: |bytes| String::from_utf8(bytes).map_err(io::Error::other),
        }
    }
}

impl<T: Serialize + DeserializeOwned> Note<T> {
    /// JSON in one line.
    #[must_use]
    pub const fn json(kind: &'static Kind) -> Self {
        Self {
            kind,
            encode: |value| Ok(serde_json::to_vec(value)?),
            decode: |bytes| Ok(serde_json::from_slice(&bytes)?),
        }
    }

    /// JSON with indentation.
    #[must_use]
    pub const fn pretty_json(kind: &'static Kind) -> Self {
        Self { encode: |value| Ok(serde_json::to_vec_pretty(value)?), ..Self::json(kind) }
    }
}

impl<T> Note<T> {
    /// The one note of this kind in `folder`: the state directory, or the folder of a VM.
    pub fn at(&self, folder: impl AsRef<Path>) -> NoteFile<T> {
        debug_assert!(!self.kind.is_one_of_several(), "{} needs a name", self.kind.path);
        self.file(folder.as_ref().join(self.kind.relative_path()))
    }

    /// The note that has `name` for its `*`. No name leads out of the folder of its kind.
    pub fn of(&self, state_dir: &Path, name: impl Display) -> NoteFile<T> {
        debug_assert!(self.kind.is_one_of_several(), "{} takes no name", self.kind.path);
        let name = name.to_string().replace('/', "%2F");
        self.file(state_dir.join(self.kind.relative_path().replace('*', &name)))
    }

    /// The names that [`Note::of`] finds a note for.
    pub fn names(&self, state_dir: &Path) -> Result<Vec<String>, NoteError> {
        let (folder, pattern) = self.kind.relative_path().rsplit_once('/').unwrap_or_default();
        let (before, after) = pattern.split_once('*').unwrap_or_default();
        let path = state_dir.join(folder);
        let files = names_in(&path).map_err(|source| NoteError { path, source })?;
        let names = files.iter().filter_map(|file| file.strip_prefix(before)?.strip_suffix(after));
        Ok(names.map(str::to_owned).collect())
    }

    /// All notes of this kind, with their names.
    pub fn read_all(&self, state_dir: &Path) -> Result<Vec<(String, T)>, NoteError> {
        let mut all = Vec::new();
        for name in self.names(state_dir)? {
            all.extend(self.of(state_dir, &name).read()?.map(|content| (name, content)));
        }
        Ok(all)
    }

    fn file(&self, path: PathBuf) -> NoteFile<T> {
        NoteFile { note: Self { ..*self }, path }
    }
}

/// The place of one note, whether that exists or not.
#[derive(Debug)]
pub struct NoteFile<T> {
    note: Note<T>,
    path: PathBuf,
}

impl<T> NoteFile<T> {
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its content; none if the note is absent.
    pub fn read(&self) -> Result<Option<T>, NoteError> {
        match self.unless_absent(unless_missing(fs::read(&self.path)))? {
            Some(bytes) => self.unless_absent((self.note.decode)(bytes).map(Some)),
            None => Ok(None),
        }
    }

    /// The content of a note that must be there.
    pub fn require(&self) -> Result<T, NoteError> {
        let read = fs::read(&self.path).and_then(self.note.decode);
        read.map_err(|source| self.failed(source))
    }

    /// Whether the note counts as present.
    #[must_use]
    pub fn exists(&self) -> bool {
        let found = self.path.try_exists().map(|is_there| is_there.then_some(()));
        !matches!(self.unless_absent(found), Ok(None))
    }

    /// Whether the note counts as present with this content.
    #[must_use]
    pub fn says(&self, content: &T) -> bool
    where
        T: PartialEq,
    {
        self.read().map_or(true, |found| found.as_ref() == Some(content))
    }

    /// Creates or replaces the note.
    pub fn write(&self, content: &T) -> Result<(), NoteError> {
        let bytes = (self.note.encode)(content);
        let written =
            bytes.and_then(|bytes| self.turn().now(|| self.note.kind.write(&self.path, &bytes)));
        written.map_err(|source| self.failed(source))
    }

    /// [`NoteFile::write`] on a thread that may block. Once polled it is carried out, but never
    /// after a later change of the note.
    pub async fn save(&self, content: &T) -> Result<(), NoteError> {
        let bytes = (self.note.encode)(content).map_err(|source| self.failed(source))?;
        let (kind, path) = (self.note.kind, self.path.clone());
        let written = self.turn().in_background(move || kind.write(&path, &bytes)).await;
        written.map_err(|source| self.failed(source))
    }

    /// [`NoteFile::remove`] in the way of [`NoteFile::save`].
    pub async fn discard(&self) -> Result<bool, NoteError> {
        let (kind, path) = (self.note.kind, self.path.clone());
        let removed = self.turn().in_background(move || kind.remove(&path)).await;
        removed.map_err(|source| self.failed(source))
    }

    /// Removes the note, and says whether there was one.
    pub fn remove(&self) -> Result<bool, NoteError> {
        self.turn().now(|| self.note.kind.remove(&self.path)).map_err(|source| self.failed(source))
    }

    /// Turns the note into another one in one durable step. Its time of modification stays.
    pub fn rename_to(&self, other: &Self) -> Result<(), NoteError> {
        let rename = || {
            other.note.kind.make_folder_of(&other.path)?;
            fs::rename(&self.path, &other.path)?;
            flush_folder_of(&other.path).and_then(|()| flush_folder_of(&self.path))
        };
        self.turn().now(|| other.turn().now(rename)).map_err(|source| other.failed(source))
    }

    fn turn(&self) -> Turn {
        Turn::of(&self.path)
    }

    /// Gives a failed look at the note the meaning that its kind declares.
    fn unless_absent<U>(&self, look: io::Result<Option<U>>) -> Result<Option<U>, NoteError> {
        match look.map_err(|source| self.failed(source)) {
            Err(error) if self.note.kind.unreadable == Unreadable::Absent => {
                Fallback::NoteUnread.report("", rackferry_text::causes(&error));
                Ok(None)
            }
            look => look,
        }
    }

    fn failed(&self, source: io::Error) -> NoteError {
        NoteError { path: self.path.clone(), source }
    }
}

impl Kind {
    fn relative_path(&self) -> &'static str {
        self.path.split_once('/').unwrap_or_default().1
    }

    fn is_one_of_several(&self) -> bool {
        self.path.contains('*')
    }

    /// The folder of a VM is never made here: it would come back without its status.
    fn make_folder_of(&self, path: &Path) -> io::Result<()> {
        if let Some(folder) = path.parent().filter(|it| self.is_one_of_several() && !it.is_dir()) {
            DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(folder)?;
            flush_folder_of(folder)?;
        }
        Ok(())
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.make_folder_of(path)?;
        if self.durability != Durability::Nothing {
            return rackferry_text::file::replace(path, bytes, MODE);
        }
        let new = with_suffix(path, ".new");
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(MODE).open(&new)?.write_all(bytes)?;
        fs::rename(new, path)
    }

    fn remove(&self, path: &Path) -> io::Result<bool> {
        // A read-only file system refuses to remove even what is not there.
        let was_there =
            path.try_exists().unwrap_or(true) && unless_missing(fs::remove_file(path))?.is_some();
        if self.durability == Durability::WriteAndRemoval && was_there {
            flush_folder_of(path)?;
        }
        Ok(was_there)
    }
}

fn flush_folder_of(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

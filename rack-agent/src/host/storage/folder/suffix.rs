//! Every name that the agent derives from that of an image. docs/internals/files.md explains them.

use std::fmt::{self, Display};
use std::path::{Path, PathBuf};

use crate::host::files::with_suffix;

/// What follows the name of a disk in the name of another file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suffix {
    /// A copy that arrives. Its name also begins with a dot.
    Unfinished,
    /// A placeholder that is being made. Its name also begins with a dot.
    Blank,
    /// A file that is copied byte for byte, and is not whole yet. Its name also begins with a dot.
    Unnamed,
    /// An image or a placeholder that is about to be deleted. Its name also begins with a dot.
    Doomed,
    /// Blocks that were sent ahead. The name begins with a dot, and has a hash for that of the image.
    Prepared,
    /// The image of a VM that has left, with the number of its migration.
    Left,
    /// The kept copy of a backup.
    Backup,
    /// The kept copy of a replaced primary.
    Stale,
    /// A stale image that may have confirmed writes, with the number of its pair.
    Unmerged,
    /// An image of a kept copy that has lost another one.
    Partial,
    /// The journal of a backup, with the number of its pair.
    Journal,
    /// A backup's copy of a shared image, with the number of its pair.
    Copy,
    /// Such a copy once its swap has begun.
    Next,
    /// A second name by which the agent tries whether the storage has hard links.
    Link,
    /// A backup's copy of a block device, with the index of the device.
    Device,
    /// The UEFI variables or the TPM that a host had for a domain before it got newer ones.
    Replaced,
    /// A mark that a domain has got other disks, with the name of the domain.
    Changed,
}

impl Suffix {
    pub const fn text(self) -> &'static str {
        match self {
            Self::Unfinished => ".rackferry-new",
            Self::Blank => ".rackferry-blank",
            Self::Unnamed => ".rackferry-unnamed",
            Self::Doomed => ".rackferry-doomed",
            Self::Prepared => ".rackferry-prepared",
            Self::Left => ".rackferry-left-",
            Self::Backup => ".rackferry-backup",
            Self::Stale => ".rackferry-stale",
            Self::Unmerged => ".rackferry-stale-",
            Self::Partial => ".rackferry-partial",
            Self::Journal => ".rackferry-journal-",
            Self::Copy => ".rackferry-copy-",
            Self::Next => ".rackferry-next-",
            Self::Link => ".rackferry-link",
            Self::Device => ".rackferry-device-",
            Self::Replaced => ".rackferry-replaced",
            Self::Changed => ".rackferry-changed-",
        }
    }

    /// Whether the name of a file has any of the suffixes.
    pub fn is_in(file: &Path) -> bool {
        file.file_name().is_some_and(|name| name.to_string_lossy().contains(".rackferry-"))
    }

    /// Whether a name is hidden, and ends with this suffix.
    pub fn hides(self, name: &Path) -> bool {
        name.to_str().is_some_and(|it| it.starts_with('.') && it.ends_with(self.text()))
    }

    /// What precedes the suffix in a name; none for a hidden file, which has never been a disk.
    pub fn original(name: &Path) -> Option<&Path> {
        let (original, _) = name.to_str()?.rsplit_once(".rackferry-")?;
        (!original.is_empty() && !original.starts_with('.')).then_some(original.as_ref())
    }

    /// The name of such a file beside an image.
    pub fn of(self, image: &Path) -> PathBuf {
        /// A name must stay within 255 bytes. Where `+` tells namesakes apart, it may be cut.
        const CUT_BYTES: usize = 225;
        let name = image.file_name().unwrap_or_default().to_string_lossy();
        let hidden = |name: &str| image.with_file_name(format!(".{name}{self}"));
        match self {
            Self::Unfinished | Self::Blank | Self::Prepared => hidden(&name),
            Self::Doomed | Self::Unnamed => hidden(&name[..name.floor_char_boundary(CUT_BYTES)]),
            _ => with_suffix(image, self.text()),
        }
    }

    /// The name of such a file beside an image, for the suffixes that a number or a name follows.
    pub fn numbered(self, image: &Path, number: impl Display) -> PathBuf {
        with_suffix(&self.of(image), &number.to_string())
    }
}

impl Display for Suffix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

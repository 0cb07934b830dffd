//! Backing files of qcow2 images, found as QEMU finds them. Their names are in headers, which may
//! come from anywhere: only plain files and block devices are opened.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, openat};

use super::users::permitted;
use crate::host::own_path;

/// Bytes of an image that are read for its header.
pub(crate) const HEADER_BYTES: usize = 64 << 10;
/// Images in a chain that are looked at: one that is its own base has no end.
const CHAIN_MAX: usize = 64;
const MAGIC: &[u8] = b"QFI\xfb";
/// Header extension that has the format of the base.
pub(super) const BACKING_FORMAT: u32 = 0xe279_2aca;
/// The one that names the file with the contents, if they are not in the image.
pub(super) const DATA_FILE: u32 = 0x4441_5441;
/// The one that leads to the bitmaps.
const BITMAPS: u32 = 0x2385_2875;
const SNAPSHOT_COUNT_AT: usize = 60;

/// The image that another one is based on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Base {
    pub path: PathBuf,
    /// QEMU's name of its format.
    pub format: String,
    /// It is a block device: QEMU has another driver for it.
    pub is_device: bool,
}

/// The images behind an image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// The nearest one first, up to the last one that is there.
    pub images: Vec<PathBuf>,
    /// The one that cannot be read, and why.
    pub broken: Option<(PathBuf, String)>,
}

/// What a header says of the base.
#[derive(Debug, PartialEq, Eq)]
struct Written {
    name: PathBuf,
    format: Option<String>,
}

/// The base of an open qcow2 image, if its header has a relative name: QEMU, which is given the
/// image by a number, could not tell where that leads. Blocks.
pub(crate) fn relative_base(image: &File, path: &Path) -> io::Result<Option<Base>> {
    let Some(Written { name, format }) = base_of(image)? else { return Ok(None) };
    if name.is_absolute() {
        return Ok(None);
    }
    let path = beside(path, &name);
    // QEMU says what is wrong with a base that cannot be opened.
    let base = open(&path).ok();
    let is_device = match &base {
        Some(base) => base.metadata()?.file_type().is_block_device(),
        None => false,
    };
    let format = match (format, base) {
        (Some(format), _) => format,
        (None, Some(base)) if is_qcow2(&base)? => "qcow2".to_owned(),
        _ => "raw".to_owned(),
    };
    Ok(Some(Base { path, format, is_device }))
}

/// The base of an image that has this path, or will have it. Fails if the image needs more than
/// that file. Blocks.
pub(crate) fn sole_base(image: &File, path: &Path) -> io::Result<Option<PathBuf>> {
    let header = first(image)?;
    if !header.starts_with(MAGIC) {
        return Ok(None);
    }
    if names_data_file(&header) {
        return Err(io::Error::other("it has an external data file"));
    }
    match written(&header) {
        Some(base) => Ok(Some(beside(path, &base.name))),
        None if !names_base(&header) => Ok(None),
        None => Err(io::Error::other("its base is no file")),
    }
}

/// Whether these first bytes of an image name a base of any kind.
pub(crate) fn names_base(header: &[u8]) -> bool {
    header.starts_with(MAGIC) && header.get(8..16) != Some(&[0; 8])
}

/// Whether these first bytes of an image name an external data file.
pub(crate) fn names_data_file(header: &[u8]) -> bool {
    header.starts_with(MAGIC) && extension(header, DATA_FILE).is_some()
}

/// The file that the header of an image at this path names as its base. Blocks.
pub(crate) fn base_path(image: &File, path: &Path) -> io::Result<Option<PathBuf>> {
    Ok(base_of(image)?.map(|base| beside(path, &base.name)))
}

/// Whether a file is a qcow2 image. Blocks.
pub(crate) fn is_qcow2(file: &File) -> io::Result<bool> {
    let mut magic = [0; MAGIC.len()];
    Ok(file.read_at(&mut magic, 0)? == magic.len() && magic == *MAGIC)
}

/// False only for a qcow2 image without snapshots and bitmaps. Blocks.
pub(crate) fn has_extras(image: &File) -> io::Result<bool> {
    let header = first(image)?;
    Ok(!header.starts_with(MAGIC)
        || number(&header, SNAPSHOT_COUNT_AT) != Some(0)
        || extension(&header, BITMAPS).is_some())
}

/// All images behind a qcow2 image. Blocks.
pub(crate) fn chain(path: &Path) -> io::Result<Chain> {
    let mut chain = Chain::default();
    let mut base = base_of(&open(path)?)?.map(|base| (beside(path, &base.name), base.format));
    while let Some((path, format)) = base {
        if chain.images.len() == CHAIN_MAX {
            chain.broken = Some((path, format!("behind {CHAIN_MAX} others")));
            break;
        }
        let is_chained = format.is_none_or(|format| format == "qcow2");
        let next =
            open(&path).and_then(|image| if is_chained { base_of(&image) } else { Ok(None) });
        match next {
            Ok(next) => {
                base = next.map(|base| (beside(&path, &base.name), base.format));
                chain.images.push(path);
            }
            Err(error) => {
                chain.broken = Some((path, error.to_string()));
                break;
            }
        }
    }
    Ok(chain)
}

fn beside(image: &Path, name: &Path) -> PathBuf {
    image.parent().unwrap_or(Path::new("/")).join(name)
}

/// Opens a plain file or a block device: a FIFO would hang, and some devices act when they are
/// opened.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let found = File::from(permitted(|| Ok(openat(CWD, path, flags, Mode::empty())?))?);
    let kind = permitted(|| found.metadata())?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "it is neither a file nor a block device",
        ));
    }
    permitted(|| File::open(own_path(found.as_raw_fd())))
}

pub(super) fn first(image: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; HEADER_BYTES];
    let mut read = 0;
    while read < bytes.len() {
        match image.read_at(&mut bytes[read..], read as u64)? {
            0 => break,
            more => read += more,
        }
    }
    bytes.truncate(read);
    Ok(bytes)
}

fn base_of(image: &File) -> io::Result<Option<Written>> {
    Ok(written(&first(image)?))
}

/// What a qcow2 header says of the base; none if there is none, or none that is a file.
fn written(header: &[u8]) -> Option<Written> {
    let name = base_name(header).filter(|name| protocol(name).is_none())?;
    let format =
        extension(header, BACKING_FORMAT).map(|text| String::from_utf8_lossy(text).into_owned());
    Some(Written { name: PathBuf::from(OsString::from_vec(name.to_vec())), format })
}

/// The protocol by which QEMU reaches the base of a qcow2 image, if that is no file. Blocks.
pub(crate) fn protocol_of_base(path: &Path) -> io::Result<Option<String>> {
    const SHOWN: usize = 20;
    let header = first(&open(path)?)?;
    let word = base_name(&header).and_then(protocol);
    Ok(word.map(|word| word[..word.len().min(SHOWN)].escape_ascii().to_string()))
}

/// The protocol in a name such as `nbd://host/disk` or `json:{...}`, which QEMU resolves by itself.
fn protocol(name: &[u8]) -> Option<&[u8]> {
    let end = name.iter().position(|byte| b":/".contains(byte))?;
    (name[end] == b':').then_some(&name[..end])
}

fn base_name(header: &[u8]) -> Option<&[u8]> {
    let number = |at| number(header, at);
    let place = |at: usize| usize::try_from(number(at)?).ok();
    // The name lies in the first cluster: the upper half of its place is nothing.
    if !header.starts_with(MAGIC) || number(8)? != 0 || number(12)? == 0 {
        return None;
    }
    let begin = place(12)?;
    let length = place(16)?;
    let name = header.get(begin..begin.checked_add(length)?)?;
    Some(name.strip_prefix(b"file:").unwrap_or(name))
}

/// The external data file of a qcow2 image, if it has one. Blocks.
pub(crate) fn data_file(path: &Path) -> io::Result<Option<PathBuf>> {
    let name = read_extension(&open(path)?, DATA_FILE)?;
    // QEMU resolves it in its working directory, which libvirt makes the root.
    Ok(name.map(|name| Path::new("/").join(OsString::from_vec(name))))
}

/// The contents of a header extension, if the file is a qcow2 image with one of this type. Blocks.
pub(crate) fn read_extension(image: &File, wanted: u32) -> io::Result<Option<Vec<u8>>> {
    let header = first(image)?;
    Ok(extension(&header, wanted).filter(|_| header.starts_with(MAGIC)).map(<[u8]>::to_vec))
}

pub(super) fn extension(header: &[u8], wanted: u32) -> Option<&[u8]> {
    let mut at = if number(header, 4)? < 3 { 72 } else { number(header, 100)? as usize };
    loop {
        let kind = number(header, at).filter(|kind| *kind != 0)?;
        let length = number(header, at + 4)? as usize;
        if kind == wanted {
            return header.get(at + 8..at + 8 + length);
        }
        at += 8 + length.next_multiple_of(8);
    }
}

pub(super) fn number(header: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(header.get(at..at + 4)?.try_into().ok()?))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    /// The header of an image with this base.
    pub(crate) fn header(version: u32, name: &str, format: Option<&str>) -> Vec<u8> {
        let mut bytes = vec![0; if version < 3 { 72 } else { 104 }];
        let length = u32::try_from(bytes.len()).unwrap();
        let mut extension = |kind: u32, text: &str| {
            bytes.extend(kind.to_be_bytes());
            bytes.extend(u32::try_from(text.len()).unwrap().to_be_bytes());
            bytes.extend(text.as_bytes());
            bytes.resize(bytes.len().next_multiple_of(8), 0);
        };
        extension(0x6803_f857, "names of features");
        if let Some(format) = format {
            extension(BACKING_FORMAT, format);
        }
        extension(0, "");
        let begin = u32::try_from(bytes.len()).unwrap();
        bytes.extend(name.as_bytes());
        let mut put =
            |at: usize, value: u32| bytes[at..at + 4].copy_from_slice(&value.to_be_bytes());
        put(0, u32::from_be_bytes(MAGIC.try_into().unwrap()));
        put(4, version);
        put(12, begin);
        put(16, u32::try_from(name.len()).unwrap());
        if version >= 3 {
            put(100, length);
        }
        bytes
    }

    #[test]
    fn a_header_names_its_base_and_the_format_of_that() {
        let expected = |name: &str, format: Option<&str>| {
            Some(Written { name: name.into(), format: format.map(Into::into) })
        };
        for version in [2, 3] {
            for (name, format) in [("base.img", Some("raw")), ("../a b/c.qcow2", None)] {
                assert_eq!(written(&header(version, name, format)), expected(name, format));
            }
        }
        assert_eq!(written(&header(3, "file:a.img", None)), expected("a.img", None));
        for elsewhere in ["nbd://host/disk", "json:{\"driver\": \"nbd\"}", "rbd:pool/image"] {
            assert_eq!(written(&header(3, elsewhere, None)), None, "{elsewhere}");
        }
        let whole = header(3, "base.img", Some("raw"));
        (0..whole.len()).for_each(|end| drop(written(&whole[..end])));
        assert_eq!(written(&[0; 512]), None);
    }

    #[test]
    fn a_chain_is_followed_to_its_end_or_to_what_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let write = |name: &str, content: &[u8]| fs::write(at(name), content).unwrap();
        write("top", &header(3, "mid", Some("qcow2")));
        write("mid", &header(2, at("base").to_str().unwrap(), None));
        assert_eq!(chain(&at("top")).unwrap().images, [at("mid")]);
        let (missing, why) = chain(&at("top")).unwrap().broken.unwrap();
        assert!(missing == at("base") && why.contains("No such file"), "{why}");
        write("base", b"a disk");
        let whole = Chain { images: vec![at("mid"), at("base")], broken: None };
        assert_eq!(chain(&at("top")).unwrap(), whole);
        assert_eq!(chain(&at("base")).unwrap(), Chain::default());
        // A disk that a guest writes to may say what it likes.
        write("guest", &header(3, "/etc/shadow", None));
        write("top", &header(3, "guest", Some("raw")));
        assert_eq!(chain(&at("top")).unwrap().images, [at("guest")]);
        write("top", &header(3, "top", None));
        assert!(chain(&at("top")).unwrap().broken.is_some(), "it is its own base");
        symlink("/dev/null", at("device")).unwrap();
        write("top", &header(3, "device", None));
        assert!(chain(&at("top")).unwrap().broken.unwrap().1.contains("neither"));
    }

    #[test]
    fn a_relative_base_gets_its_whole_name() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let base = |name: &str, format| {
            fs::write(at("top"), header(3, name, format)).unwrap();
            relative_base(&File::open(at("top")).unwrap(), &at("top")).unwrap()
        };
        let found = |format: &str| {
            Some(Base { path: at("base"), format: format.to_owned(), is_device: false })
        };
        assert_eq!(base("base", Some("vmdk")), found("vmdk"));
        assert_eq!(base("base", None), found("raw"));
        fs::write(at("base"), header(3, "next", None)).unwrap();
        assert_eq!(base("base", None), found("qcow2"));
        assert_eq!(base("/base", None), None, "QEMU finds that by itself");
    }
}

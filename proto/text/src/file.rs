//! Text files as editors and spreadsheets save them.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, ErrorKind, Read, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use thiserror::Error;

use crate::unit::show_size;

/// The file holds no text that can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum NotText {
    /// The file is larger than any such file.
    #[error("the file has more than {}", show_size(*.0))]
    TooLarge(u64),
    /// The file begins as UTF-16, and goes on as something else.
    #[error("the file is damaged UTF-16: save it as UTF-8")]
    Utf16,
    /// The file has another encoding.
    #[error("line {0} is not UTF-8: save the file as UTF-8")]
    Encoding(usize),
}

/// Reads a text file of at most `limit` bytes; see [`decode`].
pub fn read(path: &Path, limit: u64) -> io::Result<String> {
    let file = File::open(path)?;
    let mut bytes = Vec::new();
    let about = file.metadata()?;
    if about.is_file() && about.len() > limit {
        return Err(io::Error::new(ErrorKind::InvalidData, NotText::TooLarge(limit)));
    }
    // A pipe has no size: one byte more than may be is enough to know.
    file.take(limit + 1).read_to_end(&mut bytes)?;
    let text =
        if bytes.len() as u64 > limit { Err(NotText::TooLarge(limit)) } else { decode(bytes) };
    text.map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
}

/// The text of a file: UTF-8 or UTF-16, with or without a byte-order mark, lines ending as on any
/// system.
pub fn decode(bytes: Vec<u8>) -> Result<String, NotText> {
    let text = match utf16(&bytes) {
        Some(text) => text?,
        None => String::from_utf8(bytes).map_err(|error| {
            let good = error.utf8_error().valid_up_to();
            let lines = error.as_bytes()[..good].iter().filter(|byte| **byte == b'\n');
            NotText::Encoding(lines.count() + 1)
        })?,
    };
    let text = text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text);
    Ok(if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n") } else { text })
}

/// Advice for a line that cannot be parsed, if it has a character that only looks like a space or
/// like nothing. Text that is copied from a web page often has one.
pub fn invisible(line: &str) -> Option<String> {
    let (c, name, column) =
        line.chars().take_while(|c| *c != '#').zip(1..).find_map(|(c, column)| {
            let name = match c {
                '\u{a0}' | '\u{2007}' | '\u{202f}' => "a no-break space",
                '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => {
                    "an invisible character"
                }
                _ if c.is_whitespace() && !c.is_ascii() => "an unusual space",
                _ => return None,
            };
            Some((u32::from(c), name, column))
        })?;
    Some(format!("column {column} has {name} (U+{c:04X}): remove it or type a plain space"))
}

/// The text, if it is UTF-16: by its mark, or by the NUL that is half of its first letter.
fn utf16(bytes: &[u8]) -> Option<Result<String, NotText>> {
    let unit = match bytes {
        [0xff, 0xfe, ..] | [1..=255, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, 1..=255, ..] => u16::from_be_bytes,
        _ => return None,
    };
    let (units, rest) = bytes.as_chunks();
    let units: Vec<u16> = units.iter().copied().map(unit).collect();
    let text = String::from_utf16(&units).ok().filter(|_| rest.is_empty());
    Some(text.ok_or(NotText::Utf16))
}

/// Writes a file. One that is there is replaced if it is of the same kind: it begins with `kind`,
/// whatever its white space. Devices, pipes and empty files take anything, and with `force` every
/// file does.
pub fn save(path: &Path, text: &str, kind: &str, force: bool) -> io::Result<()> {
    may_save(path, kind, force)?;
    fs::write(path, text)
}

/// Fails if [`save`] would refuse the file, or lacks its folder.
pub fn may_save(path: &Path, kind: &str, force: bool) -> io::Result<()> {
    if path.is_dir() {
        return Err(ErrorKind::IsADirectory.into());
    }
    fs::metadata(path.with_file_name("."))?;
    if !force && fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0) {
        let mut there = Vec::new();
        File::open(path)?.take(4096).read_to_end(&mut there)?;
        let there = String::from_utf8_lossy(&there);
        let there: String = there.split_whitespace().collect();
        if !there.starts_with(kind) {
            let why =
                "it contains something else: name another file, or use --force to overwrite it";
            return Err(io::Error::new(ErrorKind::AlreadyExists, why));
        }
    }
    Ok(())
}

/// Replaces a file as a whole, with this mode from its first byte on: whatever happens, it is the
/// old or the new one, and when this returns the new one is on the disk.
pub fn replace(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let mut new = path.as_os_str().to_owned();
    new.push(".new");
    // Half of a file that an earlier crash may have left.
    match fs::remove_file(&new) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_text_is_the_same_however_it_is_saved() {
        let text = "näme: 1\nb: 2\n";
        let windows = text.replace('\n', "\r\n");
        let units: Vec<u16> = windows.encode_utf16().collect();
        let little: Vec<u8> = units.iter().flat_map(|unit| unit.to_le_bytes()).collect();
        let big: Vec<u8> = units.iter().flat_map(|unit| unit.to_be_bytes()).collect();
        for saved in [
            text.as_bytes().to_vec(),
            windows.clone().into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            ["\u{feff}".as_bytes(), text.as_bytes()].concat(),
            [b"\xff\xfe", little.as_slice()].concat(),
            [b"\xfe\xff", big.as_slice()].concat(),
            little,
            big,
        ] {
            assert_eq!(decode(saved.clone()).as_deref(), Ok(text), "{saved:?}");
        }
        assert_eq!(decode(Vec::new()).as_deref(), Ok(""));
    }

    #[test]
    fn other_encodings_are_refused_by_their_line() {
        assert_eq!(decode(b"a\nK\xfcche\n".to_vec()), Err(NotText::Encoding(2)));
        assert_eq!(decode(b"\xff\xfea".to_vec()), Err(NotText::Utf16));
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("f");
        fs::write(&file, [b' '; 5]).unwrap();
        assert_eq!(read(&file, 5).unwrap(), "     ");
        assert_eq!(read(&file, 4).unwrap_err().to_string(), "the file has more than 4 B");
    }

    #[test]
    fn a_file_is_replaced_as_a_whole() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("key.pem");
        fs::write(folder.path().join("key.pem.new"), "half").unwrap();
        for text in ["old", "new"] {
            replace(&file, text.as_bytes(), 0o600).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
        }
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(&folder).unwrap().count(), 1);
        assert!(replace(&folder.path().join("no/file"), b"", 0o600).is_err());
    }

    #[test]
    fn only_a_file_of_the_same_kind_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("plan.json");
        let save =
            |text: &str, force| save(&file, text, "{\"plan\":", force).map_err(|why| why.kind());
        fs::write(&file, "").unwrap();
        assert_eq!(save("{\n  \"plan\": 1}", false), Ok(()));
        assert_eq!(save("{\"plan\":2}", false), Ok(()), "white space does not count");
        fs::write(&file, "name = 'web'").unwrap();
        assert_eq!(save("{\"plan\":3}", false), Err(ErrorKind::AlreadyExists));
        assert_eq!(fs::read_to_string(&file).unwrap(), "name = 'web'");
        assert_eq!(save("{\"plan\":3}", true), Ok(()));
        assert!(super::save(Path::new("/dev/null"), "x", "y", false).is_ok());
    }
}

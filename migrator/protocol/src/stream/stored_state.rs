//! The VM's run state at the last pass of its migration.

/// Begins the section of that: its name with its length, instance 0, version 1.
const HEAD: &[u8; 20] = b"\x0bglobalstate\0\0\0\0\0\0\0\x01";
/// The text's length.
const SIZE: usize = 4;
/// The text, with zeros behind it.
const TEXT: usize = 100;
const SECTION: usize = HEAD.len() + SIZE + TEXT;

/// Finds the run state that a source QEMU stores in its stream, behind the end of guest memory. It
/// is stored before QEMU stops the VM, so it tells a VM that ran until then from one that others
/// had stopped.
///
/// A guest may have the same bytes in the state of a device. What it gains is that it does not
/// move.
#[derive(Clone, Debug, Default)]
pub struct StoredState {
    /// The last bytes, in which a section may have begun.
    tail: Vec<u8>,
}

impl StoredState {
    /// Takes the next bytes. Gives the run states whose sections end in them, by QEMU's names: one
    /// in a whole stream.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<String> {
        let mut seam = std::mem::take(&mut self.tail);
        seam.extend_from_slice(&bytes[..bytes.len().min(SECTION - 1)]);
        let found = sections(&seam).chain(sections(bytes)).map(text).collect();
        let last = if bytes.len() < SECTION { &seam } else { bytes };
        self.tail = last[last.len().saturating_sub(SECTION - 1)..].to_vec();
        found
    }
}

/// All complete sections in `bytes`.
fn sections(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    memchr::memmem::find_iter(bytes, HEAD).filter_map(|begin| bytes.get(begin..begin + SECTION))
}

fn text(section: &[u8]) -> String {
    let text = section[HEAD.len() + SIZE..].split(|byte| *byte == 0).next();
    String::from_utf8_lossy(text.unwrap_or_default()).into_owned()
}

//! Memory statistics of a VM before its migration.

use crate::Sketch;

/// What a VM's memory holds and how fast it changes, as a scan or a migration last found it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct VmContent {
    /// When the scan ended, milliseconds since 1970.
    pub taken_unix_ms: u64,
    /// Pages that were looked at.
    pub pages: u64,
    /// Zero pages among them.
    pub zero_pages: u64,
    /// Contents other than zeros, each once.
    pub distinct_pages: u64,
    /// A sample of those contents.
    pub sketch: Sketch,
    /// How much the guest writes. Two windows of different lengths tell how much of it is written
    /// again and again.
    pub dirty_windows: Vec<DirtyWindow>,
}

/// Pages that a guest wrote within a window, each once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirtyWindow {
    /// How long the window was.
    pub milliseconds: u32,
    /// Pages written.
    pub pages: u64,
}

impl VmContent {
    /// Pages whose content the VM has elsewhere too, beside zero pages.
    pub const fn duplicate_pages(&self) -> u64 {
        self.pages.saturating_sub(self.zero_pages).saturating_sub(self.distinct_pages)
    }
}

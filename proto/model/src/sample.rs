//! What hosts measure for forecasts: samples of guest memory, and their CPUs.
//!
//! The serde forms are those of the files of `rackferry assess`.

use serde::{Deserialize, Serialize};

/// The version of the format.
pub const VERSION: u32 = 1;
/// Pages of the largest guest: 16 TiB.
const PAGES_MAX: u64 = 1 << 32;
/// The most windows in which a guest's writes are counted.
pub const WINDOWS_MAX: usize = 8;

/// A guest's memory, estimated from a few thousand pages all over it. It cannot show equal pages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemorySample {
    /// The number of pages in the whole memory. All other figures are for the whole memory too.
    pub pages: u64,
    pub zero_pages: u64,
    /// The other pages, compressed by zstd.
    pub compressed_bytes: u64,
    /// The length of each window in milliseconds, and the pages that changed in it.
    pub written: Vec<(u32, u64)>,
}

impl MemorySample {
    /// Whether a memory can have these figures.
    pub fn is_valid(&self) -> bool {
        (1..=PAGES_MAX).contains(&self.pages)
            && self.zero_pages <= self.pages
            && self.compressed_bytes <= self.pages << 12
            && self.written.len() <= WINDOWS_MAX
            && self.written.iter().all(|(_, pages)| *pages <= self.pages)
    }
}

/// The CPUs of a host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cpus {
    /// Identifies the running kernel: hosts that are containers of one machine share its CPUs.
    pub kernel: u32,
    pub cores: u32,
    /// In the last seconds without a migration.
    pub idle_cores: f64,
    /// The time in which one core hashes and compresses a page of text, nanoseconds.
    pub page_ns: u32,
    /// The cores' worth of time that the agent gets at most, if it is held below what the host has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent_cores: Option<f64>,
}

impl Cpus {
    /// Whether a host can have these figures.
    pub fn is_valid(&self) -> bool {
        self.cores > 0
            && self.page_ns > 0
            && (0.0..=self.cores.into()).contains(&self.idle_cores)
            && self.agent_cores.is_none_or(|cores| cores.is_finite() && cores > 0.0)
    }
}

/// The file of one host.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HostSample {
    /// [`VERSION`].
    pub rackferry_sample: u32,
    pub host: String,
    pub cpus: Cpus,
    /// Identifies the key of the sketches. Only sketches of one key can be compared.
    pub key_id: u32,
    pub vms: Vec<VmSample>,
    /// What the sample leaves out.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmSample {
    pub name: String,
    /// Empty if it has none.
    pub uuid: String,
    /// Its sketches have nothing in common with those of another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedup_domain: Option<String>,
    /// It is a domain that does not run, so only its disks move.
    #[serde(default, skip_serializing_if = "crate::options::is_default")]
    pub is_shut_off: bool,
    /// None if it could not be read, or if the VM is shut off.
    pub memory: Option<MemorySample>,
    /// None if there was no time for all of its memory.
    pub scan: Option<Scan>,
    /// Space used by the disks that a migration would copy.
    pub local_disk_bytes: u64,
    /// How many of their blocks were read, and what those hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_scan: Option<(u64, Scan)>,
    /// How many blocks were read, and what those hold, of the VM's images on storage that the
    /// target rack reaches without the core link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_scan: Option<(u64, Scan)>,
    /// Whether its devices and disks could be checked.
    pub is_checked: bool,
    pub findings: Vec<Finding>,
}

/// The result of reading all pages of a memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scan {
    pub zero_pages: u64,
    pub distinct_pages: u64,
    /// The parts of its sketch, as in the message `ContentSketch`; bytes in base64.
    pub threshold_bits: u32,
    pub tokens: String,
    pub sizes: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The VM could not move. Otherwise it is a warning.
    pub blocks: bool,
    pub cause: String,
    pub fix: String,
}

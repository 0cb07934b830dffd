//! Settings files of the daemons, as text: tests also start earlier releases.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Keeps the tables of an agent small.
pub const SMALL_TABLES: &str = "index_mib = 1\ncontent_mib = 1";

/// The keys that every agent needs.
pub struct AgentSettings<'a> {
    pub host: &'a str,
    pub rack: &'a str,
    pub coordinator: &'a str,
    pub listen: &'a str,
    pub state_dir: &'a Path,
    pub guest_memory_mib: u64,
}

impl AgentSettings<'_> {
    /// `more` has further keys first, then sections.
    pub fn write(&self, file: &Path, more: &[&str]) -> io::Result<()> {
        let Self { host, rack, coordinator, listen, state_dir, guest_memory_mib } = self;
        let text = format!(
            "host = {host:?}\nrack = {rack:?}\ncoordinator = {coordinator:?}\nlisten = {listen:?}\n\
             state_dir = {state_dir:?}\nguest_memory_mib = {guest_memory_mib}\n{}\n",
            more.join("\n")
        );
        fs::write(file, text)
    }
}

/// A coordinator whose data is below `dir`. `first` stands before all sections; `more` continues
/// `[storage]`, and may add others.
pub fn coordinator(first: &str, dir: &Path, listen: &str, more: &str) -> String {
    let data = dir.join("data");
    format!("{first}\nserver.listen = {listen:?}\n[storage]\ndir = {data:?}\n{more}\n")
}

/// The key `tls`: a folder of certificates, or off.
pub fn tls(dir: Option<&Path>) -> String {
    match dir {
        Some(dir) => format!("tls = {{ dir = {dir:?} }}"),
        None => "tls = \"off\"".into(),
    }
}

/// An agent's section `[qemu]`.
pub fn qemu(binary: &Path, firmware: &[PathBuf]) -> String {
    format!("[qemu]\nbinary = {binary:?}\nfirmware = {firmware:?}")
}

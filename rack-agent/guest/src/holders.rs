//! Processes that have an RDMA device open: the kernel does not release such a device, or takes it
//! away under them.

use std::fs;
use std::path::Path;

/// What the paths of the devices begin with.
pub const VERBS: &str = "/dev/infiniband/uverbs";

/// Fails with the first process that has a file open whose path begins like this.
pub fn check(beginning: &str) -> Result<(), String> {
    let processes = fs::read_dir("/proc").map_err(|error| format!("cannot list /proc: {error}"))?;
    for process in processes.flatten() {
        let Ok(pid) = process.file_name().to_string_lossy().parse::<u32>() else { continue };
        if let Some(device) = held(&process.path(), beginning) {
            let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
            return Err(format!("process {pid} ({}) still has {device} open", name.trim_end()));
        }
    }
    Ok(())
}

fn held(process: &Path, beginning: &str) -> Option<String> {
    let files = fs::read_dir(process.join("fd")).ok()?.flatten();
    let paths = files.filter_map(|file| fs::read_link(file.path()).ok());
    paths.map(|path| path.display().to_string()).find(|path| path.starts_with(beginning))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_named_while_it_has_a_device_open() {
        let folder = tempfile::tempdir().unwrap();
        let beginning = format!("{}/uverbs", folder.path().canonicalize().unwrap().display());
        let device = fs::File::create(format!("{beginning}0")).unwrap();
        let why = check(&beginning).unwrap_err();
        assert!(why.starts_with(&format!("process {} (rackferry", std::process::id())), "{why}");
        drop(device);
        assert_eq!(check(&beginning), Ok(()));
    }
}

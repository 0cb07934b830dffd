//! The CPU time that control groups allow a process.

use std::path::Path;
use std::{fs, io};

use anyhow::{Context, Result};

/// In cores; none if there is no limit.
#[derive(Debug, PartialEq)]
pub struct Quota {
    /// The least of its own group and those above.
    pub own: Option<f64>,
    /// The least of the groups that hold others too: a slice, or its container.
    pub shared: Option<f64>,
}

impl Quota {
    /// Reads the quota of this process. Blocks.
    pub fn read() -> Result<Self> {
        let groups = text(Path::new("/proc/self/cgroup"))?.unwrap_or_default();
        Self::of(Path::new("/sys/fs/cgroup"), &groups)
    }

    /// `groups` is the `/proc/PID/cgroup` of a process.
    fn of(mounts: &Path, groups: &str) -> Result<Self> {
        let of = |controller| {
            groups.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
                controllers.split(',').any(|one| one == controller).then_some(path)
            })
        };
        let (tree, path) = match of("cpu") {
            Some(path) => (mounts.join("cpu"), path),
            None => (mounts.to_owned(), of("").unwrap_or_default()),
        };
        let own = Path::new(path.trim_start_matches('/'));
        let mut quota = Self { own: None, shared: None };
        for group in own.ancestors() {
            let folder = tree.join(group);
            let limit = cores(&folder).with_context(|| folder.display().to_string())?;
            let least = |other: Option<f64>| other.into_iter().chain(limit).reduce(f64::min);
            quota.own = least(quota.own);
            if group != own || group.as_os_str().is_empty() {
                quota.shared = least(quota.shared);
            }
        }
        Ok(quota)
    }
}

/// The limit of one group, in cgroup v2 or v1.
fn cores(group: &Path) -> Result<Option<f64>> {
    let mut words = String::new();
    for file in ["cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"] {
        words.extend(text(&group.join(file))?);
    }
    match words.split_whitespace().collect::<Vec<_>>()[..] {
        [quota, period] if !matches!(quota, "max" | "-1") => {
            Ok(Some(quota.parse::<f64>()? / period.parse::<f64>()?))
        }
        _ => Ok(None),
    }
}

/// None if there is no such file, as in a group without the controller.
fn text(path: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(groups: &str, files: &[(&str, &str)]) -> [Option<f64>; 2] {
        let mounts = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = mounts.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        let Quota { own, shared } = Quota::of(mounts.path(), groups).unwrap();
        [own, shared]
    }

    #[test]
    fn the_least_quota_of_a_service_and_its_slices_counts() {
        let groups = "0::/a.slice/b.service\n";
        let [slice, service] = ["a.slice/cpu.max", "a.slice/b.service/cpu.max"];
        let both = [(slice, "300000 100000"), (service, "50000 100000")];
        assert_eq!(quota(groups, &both), [Some(0.5), Some(3.0)]);
        assert_eq!(quota(groups, &[both[0], (service, "max 100000")]), [Some(3.0); 2]);
        assert_eq!(quota(groups, &[]), [None; 2]);
        assert_eq!(quota("0::/\n", &[("cpu.max", "2000 1000")]), [Some(2.0); 2]);
    }

    #[test]
    fn cgroup_v1_has_its_own_tree_and_files() {
        let files = [
            ("cpu/cpu.cfs_quota_us", "-1"),
            ("cpu/cpu.cfs_period_us", "100000"),
            ("cpu/a/cpu.cfs_quota_us", "25000"),
            ("cpu/a/cpu.cfs_period_us", "100000"),
        ];
        assert_eq!(quota("3:cpuset:/\n2:cpu,cpuacct:/a\n0::/\n", &files), [Some(0.25), None]);
    }
}

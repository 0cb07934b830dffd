//! Refuses a kernel that drops write protection, so that checkpoints would lack writes
//! (decision 122).

use std::ops::Range;
use std::{fs, io};

use rackferry_userfault::Split;

use super::error::{Result, cannot, unfit};
use crate::process::Process;

type Version = [u32; 3];

/// A fault of Linux in its handling of transparent huge pages.
struct Fault {
    /// The commit that mends it.
    commit: &'static str,
    /// How it is provoked, unless it is a race.
    trial: Option<Split>,
    releases: [Range<Version>; 2],
}

const FAULTS: [Fault; 3] = [
    Fault {
        commit: "42b2af2c9b7e",
        trial: Some(Split::HugeZeroPage),
        releases: [[0, 0, 0]..[6, 1, 26], [6, 2, 0]..[6, 2, 13]],
    },
    // Older kernels that get here are a distribution's, with the memory management of later ones.
    Fault {
        commit: "24bf08c4376b",
        trial: None,
        releases: [[6, 1, 0]..[6, 1, 26], [6, 2, 0]..[6, 2, 13]],
    },
    Fault {
        commit: "9658d698a8a8",
        trial: Some(Split::FreedZeros),
        releases: [[6, 12, 0]..[6, 12, 54], [6, 13, 0]..[6, 17, 4]],
    },
];
/// A trial needs a free huge page, and no other use of that page at the moment of the split.
const ATTEMPTS: usize = 3;

/// Refuses the running kernel if it would lose writes of the QEMU `pid`. Takes milliseconds.
pub(super) fn check(pid: u32) -> Result<()> {
    let found = || {
        if !may_have_huge_pages(pid)? {
            return Ok(None);
        }
        let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
        let version = version(&release, &fs::read_to_string("/proc/sys/kernel/version")?);
        let fault = find_fault(version, try_split)?;
        io::Result::Ok(fault.map(|commit| (release, commit)))
    };
    match found().map_err(cannot("try whether the kernel keeps write protection"))? {
        None => Ok(()),
        Some((release, commit)) => Err(unfit(
            format!(
                "the kernel of its host, {}, can drop the write protection of guest memory, so \
                 that a failover would corrupt the guest",
                release.trim()
            ),
            format!(
                "boot that host with a kernel that has commit {commit}, such as 6.12.54 or later \
                 in its series, or 6.18 or later"
            ),
        )),
    }
}

fn try_split(split: Split) -> io::Result<Option<bool>> {
    (0..ATTEMPTS).find_map(|_| split.keeps_protection().transpose()).transpose()
}

/// False if transparent huge pages are turned off, and the process has none from earlier.
fn may_have_huge_pages(pid: u32) -> io::Result<bool> {
    let is_off = match fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled") {
        Ok(setting) => setting.contains("[never]"),
        // The trial then tells whether the kernel has them.
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(error),
    };
    let has_none = |line: &str| line.split_whitespace().eq(["AnonHugePages:", "0", "kB"]);
    Ok(!is_off || !Process::of(pid).text("smaps_rollup")?.lines().any(has_none))
}

/// The commit that a kernel lacks. A trial counts more than the version, because distributions
/// take single commits into older releases.
fn find_fault(
    version: Version,
    keeps_protection: impl Fn(Split) -> io::Result<Option<bool>>,
) -> io::Result<Option<&'static str>> {
    for Fault { commit, trial, releases } in &FAULTS {
        let tried = trial.map(&keeps_protection).transpose()?.flatten();
        if !tried.unwrap_or_else(|| releases.iter().all(|it| !it.contains(&version))) {
            return Ok(Some(commit));
        }
    }
    Ok(None)
}

/// By what `uname -r` and `uname -v` print. Debian 12 has the true version only in the latter.
fn version(release: &str, build: &str) -> Version {
    let text = build.split_once(" Debian ").map_or(release, |(_, version)| version);
    let mut numbers = text.split(|it: char| !it.is_ascii_digit()).map_while(|it| it.parse().ok());
    [(); 3].map(|()| numbers.next().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_trial_the_version_decides() {
        for (release, build, lacks) in [
            ("6.1.25\n", "#1 SMP", Some("42b2af2c9b7e")),
            ("6.1.26\n", "#1 SMP", None),
            ("6.1.0-7-amd64", "#1 SMP Debian 6.1.20-2 (2023-04-08)", Some("42b2af2c9b7e")),
            ("6.1.0-37-amd64", "#1 SMP Debian 6.1.140-1 (2025-05-22)", None),
            ("6.2.12", "#1 SMP", Some("42b2af2c9b7e")),
            ("6.8.0-51-generic", "#52-Ubuntu SMP", None),
            ("6.12.43+deb13-amd64", "#1 SMP Debian 6.12.43-1", Some("9658d698a8a8")),
            ("6.12.0-55.el10.x86_64", "#1 SMP", Some("9658d698a8a8")),
            ("6.12.54", "#1 SMP", None),
            ("6.14.11-4-pve", "#1 SMP", Some("9658d698a8a8")),
            ("6.17.3", "#1 SMP", Some("9658d698a8a8")),
            ("6.17.4", "#1 SMP", None),
            ("7.0-rc1", "#1 SMP", None),
        ] {
            let found = find_fault(version(release, build), |_| Ok(None)).unwrap();
            assert_eq!(found, lacks, "{release}");
        }
    }

    #[test]
    fn a_trial_counts_more_than_the_version() {
        for (version, fails, lacks) in [
            ([6, 12, 0], None, None),
            ([5, 14, 0], None, None),
            ([5, 14, 0], Some(Split::HugeZeroPage), Some("42b2af2c9b7e")),
            ([5, 14, 0], Some(Split::FreedZeros), Some("9658d698a8a8")),
            ([7, 0, 0], Some(Split::FreedZeros), Some("9658d698a8a8")),
            // No trial shows this one.
            ([6, 1, 25], None, Some("24bf08c4376b")),
        ] {
            let found = find_fault(version, |split| Ok(Some(Some(split) != fails))).unwrap();
            assert_eq!(found, lacks, "{version:?} {fails:?}");
        }
    }
}

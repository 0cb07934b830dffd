//! Looks at this host's images for what no record shows: a QEMU whose disk has lost its name, and
//! files with Rackferry's suffixes that nothing explains. Also names saved changes of definitions.

use std::collections::{HashSet, VecDeque};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;
use tokio::time::sleep;

use crate::host::files::{look_again, unless_missing};
use crate::host::storage::folder::Suffix;
use crate::host::storage::open_files::{self, Named};
use crate::host::storage::users::permitted;
use crate::host::storage::version::changed;
use crate::host::storage::{real, shared};
use crate::libvirt::late_changes;
use crate::metrics::Fallback;
use crate::migration::preflight::disks::not_open;
use crate::protection::unmerged;
use crate::vm::{Role, Vm, VmManager};

const TOPIC: &str = "files";
/// The pause between two rounds is so many times as long as the last one took, within [`PAUSE`]. So
/// many VMs on slow storage are looked at more seldom.
const IDLE_FACTOR: u32 = 30;
const PAUSE: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(120)];
/// One round uses one thread, and the next one does not begin while it hangs.
const ROUND_LIMIT: Duration = Duration::from_secs(60);
/// A file that arrives is written at least so often, or its copy fails.
const WRITTEN_EVERY: Duration = Duration::from_secs(600);
/// No more subfolders of a folder with local disks are searched.
const SUBFOLDERS: usize = 1000;

/// Every suffix, and what such a file is. The first one that a name has counts.
const SUFFIXES: [(Suffix, &str); 17] = [
    (Suffix::Doomed, "an image whose deletion was interrupted"),
    (Suffix::Unfinished, "a copy of a disk that may be unfinished"),
    (Suffix::Unnamed, "a copy of a file that may be unfinished"),
    (Suffix::Blank, "a placeholder without data"),
    (Suffix::Prepared, "a file of prepared blocks"),
    (Suffix::Left, "a disk that a VM has left here"),
    (Suffix::Unmerged, "a disk from before a failover"),
    (Suffix::Partial, "a part of a protected VM's disks"),
    (Suffix::Journal, "the journal of a backup"),
    (Suffix::Copy, "a backup's copy of a shared disk"),
    (Suffix::Next, "a backup's copy whose failover was interrupted"),
    (Suffix::Link, "a file by which the agent has tried its storage"),
    (Suffix::Backup, "the kept copy of a backup"),
    (Suffix::Stale, "the kept copy of a replaced primary"),
    (Suffix::Replaced, "an earlier state of a domain's UEFI variables or TPM"),
    (Suffix::Changed, "a mark that a domain has got other disks"),
    (Suffix::Device, "a backup's copy of a block device"),
];
/// The agent keeps these on purpose, and without a record, beside the file whose name they extend.
const BESIDE: [Suffix; 4] = [Suffix::Backup, Suffix::Stale, Suffix::Replaced, Suffix::Changed];

/// Runs until the agent ends. `folders` have the host's own disks.
pub async fn run(vms: &VmManager, folders: Vec<PathBuf>) {
    let round = vms.supervisor().config.state_dir.join(TOPIC);
    let (mut before, mut has_failed) = (Vec::new(), false);
    let mut took = Duration::ZERO;
    loop {
        sleep(pause(took, !before.is_empty())).await;
        let began = Instant::now();
        let (own, folders) = (vms.clone(), folders.clone());
        let look = move |_: &Path| {
            let mut found = Vec::from_iter(own.all().iter().flat_map(|vm| of_qemu(&own, vm)));
            found.extend(strays(&own, &folders)?);
            found.extend(late_changes(&own.supervisor().config.state_dir)?);
            Ok(found)
        };
        match vms.storage().ask_within(ROUND_LIMIT, &round, look).await {
            Ok(found) => {
                // A record follows its file, and a spec its domain, within one round.
                let lasting = found.iter().filter(|it| before.contains(*it)).cloned().collect();
                vms.supervisor().problems.set(TOPIC, lasting);
                (before, has_failed) = (found, false);
            }
            // The last findings stay.
            Err(error) if !std::mem::replace(&mut has_failed, true) => {
                Fallback::OpenFilesUnknown.report("", error);
            }
            Err(_) => {}
        }
        took = began.elapsed();
    }
}

/// A finding is soon confirmed or withdrawn, because its advice must not be outdated.
fn pause(took: Duration, has_findings: bool) -> Duration {
    let factor = if has_findings { 1 } else { IDLE_FACTOR };
    took.saturating_mul(factor).clamp(PAUSE[0], PAUSE[1])
}

/// Migrations and pairs watch the disks of their VMs themselves. Blocks.
fn of_qemu(vms: &VmManager, vm: &Vm) -> Vec<HostProblem> {
    let standing = vm.status().standing;
    let is_settled = standing.role == Role::Run && standing.mark.is_none() && !vm.is_dead();
    let Some(process) = vm.process().filter(|_| is_settled && !vms.is_paired(vm.name())) else {
        return Vec::new();
    };
    let disks = Vec::from_iter(vm.spec().writable().map(|disk| disk.path.clone()));
    // It may end at any moment, and checks report storage that denies the agent.
    let found = lost_disks(process.id().pid, &disks).ok().filter(|_| !process.has_ended());
    let problem = |(cause, fix): (String, &str)| HostProblem {
        code: ProblemCode::Disk,
        vm: Some(vm.name().into()),
        cause,
        fix: fix.to_owned(),
    };
    found.into_iter().flatten().map(problem).collect()
}

/// The cause and the fix for each image that a process writes to, and that a boot would not find or
/// a clean-up would take. Blocks.
fn lost_disks(pid: u32, disks: &[PathBuf]) -> io::Result<Vec<(String, &'static str)>> {
    const KEEP_RUNNING: &str = "keep the VM running, as the open file may be the only one with its \
        data. If that still has a name, rename whatever is at the disk's path, and move it there \
        with mv -n; else save the data from inside the guest";
    const RENAME: &str = "do not delete it; shut the VM down, give the file a new name without \
        that suffix, and put that name into the VM's definition";
    let about = |path: &Path| unless_missing(permitted(|| fs::metadata(path)));
    let named = Vec::from_iter(disks.iter().map(|path| Named { path, is_written: true }));
    let now = disks.iter().map(|path| about(path)).collect::<io::Result<Vec<_>>>()?;
    let open = open_files::of_process(pid)?;
    let displaced = open_files::displaced(open.clone(), &named, &now);
    let mut found = Vec::new();
    for path in disks {
        match displaced.get(path) {
            // The patrol of failovers reports that.
            Some(Some(open)) if shared::is_copy(&open.name) => {}
            Some(open) => found.push((not_open(path, open.as_ref()).cause, KEEP_RUNNING)),
            None if kind_of(path).is_some() && !shared::is_copy(path) => {
                found.push((format!("its disk {} has a leftover's name", path.display()), RENAME));
            }
            None => {}
        }
    }
    // A spec does not name the volumes of pools.
    for file in open.iter().filter(|it| displaced.is_empty() && it.is_written && it.is_locked) {
        if about(&file.link)?.is_some_and(|it| it.nlink() == 0) {
            found.push((format!("its QEMU writes to {}", file.name.display()), KEEP_RUNNING));
        }
    }
    Ok(found)
}

fn kind_of(path: &Path) -> Option<(Suffix, &'static str)> {
    let name = path.file_name()?.to_string_lossy();
    SUFFIXES.into_iter().find(|(suffix, _)| name.contains(suffix.text()))
}

/// Only folders of local disks are searched: on shared storage, other hosts have the records. Blocks.
fn strays(vms: &VmManager, folders: &[PathBuf]) -> io::Result<Vec<HostProblem>> {
    let mut files = Vec::new();
    for folder in folders {
        files.extend(with_suffixes(folder)?);
    }
    // One folder may lie within another.
    files.sort();
    files.dedup();
    files.retain(|file| !is_arriving(file) && !is_beside_original(file));
    if !files.is_empty() {
        let known = [
            vms.recorded_images()?,
            unmerged::noted(&vms.supervisor().config.state_dir)?,
            vms.prepared().files(),
        ];
        let known: HashSet<_> = known.iter().flatten().filter_map(|it| real(it)).collect();
        files.retain(|file| real(file).is_some_and(|it| !known.contains(&it)));
    }
    Ok(files.iter().filter_map(|path| stray(path)).collect())
}

/// Whether a file is a copy that is still being written. It needs no record. Blocks.
fn is_arriving(file: &Path) -> bool {
    // Its time of modification is that of its original.
    let age = || changed(&fs::metadata(file).ok()?).elapsed().ok();
    file.to_string_lossy().trim_end_matches('+').ends_with(Suffix::Unnamed.text())
        && age().is_some_and(|age| age < WRITTEN_EVERY)
}

/// Whether a file is one of [`BESIDE`], and its original is still there. Blocks.
fn is_beside_original(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let suffix = kind_of(file).map(|(suffix, _)| suffix).filter(|it| BESIDE.contains(it));
    let parts = suffix.and_then(|it| name.split_once(it.text()));
    parts.is_some_and(|(name, _)| permitted(|| fs::metadata(file.with_file_name(name))).is_ok())
}

/// The files with one of [`SUFFIXES`] in a folder and below it, as migrations make folders of any
/// depth. The subfolders of other file systems are left out. Blocks.
fn with_suffixes(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let device = |path: &Path| permitted(|| fs::metadata(path)).ok().map(|about| about.dev());
    let own = device(folder);
    let (mut folders, mut found) = (VecDeque::from([folder.to_owned()]), Vec::new());
    let mut count = 0;
    while let Some(folder) = folders.pop_front() {
        let is_own = device(&folder) == own;
        let list = || -> io::Result<Vec<_>> {
            unless_missing(permitted(|| fs::read_dir(&folder)))?.into_iter().flatten().collect()
        };
        for entry in look_again(list)? {
            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                found.extend(Some(entry.path()).filter(|path| kind_of(path).is_some()));
            } else if is_own && count < SUBFOLDERS {
                count += 1;
                folders.push_back(entry.path());
            }
        }
    }
    Ok(found)
}

fn stray(path: &Path) -> Option<HostProblem> {
    Some(HostProblem {
        code: ProblemCode::Leftover,
        vm: None,
        cause: format!("{} is {}, and no record explains it", path.display(), kind_of(path)?.1),
        fix:
            "it may be the only copy of its data, so first make sure that its VM runs from a newer \
              disk. Then, if fuser shows no user of it, no overlay is based on it, and no migration or \
              backup comes to this host, move it out of local_disks"
                .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::manager::tests::open_in;

    #[test]
    fn a_disk_that_a_boot_would_not_find_is_named() {
        let temp = tempfile::tempdir().unwrap();
        for (case, name, script, count) in [
            ("in place", "a", "true", 0),
            ("deleted", "b", "rm b", 1),
            ("replaced", "c", "cp c new; mv new c", 1),
            ("renamed", "d", "mv d old", 1),
            ("a left image", "e.rackferry-left-7", "true", 1),
        ] {
            let disks = [temp.path().join(name)];
            fs::write(&disks[0], "disk").unwrap();
            // It has the file as its output, until its input is closed.
            let mut qemu = std::process::Command::new("cat");
            qemu.stdin(std::process::Stdio::piped()).stdout(fs::File::create(&disks[0]).unwrap());
            let mut qemu = qemu.spawn().unwrap();
            let mut shell = std::process::Command::new("sh");
            assert!(shell.args(["-ec", script]).current_dir(&temp).status().unwrap().success());
            assert_eq!(lost_disks(qemu.id(), &disks).unwrap().len(), count, "{case}");
            qemu.wait().unwrap();
        }
    }

    #[tokio::test]
    async fn a_file_with_a_suffix_is_named_unless_a_record_explains_it() {
        let temp = tempfile::tempdir().unwrap();
        let vms = open_in(temp.path()).await;
        let folders = [temp.path().join("disks")];
        fs::create_dir_all(folders[0].join("db/x/y")).unwrap();
        for (name, count) in [
            ("a", 0),
            ("a.rackferry-backup", 0),
            (".a.rackferry-new", 1),
            ("db/a.rackferry-left-7+", 1),
            ("db/x/y/.a.rackferry-new", 1),
            (".0f.rackferry-prepared", 1),
            ("a.rackferry-stale-7", 1),
            ("a.rackferry-partial", 1),
            (".a.rackferry-doomed", 1),
            (".a.rackferry-blank", 1),
            ("a.rackferry-journal-7", 1),
            ("a.rackferry-copy-7+", 1),
            ("a.rackferry-next-7", 1),
            ("a.rackferry-link", 1),
            ("a.rackferry-device-0", 1),
            ("a.rackferry-stale", 0),
            ("a.rackferry-replaced.17", 0),
            ("a.rackferry-changed-db", 0),
            ("gone.rackferry-backup", 1),
            ("gone.rackferry-stale", 1),
            ("gone.rackferry-replaced.17", 1),
            ("gone.rackferry-changed-db", 1),
        ] {
            let path = folders[0].join(name);
            fs::write(&path, "").unwrap();
            assert_eq!(strays(&vms, &folders).unwrap().len(), count, "{name}");
            vms.supervisor().disks.spare("db", &path, "it is written").await;
            assert_eq!(strays(&vms, &folders).unwrap(), [], "{name}");
        }
    }

    #[test]
    fn slow_storage_is_looked_at_more_seldom_unless_something_is_amiss() {
        let seconds =
            |took, has_findings| pause(Duration::from_millis(took), has_findings).as_secs();
        assert_eq!([5, 1000, 60_000].map(|took| seconds(took, false)), [3, 30, 120]);
        assert_eq!([5, 1000, 60_000].map(|took| seconds(took, true)), [3, 3, 60]);
    }
}

//! Settings that are valid and have no effect. The agent starts with them, because earlier versions
//! did, and tells its log and `doctor`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::slice::from_ref;
use std::time::Duration;

use rackferry_migrator_protocol::session::pipelines::MOST;
use rackferry_model::ProblemCode;
use rackferry_model::control::HostProblem;

use super::{Config, SETUP_LEFT_IMAGES_MIB, Scan, admission, default_left_days, rdma};
use crate::host::storage::{Storage, StorageError};
use crate::vm::VmManager;

/// Folders are made and mounted while the agent runs.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// LVM keeps a file here for each volume group.
const VOLUME_GROUPS: &str = "/etc/lvm/backup";

/// Keeps the report up to date for as long as the agent runs.
pub(crate) async fn watch(config: &Config, vms: &VmManager) {
    loop {
        let mut found = of_values(config);
        for (key, path) in paths(config) {
            if is_missing(vms.storage(), path).await
                && is_missing(vms.storage(), &volume_group(path)).await
            {
                found.push(missing(key, path));
            }
        }
        vms.supervisor().problems.set("settings", found);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Whoever needs the folder reports storage that hangs or refuses.
async fn is_missing(storage: &Storage, path: &Path) -> bool {
    matches!(storage.metadata(path).await, Err(StorageError::Failed(error))
        if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
}

/// What shows that `/dev/GROUP` is meant: a volume group has that folder only while it has an active
/// volume. Other paths stand for themselves.
fn volume_group(path: &Path) -> PathBuf {
    path.strip_prefix("/dev").map_or(path.to_owned(), |group| Path::new(VOLUME_GROUPS).join(group))
}

fn problem(key: &str, why: &str, fix: &str) -> HostProblem {
    HostProblem {
        code: ProblemCode::NoEffect,
        vm: None,
        cause: format!("{key} in agent.toml {why}"),
        fix: format!("{fix}; restart the agent after a change of its settings"),
    }
}

/// The settings that other settings undo.
fn of_values(config: &Config) -> Vec<HostProblem> {
    let Config { scan, libvirt, .. } = config;
    let mut found = Vec::new();
    let mut needs = |is_in_vain: bool, key: &str, other: &str, state: &str| {
        if is_in_vain {
            let why = format!("has no effect while {other} is {state}");
            found.push(problem(key, &why, &format!("set {other}, or remove {key}")));
        }
    };
    let own = ("", &config.local_disks, config.left_images_mib, config.left_days);
    let of_domains =
        libvirt.as_ref().map(|it| ("libvirt.", &it.local_disks, it.left_images_mib, it.left_days));
    for (section, folders, space, days) in [own].into_iter().chain(of_domains) {
        let [folders_key, space_key, days_key] =
            ["local_disks", "left_images_mib", "left_days"].map(|key| format!("{section}{key}"));
        let is_chosen = ![0, SETUP_LEFT_IMAGES_MIB].contains(&space);
        needs(is_chosen && folders.is_empty(), &space_key, &folders_key, "empty");
        needs(space == 0 && ![0, default_left_days()].contains(&days), &days_key, &space_key, "0");
    }
    let is_scanning = scan.cpu_percent > 0.0;
    needs(
        !is_scanning && scan.left_memory_mib > 0,
        "scan.left_memory_mib",
        "scan.cpu_percent",
        "0",
    );
    for (key, images) in
        [("scan.images", &scan.images), ("scan.public_images", &scan.public_images)]
    {
        for (other, is_off) in [
            ("scan.cpu_percent", !is_scanning),
            ("scan.images_index_mib", scan.images_index_mib == 0),
            ("scan.images_read_mib", scan.images_read_mib == 0),
        ] {
            needs(is_off && !images.is_empty(), key, other, "0");
        }
    }
    let is_chosen = ![0, Scan::default().prepared_disks_mib].contains(&scan.prepared_disks_mib);
    for (other, is_off) in
        [("scan.cpu_percent", !is_scanning), ("scan.images_index_mib", scan.images_index_mib == 0)]
    {
        needs(is_off && is_chosen, "scan.prepared_disks_mib", other, "0");
    }
    let is_chosen = scan.index_mib != Scan::default().index_mib;
    needs(!is_scanning && is_chosen, "scan.index_mib", "scan.cpu_percent", "0");
    let (rdma, usual) = (&config.rdma, rdma::Settings::default());
    for (key, is_chosen) in [
        ("rdma.device", rdma.device.is_some()),
        ("rdma.arena_mib", ![0, usual.arena_mib].contains(&rdma.arena_mib)),
        ("rdma.dscp", rdma.dscp != usual.dscp),
    ] {
        needs(rdma.arena_pages() == 0 && is_chosen, key, "rdma.fabric", "off");
    }
    if config.admission.newcomers != admission::Limits::default().newcomers {
        let why = "has no effect, because hosts join at the coordinators";
        found.push(problem("admission.newcomers", why, "move it to coordinator.toml"));
    }
    if config.multifd_channels.is_some_and(|count| count > MOST) {
        let why = format!("has no effect beyond {MOST}");
        found.push(problem("multifd_channels", &why, &format!("write at most {MOST}")));
    }
    found
}

/// The files and folders that must exist to have an effect, each with its key.
fn paths(config: &Config) -> impl Iterator<Item = (&'static str, &PathBuf)> {
    let of_domains = config.libvirt.as_ref().map_or(&[][..], |libvirt| &libvirt.local_disks);
    let volumes = config.libvirt.as_ref().map_or(&[][..], |libvirt| &libvirt.local_volumes);
    let all = [
        ("local_disks", &config.local_disks[..]),
        ("libvirt.local_disks", of_domains),
        ("libvirt.local_volumes", volumes),
        ("scan.images", &config.scan.images[..]),
        ("hooks.program", config.hooks.as_ref().map_or(&[][..], |it| from_ref(&it.program))),
    ];
    all.into_iter().flat_map(|(key, paths)| paths.iter().map(move |path| (key, path)))
}

fn missing(key: &str, path: &Path) -> HostProblem {
    let text = path.to_string_lossy();
    let fix = if key == "hooks.program" {
        "correct the path, or install that program"
    } else if text.contains(['*', '?', '[']) {
        "name each folder, since this setting takes no patterns"
    } else if text.contains(',') {
        "write each path in quotes of its own"
    } else {
        "correct the path, or create or mount that folder"
    };
    problem(key, &format!("has no effect for {text}, which does not exist"), fix)
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;
    use super::*;

    fn settings(lines: &str) -> Config {
        config(&format!("'a'\n{lines}")).unwrap()
    }

    #[test]
    fn each_setting_that_another_undoes_is_named() {
        let (image, public) = ("scan.images = ['/i']", "scan.public_images = ['/i']");
        for (lines, keys) in [
            (String::new(), &[][..]),
            ("[libvirt]".into(), &[]),
            (format!("libvirt.left_images_mib = {SETUP_LEFT_IMAGES_MIB}"), &[]),
            (
                "local_disks = ['/d']\nleft_images_mib = 1\nleft_days = 3\nmultifd_channels = 16"
                    .into(),
                &[],
            ),
            (format!("{image}\n{public}\nscan.left_memory_mib = 1"), &[]),
            ("left_days = 3".into(), &["left_days"]),
            ("libvirt.left_days = 3".into(), &["libvirt.left_days"]),
            ("left_images_mib = 1\nlibvirt.local_disks = ['/d']".into(), &["left_images_mib"]),
            (
                "libvirt.left_images_mib = 1\nlocal_disks = ['/d']".into(),
                &["libvirt.left_images_mib"],
            ),
            ("scan.left_memory_mib = 1\nscan.cpu_percent = 0".into(), &["scan.left_memory_mib"]),
            (format!("{image}\nscan.cpu_percent = 0"), &["scan.images"]),
            (format!("{image}\nscan.images_read_mib = 0"), &["scan.images"]),
            (format!("{public}\nscan.images_index_mib = 0"), &["scan.public_images"]),
            ("scan.prepared_disks_mib = 9".into(), &[]),
            ("scan.prepared_disks_mib = 0\nscan.cpu_percent = 0".into(), &[]),
            (
                "scan.prepared_disks_mib = 9\nscan.cpu_percent = 0".into(),
                &["scan.prepared_disks_mib"],
            ),
            (
                "scan.prepared_disks_mib = 9\nscan.images_index_mib = 0".into(),
                &["scan.prepared_disks_mib"],
            ),
            ("rdma.device = 'mlx5_0'".into(), &["rdma.device"]),
            ("rdma.arena_mib = 9\nrdma.dscp = 26".into(), &["rdma.arena_mib", "rdma.dscp"]),
            ("scan.index_mib = 9".into(), &[]),
            ("scan.index_mib = 9\nscan.cpu_percent = 0".into(), &["scan.index_mib"]),
            ("admission.newcomers = 5".into(), &["admission.newcomers"]),
            ("multifd_channels = 200".into(), &["multifd_channels"]),
        ] {
            let found = of_values(&settings(&lines));
            let named = found.iter().filter_map(|it| it.cause.split(' ').next());
            assert_eq!(named.collect::<Vec<_>>(), keys, "{lines}");
        }
    }

    #[test]
    fn every_list_of_folders_is_looked_at() {
        let config = settings(
            "local_disks = ['/a']\nlibvirt.local_disks = ['/b']\nlibvirt.local_volumes = ['/v']\nscan.images = ['/c']\nhooks.program = '/h'",
        );
        let all: Vec<_> = paths(&config).map(|(_, path)| path.to_str().unwrap()).collect();
        assert_eq!(all, ["/a", "/b", "/v", "/c", "/h"]);
        assert_eq!(volume_group("/dev/vg0".as_ref()), Path::new("/etc/lvm/backup/vg0"));
        assert_eq!(volume_group("/devices/a".as_ref()), Path::new("/devices/a"));
    }
}

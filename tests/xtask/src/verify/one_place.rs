//! Checks that what the agent does in one place is done nowhere else.

use std::fs;
use std::path::Path;

use anyhow::Result;

const SEARCHED: [&str; 3] = ["migrator/src", "rack-agent/libvirt/src", "rack-agent/src"];

struct Rule {
    /// Texts by which a line is known to do it.
    signs: &'static [&'static str],
    /// The files and folders that may have them.
    homes: &'static [&'static str],
    advice: &'static str,
}

const RULES: &[Rule] = &[
    Rule {
        signs: &["\"/proc/{", "read_dir(\"/proc", "procfs::process", "cmdline\""],
        homes: &["migrator/src/process.rs"],
        advice: "read a process through `Process`",
    },
    Rule {
        signs: &["\"execute\":", "call::monitor"],
        homes: &["migrator/src/qmp/commands/mod.rs", "rack-agent/src/libvirt/driver/link.rs"],
        advice: "send a QMP command through a method of `Qmp`",
    },
    Rule {
        signs: &[
            "fs::rename",
            "renameat",
            "hard_link(",
            "linkat",
            "remove_file",
            "fs::remove_dir",
            "remove_dir_all",
            ".persist(",
        ],
        homes: &[
            "rack-agent/src/host/storage/folder/mod.rs",
            // These have no images, but notes,
            "migrator/src/postcopy/mod.rs",
            "migrator/src/precedence/mod.rs",
            "rack-agent/src/host/note/mod.rs",
            // libvirt's hook and definitions,
            "rack-agent/src/libvirt/boot_bar/hook.rs",
            "rack-agent/src/libvirt/definitions/of_libvirt.rs",
            // the folders of VMs,
            "rack-agent/src/vm/state_dir/aside.rs",
            "rack-agent/src/vm/state_dir/mod.rs",
            // logs and digest files,
            "rack-agent/src/disks/prepared/content.rs",
            "rack-agent/src/migration/console/leaving.rs",
            "rack-agent/src/rack/images/mod.rs",
            "rack-agent/src/rack/images/network.rs",
            "rack-agent/src/vm/logs.rs",
            // and sockets.
            "migrator/src/replication/disks/journal.rs",
            "migrator/src/replication/disks/replicas.rs",
            "migrator/src/socket.rs",
            "rack-agent/src/daemon/local.rs",
            "rack-agent/src/libvirt/sockets.rs",
            "rack-agent/src/vm/manager/descriptors.rs",
        ],
        advice: "rename, link or delete an image through `host::storage::folder`, and a note through `Note`",
    },
    Rule {
        signs: &["rename_over", "unlink(", "unlink_all"],
        homes: &[
            "rack-agent/src/host/storage/folder/mod.rs",
            // The rule of `core::disks` has asked for a proof under QEMU's lock.
            "rack-agent/src/host/storage/folder/steps.rs",
            // The rule of a swap has given the image a second name, or the file is this pair's copy.
            "rack-agent/src/host/storage/shared/folder.rs",
            "rack-agent/src/host/storage/shared/swap.rs",
            // The name of a journal has the number of its pair.
            "rack-agent/src/disks/kept/mod.rs",
            // The copies of devices are in the state directory, and no rollback needs them any more.
            "rack-agent/src/vm/manager/shared_devices.rs",
            // A mark has no data of a guest.
            "rack-agent/src/recovery/marks.rs",
            // The unfinished copy of a TPM's state has a hidden name, and its original still exists.
            "rack-agent/src/libvirt/off.rs",
        ],
        advice: "these prove nothing; call `folder::delete`, or follow the rule with `folder::Files`",
    },
    Rule {
        signs: &["folder::rename", "folder::link"],
        homes: &[
            // A swap has a rule of its own.
            "rack-agent/src/host/storage/shared/folder.rs",
            // These give a free name to a file that they have just made,
            "rack-agent/src/libvirt/files/unnamed.rs",
            "rack-agent/src/libvirt/images.rs",
            // and these also a second name to an image that must stay.
            "rack-agent/src/protection/local_disks.rs",
            "rack-agent/src/protection/stale_device.rs",
            // These name or set aside what is no disk: saved memory, UEFI variables and the state of a TPM,
            "rack-agent/src/libvirt/definitions/removal.rs",
            "rack-agent/src/libvirt/migration/places.rs",
            "rack-agent/src/libvirt/off.rs",
            "rack-agent/src/libvirt/tpm.rs",
            // and the folder of a rollback that was not finished.
            "rack-agent/src/vm/manager/shared_devices.rs",
        ],
        advice: "this asks no rule whether the name is due; follow the rule with `folder::Files`",
    },
    Rule {
        signs: &["file::replace(", "fs::write("],
        homes: &[
            "rack-agent/src/host/note/mod.rs",
            // These write for libvirt or the operator, or beside a digest file.
            "rack-agent/src/libvirt/off.rs",
            "rack-agent/src/libvirt/variables.rs",
            "rack-agent/src/rack/images/sketches.rs",
            "rack-agent/src/setup.rs",
            // The migrator writes to the kernel, and its notes to paths that the agent gives it.
            "migrator/src",
        ],
        advice: "write a state file as a `Note`",
    },
];

pub fn breaches(root: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    SEARCHED.iter().try_for_each(|folder| search(&root.join(folder), &mut found))?;
    Ok(found)
}

fn search(path: &Path, found: &mut Vec<String>) -> Result<()> {
    if path.file_stem().is_some_and(|name| name == "tests") {
        return Ok(());
    }
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| search(&entry?.path(), found));
    }
    if path.extension().is_some_and(|extension| extension == "rs") {
        found.extend(in_source(path, &fs::read_to_string(path)?));
    }
    Ok(())
}

/// Comments and unit tests do not count.
fn in_source(path: &Path, source: &str) -> Vec<String> {
    let lines = source.lines().take_while(|line| !line.ends_with("mod tests {"));
    let mut found = Vec::new();
    for (code, number) in lines.filter_map(|line| line.split("//").next()).zip(1..) {
        let broken = RULES.iter().filter(|rule| {
            rule.signs.iter().any(|sign| code.contains(sign))
                && !rule.homes.iter().any(|home| path.ancestors().any(|it| it.ends_with(home)))
        });
        found.extend(broken.map(|rule| format!("{}:{number}: {}", path.display(), rule.advice)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_way_to_rename_link_or_delete_is_found() {
        for call in [
            "fs::rename(a, b)",
            "tokio::fs::remove_file(a)",
            "fs::remove_dir_all(a)",
            "fs::hard_link(a, b)",
            "renameat_with(f, a, f, b, flags)",
            "unlinkat(f, a, flags)",
            "folder::unlink(f, a)",
            "folder::rename(f, a, b)",
            "folder::link(f, a, b)",
        ] {
            assert_eq!(in_source("a.rs".as_ref(), call).len(), 1, "{call}");
        }
        assert_eq!(in_source("a.rs".as_ref(), "folder::delete(f, a, proof)"), [""; 0]);
    }

    #[test]
    fn only_product_code_outside_the_home_counts() {
        let read = "fs::read(format!(\"/proc/{pid}/maps\"))";
        let source = format!("// {read}\n{read}\nmod tests {{\n{read}");
        let found = in_source("a.rs".as_ref(), &source);
        assert_eq!(found, [format!("a.rs:2: {}", RULES[0].advice)]);
        assert_eq!(in_source("/x/migrator/src/process.rs".as_ref(), &source), [""; 0]);
    }
}

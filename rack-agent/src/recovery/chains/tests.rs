use std::fs;
use std::process::Command;

use super::*;
use crate::host::storage::folder::tests::let_the_clock_tick;

/// What a restart does.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Boots,
    Warns,
    IsOutdated,
    IsRefused,
}

fn run(folder: &Path, script: &str) {
    let script = format!(
        "overlay() {{ qemu-img create -q -f qcow2 -F qcow2 -b \"$1\" \"$2\"; }}
         put() {{ qemu-io -c \"write -q -P $2 $3 64k\" \"$1\"; }}
         later() {{ touch -d '+5 seconds' \"$1\"; }}
         {script}"
    );
    let status = Command::new("sh").args(["-ec", &script]).current_dir(folder).status();
    assert!(status.unwrap().success(), "{script}");
    let_the_clock_tick();
}

/// A VM runs on `vms/top`, whose base is `vms/base`. Its definition is saved between both scripts.
fn restart(before: &str, after: &str) -> Outcome {
    let temp = tempfile::tempdir().unwrap();
    let folder = temp.path().join("vms");
    fs::create_dir(&folder).unwrap();
    run(
        &folder,
        "qemu-img create -q -f qcow2 base 4M; put base 1 0; overlay base top; put top 2 1M",
    );
    run(&folder, before);
    let image = |name: &str, usage: DiskUsage| {
        let path = folder.join(name);
        let place = disk_identity::place(&path).unwrap().of(path.to_str().unwrap());
        let shared = disk_identity::SHARED.to_owned();
        (DiskPlace { usage: usage.into(), place: shared, ..place }, Some(path))
    };
    let all = vec![image("top", DiskUsage::Written), image("base", DiskUsage::Read)];
    let mut images = Images { all, seen: Vec::new() };
    images.seen = images.describe(None, "").unwrap();
    run(&folder, after);
    match images.judge() {
        Ok(warnings) if warnings.is_empty() => Outcome::Boots,
        Ok(_) => Outcome::Warns,
        Err(error) if error.is::<Outdated>() => Outcome::IsOutdated,
        Err(_) => Outcome::IsRefused,
    }
}

#[test]
fn a_restart_finds_what_has_changed_a_chain_since_it_was_saved() {
    use Outcome::{Boots, IsOutdated, IsRefused, Warns};
    let snapshot = "overlay top new; put new 3 2M";
    let commit = "qemu-img commit -q -d top; later base";
    let pivot = format!("{commit}; put base 3 1M; later base");
    let beside = "mkdir ../night; overlay ../vms/top ../night/new; put ../night/new 3 0";
    let look_alike = "cp -p base was; put base 9 0; touch -r was base";
    for (case, before, after, expected) in [
        ("the guest writes", "", "put top 3 2M", Boots),
        ("a clone of its base appears", "", "overlay base clone; put clone 3 0", Boots),
        ("a backup is made", "", "cp top copy", Boots),
        ("an old snapshot is left", snapshot, "put top 4 2M", Boots),
        ("a blockpull", "", "qemu-img rebase -q -b '' top", Boots),
        ("a snapshot without writes", "", "overlay top new", Boots),
        ("a snapshot", "", snapshot, IsOutdated),
        ("two snapshots", "", "overlay top mid; overlay mid new; put new 3 0", IsOutdated),
        ("a snapshot in another folder", "", beside, IsOutdated),
        ("a snapshot into a prepared file", "overlay top new", "put new 3 0", IsOutdated),
        ("a commit without a pivot", "", commit, Warns),
        ("a commit with a pivot", "", pivot.as_str(), IsOutdated),
        ("a base of the same size and time", "", look_alike, IsRefused),
        ("an older base", "", "touch -d yesterday base", IsRefused),
    ] {
        assert_eq!(restart(before, after), expected, "{case}");
    }
}

#[test]
fn a_failed_start_leaves_a_disk_its_owner() {
    if !rustix::process::geteuid().is_root() {
        return rackferry_test_support::skip("only root changes owners");
    }
    for (script, owner) in
        [("chown 0 top", 64_901), ("touch new; mv new top", 0), ("rm top; touch top", 0)]
    {
        let temp = tempfile::tempdir().unwrap();
        let top = temp.path().join("top");
        run(temp.path(), "touch top; chown 64901 top");
        let before = DiskOwner::of(&top).unwrap();
        run(temp.path(), script);
        before.restore(&top).unwrap();
        assert_eq!(metadata(&top).unwrap().uid(), owner, "{script}");
    }
}

#[test]
fn a_disk_that_libvirt_has_given_back_is_named() {
    if !rustix::process::geteuid().is_root() {
        return rackferry_test_support::skip("only root changes owners");
    }
    let copied = "cp -p top copy; put copy 3 0; chown 0 top";
    assert_eq!(restart("chown 64901 top", copied), Outcome::IsOutdated);
    assert_eq!(restart("chown 64901 top", "chown 0 top"), Outcome::Warns);
}

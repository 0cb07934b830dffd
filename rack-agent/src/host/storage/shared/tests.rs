use std::io::Write;
use std::os::unix::fs::{FileExt, symlink};
use std::process::Command;

use rackferry_agent_core::protection::swap::Swap;

use super::swap::Swapper;
use super::*;
use crate::host::files::names_in;
use crate::host::storage::blank;
use crate::host::storage::folder::tests::DEEDS;
use crate::host::storage::lock::tests::{unlocked_writer, writer};

/// Images behind links, with the copies of pair 7.
fn pair(disks: usize) -> (tempfile::TempDir, Vec<SharedFile>) {
    let folder = tempfile::tempdir().unwrap();
    let make = |disk| {
        let [real, link] = ["real", "link"].map(|it| folder.path().join(format!("{it}{disk}")));
        fs::write(&real, "primary").unwrap();
        fs::set_permissions(&real, Permissions::from_mode(0o640)).unwrap();
        symlink(real, &link).unwrap();
        let file = SharedFile::find(&link, 7).unwrap();
        let inode = file.create_copy(|_, copy| copy.write_all_at(b"backup", 0)).unwrap();
        SharedFile { inode, ..file }
    };
    let files = (0..disks).map(make).collect();
    (folder, files)
}

/// A pair that has begun beside the stale images of an earlier failover.
fn pair_beside_older(disks: usize) -> (tempfile::TempDir, Vec<SharedFile>) {
    let (folder, mut files) = pair(disks);
    for file in &mut files {
        fs::write(with_suffix(&file.real, OF_PRIMARY), "older").unwrap();
        file.older = SharedFile::find(&file.path, 7).unwrap().older;
    }
    (folder, files)
}

fn contents(files: &[SharedFile], suffix: &str) -> Vec<String> {
    files.iter().map(|it| fs::read_to_string(with_suffix(&it.real, suffix)).unwrap()).collect()
}

/// Gives up the copies of a backup that has had them until now.
fn give_up(files: &[SharedFile], are_wanted: bool) -> io::Result<bool> {
    super::give_up(files, are_wanted, &|_| true)
}

fn boot(files: &[SharedFile]) -> io::Result<Vec<PathBuf>> {
    revoke_copies(&Vec::from_iter(files.iter().map(|it| it.path.clone())))
}

#[test]
fn what_nfs_may_have_denied_is_tried_once_more() {
    let (_folder, files) = pair(1);
    for (code, expected) in
        [(Errno::ACCESS, 2), (Errno::BUSY, 2), (Errno::TXTBSY, 2), (Errno::IO, 1)]
    {
        let calls = parking_lot::Mutex::new(0);
        let failed = files[0].in_folder(|_| -> io::Result<()> {
            *calls.lock() += 1;
            Err(code.into())
        });
        assert_eq!(Errno::from_io_error(&failed.unwrap_err()), Some(code));
        assert_eq!(calls.into_inner(), expected, "{code}");
    }
}

#[test]
fn half_a_swap_is_never_booted_nor_given_up_and_can_be_completed() {
    for steps in 1..6 {
        let (_folder, files) = pair(2);
        let before = fs::metadata(&files[1].path).unwrap().ino();
        (0..steps).for_each(|_| assert_ne!(Swapper::new(&files).step().unwrap(), Swap::Run));
        assert!(boot(&files).unwrap_err().to_string().contains("PATH.rackferry-next-7"));
        assert!(give_up(&files, false).unwrap());
        let [first, second] = [0, 1].map(|at| fs::read(&files[at].path).ok());
        assert!(first == second || second.is_none(), "libvirt would boot disks of two moments");
        put_in_place(&files).unwrap();
        put_in_place(&files).unwrap();
        boot(&files).unwrap();
        assert_eq!(contents(&files, IMAGE), ["backup"; 2]);
        assert_eq!(contents(&files, OF_PRIMARY), ["primary"; 2]);
        assert!(files[0].path.is_symlink());
        assert_eq!(fs::metadata(&files[0].path).unwrap().mode() & 0o777, 0o640);
        assert_eq!(successor(&files[1].path, before).unwrap(), Some(files[1].inode));
        assert_eq!(successor(&files[0].path, before).unwrap(), None);
    }
}

#[test]
fn an_image_boots_from_a_folder_that_only_the_user_of_qemu_may_read() {
    if !nix::unistd::geteuid().is_root() {
        return rackferry_test_support::skip("only root acts as another user");
    }
    let folder = tempfile::Builder::new().tempdir_in("/var/tmp").unwrap();
    let paths = [folder.path().join("a.img")];
    fs::write(&paths[0], "").unwrap();
    std::os::unix::fs::chown(&paths[0], Some(64_912), Some(64_912)).unwrap();
    std::os::unix::fs::chown(folder.path(), Some(64_911), None).unwrap();
    fs::set_permissions(folder.path(), Permissions::from_mode(0o700)).unwrap();
    crate::host::storage::users::note(User { uid: 64_911, gid: 64_911 });
    let squashed = User { uid: 65_534, gid: 65_534 };
    run_as(squashed, || revoke_copies(&paths)).unwrap();
    assert_eq!(run_as(squashed, || successor(&paths[0], 1)).unwrap(), None);
}

#[test]
fn an_outdated_image_is_replaced_only_if_nobody_has_written_it_since_the_pair_began() {
    for (disks, suffix) in [(1, OF_PRIMARY), (2, OF_PRIMARY), (1, OF_BACKUP)] {
        for is_written in [false, true] {
            let (_folder, mut files) = pair(disks);
            for file in &mut files {
                let older = with_suffix(&file.real, suffix);
                fs::write(&older, "older").unwrap();
                file.older = SharedFile::find(&file.path, 7).unwrap().older;
                if is_written {
                    fs::write(&older, "in use again").unwrap();
                }
            }
            match suffix {
                OF_BACKUP => assert!(!give_up(&files, true).unwrap()),
                _ => put_in_place(&files).unwrap(),
            }
            for file in &files {
                assert_eq!(file.clear_displaced().unwrap().len(), usize::from(is_written));
                let kept = fs::read_to_string(with_suffix(&file.real, &format!("{suffix}+"))).ok();
                assert_eq!(kept.as_deref(), is_written.then_some("in use again"), "{suffix}");
            }
        }
    }
}

#[test]
fn no_image_is_lost_if_the_agent_dies_after_each_step_of_a_swap() {
    let (_folder, mut files) = pair(2);
    for file in &mut files {
        file.is_ahead = true;
        fs::write(with_suffix(&file.real, OF_PRIMARY), "in use").unwrap();
        fs::write(file.unmerged_path().unwrap(), "of an earlier pair 7").unwrap();
    }
    let mut steps = 0;
    while Swapper::new(&files).step().unwrap() != Swap::Run {
        steps += 1;
        for file in &files {
            let read = |suffix| fs::read(with_suffix(&file.real, suffix)).unwrap_or_default();
            assert!([IMAGE, OF_PRIMARY].map(read).contains(&b"primary".to_vec()), "step {steps}");
        }
    }
    assert_eq!(steps, 12);
    for (suffix, expected) in [
        (IMAGE, "backup"),
        (".rackferry-stale", "primary"),
        (".rackferry-stale-7", "primary"),
        (".rackferry-stale+", "in use"),
        (".rackferry-stale-7+", "of an earlier pair 7"),
    ] {
        assert_eq!(contents(&files, suffix), [expected; 2], "{suffix}");
    }
    assert_eq!(files[0].clear_displaced().unwrap().len(), 2);
}

#[test]
fn no_foreign_write_is_lost_between_any_two_steps_of_a_swap() {
    for (disks, steps) in [(1, 3), (2, 8)] {
        for before in 0..steps {
            let (folder, files) = pair_beside_older(disks);
            (0..before).for_each(|_| assert_ne!(Swapper::new(&files).step().unwrap(), Swap::Run));
            for file in &files {
                let stale = with_suffix(&file.real, OF_PRIMARY);
                let stale = File::options().append(true).create(true).open(stale);
                stale.unwrap().write_all(b" theirs").unwrap();
            }
            put_in_place(&files).unwrap();
            assert_eq!(contents(&files, IMAGE), vec!["backup"; disks]);
            let read = |name: &String| fs::read_to_string(folder.path().join(name)).unwrap();
            let all = String::from_iter(names_in(folder.path()).unwrap().iter().map(read));
            let counts = ["primary", "theirs"].map(|it| all.matches(it).count());
            assert_eq!(counts, [disks; 2], "after {before} steps: {all}");
        }
    }
}

#[test]
fn no_swap_replaces_a_file_that_has_got_the_name_of_the_image_since_the_last_look() {
    // Variables take the way of storage that lacks `RENAME_NOREPLACE`.
    for (is_unmirrored, is_placing) in [(false, false), (false, true), (true, true)] {
        let (folder, mut files) = pair(1);
        files[0].is_unmirrored = is_unmirrored;
        let file = &files[0];
        let seen = fs::metadata(&file.real).unwrap().ino();
        let mut swapper = Swapper::new(&files);
        assert!(matches!(swapper.step().unwrap(), Swap::Link(..)));
        let restored = folder.path().join("restored");
        fs::write(&restored, "theirs").unwrap();
        fs::rename(restored, &file.real).unwrap();
        if is_placing {
            file.place(CopyName::Own, Some(seen)).unwrap();
        }
        while swapper.step().unwrap() != Swap::Run {}
        assert!(file.is_in_place().unwrap());
        let mut kept = [OF_PRIMARY, ".rackferry-stale+"].map(|it| contents(&files, it)).concat();
        kept.sort();
        assert_eq!(kept, ["primary", "theirs"], "{is_unmirrored}, {is_placing}");
    }
}

#[test]
fn an_image_keeps_its_name_if_a_boot_has_come_since_the_last_look() {
    let (_folder, files) = pair(1);
    let seen = fs::metadata(&files[0].real).unwrap().ino();
    assert!(matches!(Swapper::new(&files).step().unwrap(), Swap::Link(..)));
    boot(&files).unwrap();
    files[0].place(CopyName::Own, Some(seen)).unwrap_err();
    assert_eq!(contents(&files, IMAGE), ["primary"]);
}

#[test]
fn a_swap_leaves_only_the_image_and_its_stale_forerunner() {
    let (folder, files) = pair(1);
    put_in_place(&files).unwrap();
    let mut names = names_in(folder.path()).unwrap();
    names.sort();
    assert_eq!(names, ["link0", "real0", "real0.rackferry-stale"]);
}

#[test]
fn a_writer_without_a_lock_spares_the_outdated_image_of_any_disk() {
    for used in 0..3 {
        let (_folder, files) = pair_beside_older(3);
        let mut cat = unlocked_writer(&with_suffix(&files[used].real, OF_PRIMARY));
        put_in_place(&files).unwrap();
        let displaced = Vec::from_iter(files.iter().map(|it| it.clear_displaced().unwrap().len()));
        cat.wait().unwrap();
        assert_eq!(displaced, [0, 1, 2].map(|at| usize::from(at == used)));
    }
}

#[test]
fn an_outdated_image_goes_only_after_the_swap_and_stays_for_an_overlay() {
    use crate::host::storage::image::tests::header;

    let (folder, files) = pair_beside_older(2);
    fs::write(folder.path().join("test"), header(3, "real1.rackferry-stale", Some("raw"))).unwrap();
    put_in_place(&files).unwrap();
    assert_eq!(contents(&files, ".rackferry-stale+"), ["older"; 2]);
    for (file, stays) in files.iter().zip([false, true]) {
        let why = file.clear_displaced().unwrap().pop().map(|(_, why)| why.to_string());
        assert_eq!(why.as_deref(), stays.then_some("it is the backing file of test"));
        assert_eq!(with_suffix(&file.real, ".rackferry-stale+").exists(), stays);
    }
}

#[test]
fn a_copy_that_a_qemu_has_is_not_deleted() {
    let (_folder, files) = pair(1);
    let _qemu = writer(&files[0].copy_path());
    let name = files[0].numbered(COPY);
    let why = files[0].in_folder(|folder| folder.delete(&name, |_| true)).unwrap();
    assert!(why.unwrap().to_string().contains("it is locked by a QEMU"));
    assert!(give_up(&files, false).unwrap());
    assert_eq!(contents(&files, OF_BACKUP), ["backup"]);
}

#[test]
fn a_returning_host_deletes_only_the_copies_that_nobody_has_used() {
    let pairs = [false, true].map(|is_revoked| (pair(DEEDS.len()), is_revoked));
    for ((_folder, files), is_revoked) in pairs {
        let describe = |file: &SharedFile| Version::of(&file.describe_copy().unwrap().unwrap());
        let versions = Vec::from_iter(files.iter().map(describe));
        let seen: Proof<'_> = &|about| versions.contains(&Version::of(about));
        let copies = match is_revoked {
            true => boot(&files).unwrap(),
            false => files.iter().map(SharedFile::copy_path).collect(),
        };
        // The first deed writes nothing, so its place is that of the copy which nobody uses.
        for ((deed, act), (file, copy)) in DEEDS.iter().zip(files.iter().zip(&copies)).skip(1) {
            act(copy);
            // A new file has another inode, so no record knows it under the name with a `+`.
            let is_known = !is_revoked || fs::metadata(copy).unwrap().ino() == file.inode;
            assert_eq!(file.used_copy(seen).unwrap().as_ref(), is_known.then_some(copy), "{deed}");
        }
        assert!(super::give_up(&files, false, seen).unwrap());
        assert_eq!(Vec::from_iter(copies.iter().map(|it| it.exists())), [false, true, true, true]);
    }
}

#[test]
fn a_copy_that_cannot_be_formatted_is_removed() {
    let (_folder, files) = pair(1);
    let file = SharedFile::find(&files[0].path, 8).unwrap();
    file.create_copy(|_, _| Err(io::ErrorKind::StorageFull.into())).unwrap_err();
    assert!(!file.has_copy().unwrap());
}

#[test]
fn no_swap_follows_a_boot() {
    let (folder, files) = pair(2);
    let revoked = Vec::from_iter(files.iter().map(|it| with_suffix(&it.copy_path(), "+")));
    assert_eq!(boot(&files).unwrap(), revoked);
    assert!(put_in_place(&files).unwrap_err().to_string().contains("was deleted"));
    assert_eq!(contents(&files, IMAGE), ["primary"; 2]);
    // Only the host that has made the copies deletes them.
    assert_eq!(contents(&files, ".rackferry-copy-7+"), ["backup"; 2]);
    assert!(!give_up(&files, false).unwrap());
    assert_eq!(names_in(folder.path()).unwrap().len(), 4);
}

#[test]
fn a_copy_is_found_by_a_later_pair_and_given_up_unless_it_is_the_last() {
    let (folder, files) = pair(3);
    let found_by = |session| SharedFile { session, ..files[0].clone() }.older_copies().unwrap();
    assert_eq!([6, 7, 8].map(found_by), [vec![], vec![], vec![files[0].copy_path()]]);
    fs::remove_file(&files[2].real).unwrap();
    assert!(give_up(&files, false).unwrap());
    assert_eq!(contents(&files[2..], OF_BACKUP), ["backup"]);
    assert_eq!(names_in(folder.path()).unwrap().len(), 6);
}

#[test]
fn a_copy_has_the_layout_and_the_base_of_its_image() {
    let folder = tempfile::tempdir().unwrap();
    let run = |arguments: &str| {
        let mut tool = Command::new("qemu-img");
        let output = tool.args(arguments.split(' ')).current_dir(&folder).output().unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        output.stdout
    };
    let info = |name: &str| {
        let all: serde_json::Value =
            serde_json::from_slice(&run(&format!("info --output=json {name}"))).unwrap();
        let base = ["backing-filename", "backing-filename-format"];
        let keys = ["virtual-size", "cluster-size", "format-specific"].into_iter().chain(base);
        Vec::from_iter(keys.map(|key| all[key].clone()))
    };
    run("create -f raw base 1M");
    for options in [
        "compat=0.10 -F raw -b base",
        "cluster_size=4k,refcount_bits=8,lazy_refcounts=on",
        "extended_l2=on,compression_type=zstd -F raw -b ./base",
    ] {
        run(&format!("create -f qcow2 -o {options} image 3M"));
        let image = File::open(folder.path().join("image")).unwrap();
        let copy = File::create(folder.path().join("copy")).unwrap();
        blank::write_qcow2_like(&image, &copy, false).unwrap();
        assert_eq!(info("copy"), info("image"), "{options}");
        run("check copy");
    }
}

#[test]
fn an_image_that_has_lost_its_name_in_a_swap_is_explained() {
    let (_folder, files) = pair(1);
    fs::rename(&files[0].real, with_suffix(&files[0].real, OF_PRIMARY)).unwrap();
    let why = successor(&files[0].path, 1).unwrap_err().to_string();
    assert!(why.contains("real0 is missing") && why.contains("PATH.rackferry-copy-7"), "{why}");
    put_in_place(&files).unwrap();
    ensure_named(&files[0].path).unwrap();
    assert_eq!(contents(&files, OF_PRIMARY), ["primary"]);
}

#[test]
fn a_name_without_room_for_a_suffix_is_refused_also_behind_a_link() {
    let folder = tempfile::tempdir().unwrap();
    for (length, fits) in [(225, true), (226, false)] {
        let [real, link] =
            ["x".repeat(length), length.to_string()].map(|it| folder.path().join(it));
        fs::write(&real, "").unwrap();
        symlink(&real, &link).unwrap();
        assert_eq!([real, link].map(|it| ensure_room_for_suffix(&it).is_ok()), [fits; 2]);
    }
}

#[test]
fn an_image_that_is_ahead_of_its_copy_outlasts_the_next_failover() {
    for (disks, is_ahead) in [(1, true), (2, true), (2, false)] {
        let (_folder, mut files) = pair(disks);
        files.iter_mut().for_each(|file| file.is_ahead = is_ahead);
        put_in_place(&files).unwrap();
        put_in_place(&files).unwrap();
        let next = |file: &SharedFile| {
            let file = SharedFile::find(&file.path, 8).unwrap();
            SharedFile { inode: file.create_copy(|_, _| Ok(())).unwrap(), ..file }
        };
        put_in_place(&Vec::from_iter(files.iter().map(next))).unwrap();
        assert_eq!(contents(&files, OF_PRIMARY), vec!["backup"; disks]);
        for file in &files {
            let kept = fs::read_to_string(with_suffix(&file.real, ".rackferry-stale-7")).ok();
            assert_eq!(kept.as_deref(), is_ahead.then_some("primary"));
        }
    }
}

#[test]
fn a_backup_that_has_refused_to_take_over_keeps_its_copy() {
    let (_folder, mut files) = pair(1);
    files[0].is_refused = true;
    assert!(!give_up(&files, false).unwrap());
    assert_eq!([IMAGE, OF_BACKUP].map(|it| contents(&files, it)), [["primary"], ["backup"]]);
}

#[test]
fn only_mounts_of_copies_are_ours() {
    let mountinfo = "20 1 0:9 / /srv rw - nfs4 x rw\n\
        21 20 0:9 /a.rackferry-copy-7 /srv/a\\040b rw - nfs4 x rw\n\
        22 20 0:9 /b.rackferry-stale//deleted /srv/b rw - nfs4 x rw\n\
        23 20 0:9 /x.rackferry-backup/c /srv/c rw - nfs4 x rw\n";
    assert_eq!(cover::covered_in(mountinfo), ["/srv/a b", "/srv/b"].map(PathBuf::from));
}

#[test]
fn a_read_only_cover_is_on_the_image_alone_also_where_mounts_propagate() {
    use nix::mount::{MsFlags, mount};
    if !nix::unistd::geteuid().is_root() {
        return rackferry_test_support::skip("only root mounts");
    }
    let (folder, files) = pair(1);
    let (file, none) = (&files[0], None::<&str>);
    let is_writable = || File::options().write(true).open(&file.real).is_ok();
    // The mounts are in a namespace of this thread, which stands in for libvirt.
    let test = || {
        let daemon = fs::read_link("/proc/thread-self")?;
        let daemon = daemon.file_name().unwrap().to_str().unwrap().parse().unwrap();
        mount(Some(folder.path()), folder.path(), none, MsFlags::MS_BIND, none)?;
        mount(none, folder.path(), none, MsFlags::MS_SHARED, none)?;
        drop(file.cover_with_copy(daemon)?);
        for writable in [false, false, true, true, false] {
            file.set_cover_writable(daemon, writable)?;
            let mut covered = cover::covered(daemon)?;
            covered.retain(|path| path.starts_with(folder.path()));
            assert_eq!((is_writable(), covered), (writable, vec![file.real.clone()]));
        }
        file.uncover(None)?;
        assert_eq!(contents(&files, IMAGE), ["primary"]);
        Ok(())
    };
    file.uncovered(test).unwrap();
}

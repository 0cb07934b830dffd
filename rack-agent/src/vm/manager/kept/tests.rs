use std::fs::{self, File};
use std::path::PathBuf;
use std::time::SystemTime;

use rackferry_agent_core::protection::note::{Pauser, Role, Stage};
use rackferry_migrator::replication::Image;

use super::*;
use crate::disks::arriving::Made;
use crate::disks::kept::image::CLOSED_WITHIN;
use crate::disks::unfinished;
use crate::host::storage::folder::tests::DEEDS;
use crate::host::storage::shared::{OF_BACKUP, OF_PRIMARY, SharedFile};
use crate::host::storage::version::{ImageMark, Version};
use crate::vm::manager::tests::open_in;
use crate::vm::{NotedDomain, SharedDevice};

struct Host {
    folder: tempfile::TempDir,
    vms: VmManager,
}

impl Host {
    async fn new() -> Self {
        Self::open(tempfile::tempdir().unwrap()).await
    }

    async fn open(folder: tempfile::TempDir) -> Self {
        Self { vms: open_in(folder.path()).await, folder }
    }

    fn path(&self, suffix: &str) -> PathBuf {
        self.folder.path().join(format!("disk{suffix}"))
    }

    fn with_shared_file(&self) -> ReplicaNote {
        fs::write(self.path(""), "").unwrap();
        let shared = vec![SharedFile::find(&self.path(""), 0).unwrap()];
        ReplicaNote { shared, ..Default::default() }
    }

    /// A complete backup of a VM ends. Its disk has the VM's name.
    async fn keep(&self, vm: &str) -> ReplicaNote {
        self.keep_as(vm, true).await
    }

    async fn keep_as(&self, vm: &str, is_backup: bool) -> ReplicaNote {
        fs::write(self.path(""), vm).unwrap();
        let role = if is_backup { Role::Backup } else { Role::default() };
        let note = ReplicaNote { role, images: vec![self.path("")], ..Default::default() };
        self.vms.change_replica_note(vm, |old| *old = Some(note)).await.unwrap();
        self.vms.note_complete(vm).await.unwrap();
        self.vms.remove_replica(vm, MigrationId(0)).await.unwrap();
        assert!(!self.path("").is_symlink() && !self.path("").exists());
        self.vms.kept_copy(vm, MigrationId(0)).unwrap()
    }

    async fn spared(&self) -> usize {
        self.vms.supervisor.spared_images().await.len()
    }

    async fn assert_comes_back(&self, vm: &str, note: &ReplicaNote) {
        self.vms.bring_back(vm, note).await.unwrap();
        assert_eq!(fs::read_to_string(self.path("")).unwrap(), vm);
        self.vms.put_aside(vm, note).await.unwrap();
    }
}

#[tokio::test]
async fn a_copy_replaces_neither_that_of_another_vm_nor_a_folder() {
    let host = Host::new().await;
    let db = host.keep("db").await;
    let web = host.keep("web").await;
    host.assert_comes_back("db", &db).await;
    host.assert_comes_back("web", &web).await;

    let host = Host::new().await;
    fs::create_dir(host.path(OF_BACKUP)).unwrap();
    host.assert_comes_back("db", &host.keep("db").await).await;
}

#[tokio::test]
async fn a_copy_replaces_an_older_one_only_if_nobody_has_used_that() {
    let host = Host::new().await;
    host.keep("db").await;
    host.keep("db").await;
    assert_eq!(host.spared().await, 0);
    for (deed, act) in DEEDS {
        let host = Host::new().await;
        host.keep("db").await;
        let _user = act(&host.path(OF_BACKUP));
        let theirs = fs::read(host.path(OF_BACKUP)).unwrap();
        host.assert_comes_back("db", &host.keep("db").await).await;
        assert_eq!(fs::read(host.path(&format!("{OF_BACKUP}+"))).unwrap(), theirs, "{deed}");
        assert_eq!(host.spared().await, 1, "{deed}");
    }
}

#[tokio::test]
async fn the_copy_of_one_role_does_not_vouch_for_that_of_the_other() {
    for (is_written, spared) in [(false, 0), (true, 1)] {
        let host = Host::new().await;
        host.keep("db").await;
        let _user = is_written.then(|| DEEDS[1].1(&host.path(OF_BACKUP)));
        host.keep_as("db", false).await;
        host.keep("db").await;
        assert_eq!(host.spared().await, spared);
    }
}

#[tokio::test]
async fn a_copy_that_others_have_used_neither_boots_nor_moves() {
    for (is_sealed, (deed, act)) in
        [false, true].into_iter().flat_map(|it| DEEDS.map(|deed| (it, deed)))
    {
        let host = Host::new().await;
        let mut note = host.keep("db").await;
        if !is_sealed {
            note.seals.clear();
            host.vms.supervisor.disks.kept_file("db").write(&note).unwrap();
        }
        host.assert_comes_back("db", &note).await;
        let _user = act(&host.path(OF_BACKUP));
        assert!(host.vms.bring_back("db", &note).await.is_err(), "{is_sealed}: {deed}");
        assert!(!host.path("").exists(), "{is_sealed}: {deed}");
    }
}

#[tokio::test]
async fn a_kept_copy_with_both_names_ends_with_the_right_one() {
    for does_boot in [false, true] {
        let host = Host::new().await;
        let note = host.keep("db").await;
        // An agent has ended between the link and the unlink that give the copy its name back.
        fs::hard_link(host.path(OF_BACKUP), host.path("")).unwrap();
        match does_boot {
            true => host.vms.bring_back("db", &note).await.unwrap(),
            false => host.vms.put_aside("db", &note).await.unwrap(),
        }
        let names = ["", OF_BACKUP, &format!("{OF_BACKUP}+")].map(|it| host.path(it).exists());
        assert_eq!((names, host.spared().await), ([does_boot, !does_boot, false], 0));
        host.assert_comes_back("db", &note).await;
    }
}

#[tokio::test]
async fn a_kept_copy_with_both_names_stays_the_disk_of_whoever_has_used_it() {
    for (deed, act) in DEEDS {
        let host = Host::new().await;
        let note = host.keep("db").await;
        fs::hard_link(host.path(OF_BACKUP), host.path("")).unwrap();
        let _user = act(&host.path(""));
        let theirs = fs::read(host.path("")).unwrap();
        drop(host.vms.put_aside("db", &note).await);
        assert_eq!(fs::read(host.path("")).unwrap(), theirs, "{deed}");
    }
}

#[tokio::test]
async fn a_kept_copy_still_boots_after_a_failed_boot_through_a_symbolic_link() {
    let host = Host::new().await;
    let note = host.keep("db").await;
    std::os::unix::fs::symlink(host.path(OF_BACKUP), host.path("")).unwrap();
    // The agent may refuse the link in either call, but it must leave the copy where it is.
    drop(host.vms.bring_back("db", &note).await);
    drop(host.vms.put_aside("db", &note).await);
    let names = crate::host::files::names_in(host.folder.path()).unwrap();
    assert!(host.path(OF_BACKUP).is_file(), "{names:?}");
    crate::host::files::unless_missing(fs::remove_file(host.path(""))).unwrap();
    host.assert_comes_back("db", &note).await;
}

#[tokio::test]
async fn a_copy_that_an_operator_has_named_and_written_boots_without_its_journal() {
    let host = Host::new().await;
    let mut note = host.keep("db").await;
    note.disks = vec![Image { disk: 0, path: host.path(""), format: "raw".into() }];
    let journal = note.journal().unwrap();
    fs::write(&journal, [0; 40]).unwrap();
    fs::rename(host.path(OF_BACKUP), host.path("")).unwrap();
    let _user = DEEDS[1].1(&host.path(""));
    host.vms.bring_back("db", &note).await.unwrap_err();
    host.vms.put_aside("db", &note).await.unwrap();
    assert_eq!((host.path("").exists(), journal.exists(), host.spared().await), (true, true, 1));
    fs::remove_file(journal).unwrap();
    host.vms.bring_back("db", &note).await.unwrap();
}

#[tokio::test]
async fn a_backup_whose_agent_ends_between_its_note_and_its_names_is_kept() {
    let host = Host::new().await;
    let (disk, hidden) = (host.path(""), unfinished(&host.path("")));
    fs::write(&hidden, "db").unwrap();
    let about = fs::metadata(&hidden).unwrap();
    let dir = host.vms.supervisor.state.vm("db");
    fs::create_dir_all(dir.path()).unwrap();
    dir.copies().note(vec![Made::new(disk.clone(), &about, 0, None)]).unwrap();
    let note = ReplicaNote { role: Role::Backup, images: vec![disk.clone()], ..Default::default() };
    host.vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
    // The name is taken, so the agent gets no further than the note.
    fs::write(&disk, "").unwrap();
    host.vms.note_complete("db").await.unwrap_err();
    fs::remove_file(&disk).unwrap();
    host.vms.remove_replica("db", MigrationId(0)).await.unwrap();
    host.assert_comes_back("db", &host.vms.kept_copy("db", MigrationId(0)).unwrap()).await;
}

#[tokio::test]
async fn the_copy_of_a_device_replaces_no_file_and_goes_only_if_it_is_the_noted_one() {
    let host = Host::new().await;
    let copy = host.path(".rackferry-device-0");
    let device = SharedDevice::new("/dev/a".as_ref(), "a", false, true);
    let device = SharedDevice { copy: Some(copy.clone()), ..device };
    fs::write(&copy, "theirs").unwrap();
    host.vms.create_device_copy("db", 0, &device, 512).await.unwrap();
    assert_eq!(fs::read(host.path(".rackferry-device-0+")).unwrap(), b"theirs");
    let note = ReplicaNote {
        images: vec![copy.clone()],
        marks: vec![ImageMark::of(&fs::metadata(&copy).unwrap())],
        devices: vec![device],
        ..Default::default()
    };
    host.vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
    let user = DEEDS[0].1(&copy);
    host.vms.supervisor.disks.remove_device_images("db").await.unwrap();
    assert_eq!((copy.exists(), host.spared().await), (true, 2));
    drop(user);
    host.vms.supervisor.disks.remove_device_images("db").await.unwrap();
    assert!(!copy.exists());
}

#[tokio::test]
async fn the_unfinished_copy_of_a_device_goes_only_if_this_pair_has_made_it() {
    for is_ours in [true, false] {
        let host = Host::new().await;
        let copy = host.path(".rackferry-device-0");
        let device = SharedDevice::new("/dev/a".as_ref(), "a", false, true);
        let device = SharedDevice { copy: Some(copy.clone()), ..device };
        let note = ReplicaNote { devices: vec![device.clone()], ..Default::default() };
        host.vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
        if is_ours {
            host.vms.create_device_copy("db", 0, &device, 512).await.unwrap();
        } else {
            fs::write(&copy, "of an earlier pair").unwrap();
        }
        host.vms.supervisor.disks.remove_device_images("db").await.unwrap();
        assert_eq!((copy.exists(), host.spared().await), (!is_ours, usize::from(!is_ours)));
    }
}

#[tokio::test]
async fn the_image_of_a_backup_that_others_have_used_keeps_its_name() {
    for (is_complete, (deed, act)) in
        [false, true].into_iter().flat_map(|it| DEEDS.map(|deed| (it, deed)))
    {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        fs::write(&path, "ours").unwrap();
        let about = fs::metadata(&path).unwrap();
        let image = Image { disk: 0, path: path.clone(), format: "raw".into() };
        let note = ReplicaNote {
            role: Role::Backup,
            stage: if is_complete { Stage::Complete } else { Stage::Incomplete },
            images: vec![path.clone()],
            marks: vec![ImageMark::of(&about)],
            blanks: vec![Version::of(&about)],
            disks: vec![image],
            ..Default::default()
        };
        fs::write(note.journal().unwrap(), [0; 40]).unwrap();
        let host = Host::open(folder).await;
        host.vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
        if is_complete {
            tokio::time::sleep(CLOSED_WITHIN).await;
        }
        let _user = act(&path);
        host.vms.remove_replica("db", MigrationId(0)).await.unwrap();
        assert!(path.exists() && host.spared().await == 1, "{is_complete}: {deed}");
        assert!(host.vms.kept_copy("db", MigrationId(0)).is_err(), "{is_complete}: {deed}");
    }
}

#[tokio::test]
async fn a_backup_is_kept_although_its_qemu_has_written_lazy_refcounts() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk");
    let mut create = std::process::Command::new("qemu-img");
    create.args(["create", "-q", "-f", "qcow2", "-o", "lazy_refcounts=on"]).arg(&path);
    assert!(create.arg("1M").status().unwrap().success());
    let note = ReplicaNote {
        role: Role::Backup,
        stage: Stage::Complete,
        images: vec![path.clone()],
        marks: vec![ImageMark::of(&fs::metadata(&path).unwrap())],
        disks: vec![Image { disk: 0, path: path.clone(), format: "qcow2".into() }],
        ..Default::default()
    };
    fs::write(note.journal().unwrap(), [0; 40]).unwrap();
    let closed = SystemTime::now() + 10 * CLOSED_WITHIN;
    File::open(&path).unwrap().set_modified(closed).unwrap();
    let host = Host::open(folder).await;
    host.vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
    host.vms.remove_replica("db", MigrationId(0)).await.unwrap();
    assert_eq!((host.path(OF_BACKUP).exists(), host.spared().await), (true, 0));
}

#[tokio::test]
async fn a_disk_may_be_a_link_but_a_copy_must_be_whole() {
    let host = Host::new().await;
    std::os::unix::fs::symlink("disk-real", host.path("")).unwrap();
    let note = host.keep("db").await;
    host.assert_comes_back("db", &note).await;
    fs::write(host.path("-real"), "").unwrap();
    let why = format!("{:#}", host.vms.bring_back("db", &note).await.unwrap_err());
    assert!(why.contains("truncated"), "{why}");
}

#[tokio::test]
async fn a_redo_follows_a_shared_copy_to_its_new_name() {
    let host = Host::new().await;
    let mut note = host.with_shared_file();
    let image = |disk, path| Image { disk, path, format: "raw".into() };
    note.disks = vec![image(0, note.shared[0].copy_path()), image(1, host.path("-local"))];
    assert_eq!(note.in_place().disks[0].path, note.shared[0].real);
    assert_eq!(note.in_place().journal(), note.journal());
}

#[tokio::test]
async fn no_old_definition_boots_shared_disks() {
    let host = Host::new().await;
    let mut note = host.with_shared_file();
    host.vms.bring_back("db", &note).await.unwrap();
    note.domain = Some(NotedDomain { xml: String::new(), autostart: false, transient: false });
    let why = host.vms.bring_back("db", &note).await.unwrap_err().to_string();
    assert!(why.contains("older than its shared disks"), "{why}");
}

#[tokio::test]
async fn a_primary_is_not_released_onto_a_replaced_image() {
    let host = Host::new().await;
    let note = ReplicaNote { role: Role::Primary(Pauser::HandOver), ..host.with_shared_file() };
    host.vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
    host.vms.ensure_not_replaced("db").await.unwrap();
    fs::rename(host.path(""), host.path(OF_PRIMARY)).unwrap();
    fs::write(host.path(""), "").unwrap();
    host.vms.ensure_not_replaced("db").await.unwrap_err();
}

#[tokio::test]
async fn a_journal_that_nobody_will_replay_goes_unless_it_has_a_checkpoint() {
    for (content, stays) in [(vec![0; 40], false), (vec![], false), (vec![7; 40], true)] {
        let host = Host::new().await;
        // Its image is missing, so the copy is not kept.
        let note = ReplicaNote {
            role: Role::Backup,
            stage: Stage::Complete,
            images: vec![host.path("")],
            marks: vec![ImageMark::noted(0, None)],
            disks: vec![Image { disk: 0, path: host.path(""), format: "raw".into() }],
            ..Default::default()
        };
        let journal = note.journal().unwrap();
        fs::write(&journal, content).unwrap();
        host.vms.change_replica_note("db", |old| *old = Some(note)).await.unwrap();
        assert!(host.vms.recorded_images().unwrap().contains(&journal));
        host.vms.remove_replica("db", MigrationId(0)).await.unwrap();
        assert_eq!((journal.exists(), host.spared().await), (stays, usize::from(stays)));
    }
}

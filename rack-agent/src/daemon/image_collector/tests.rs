use super::*;
use crate::disks::left::tests::left;
use crate::policy::Policy;
use crate::vm::ManagerConfig;

#[async_trait]
impl Coordinator for GetDepartureResponse {
    async fn departure(&self, _: GetDepartureRequest) -> Result<Self> {
        Ok(*self)
    }
}

async fn manager(state: &Path) -> VmManager {
    let config = ManagerConfig {
        state_dir: state.to_owned(),
        memory_ceiling_bytes: 0,
        qemu: Default::default(),
        preallocate: None,
        policy: Policy { is_enforced: false, ..Policy::default() },
        qemu_uids: Default::default(),
        devices: Default::default(),
    };
    VmManager::open(config).await.unwrap().0
}

#[tokio::test]
async fn without_libvirt_an_image_goes_only_beyond_a_limit_and_with_every_proof() {
    let temp = tempfile::tempdir().unwrap();
    let state = temp.path().join("state");
    let vms = &manager(&state).await;
    let [sent, doubtful] = [true, false].map(|is_confirmed| {
        let record = left(temp.path().join(is_confirmed.to_string()));
        let record = Record { is_renamed: true, namesakes: 1, ..record };
        let mut noise = vec![0; 2 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        fs::write(&record.path, noise).unwrap();
        fs::rename(&record.path, record.present_path()).unwrap();
        record.clone().leave(&state, is_confirmed).unwrap();
        record.present_path()
    });
    for (mib, is_settled, problems, stays) in
        [(0, true, 0, true), (9, true, 0, true), (1, false, 2, true), (1, true, 1, false)]
    {
        let coordinator = &GetDepartureResponse { has_moved: true, is_alive: true, is_settled };
        let of_others = Limits { mib, days: 7, keeps: false };
        let collector = ImageCollector {
            vms,
            libvirt: None,
            of_domains: Limits::default(),
            of_others,
            coordinator,
        };
        let report = collector.look().await;
        assert_eq!((report.problems.len(), sent.exists()), (problems, stays), "{report:?}");
        assert!(doubtful.exists() && report.bytes > 0);
    }
}

#[tokio::test]
async fn an_image_that_is_left_to_the_operator_is_named_beyond_a_limit() {
    let temp = tempfile::tempdir().unwrap();
    let state = temp.path().join("state");
    let vms = &manager(&state).await;
    let record = Record { quota: Quota::Libvirt, is_renamed: true, ..left(temp.path().join("a")) };
    let image = record.present_path();
    fs::rename(&record.path, &image).unwrap();
    File::open(&image).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    Record { left_at: SystemTime::UNIX_EPOCH, handled_at: None, ..record }.save(&state).unwrap();
    for keeps in [true, false] {
        let collector = ImageCollector {
            vms,
            libvirt: None,
            of_domains: Limits { mib: 1, days: 7, keeps },
            of_others: Limits::default(),
            coordinator: &GetDepartureResponse {
                has_moved: true,
                is_alive: true,
                is_settled: true,
            },
        };
        let problems = collector.look().await.problems.concat();
        assert_eq!((problems.contains("keep_left_images"), image.exists()), (keeps, keeps));
    }
}

#[tokio::test]
async fn an_image_that_may_be_the_current_one_is_named_until_its_vm_has_run_elsewhere() {
    let temp = tempfile::tempdir().unwrap();
    let state = temp.path().join("state");
    let vms = &manager(&state).await;
    let record = Record { is_renamed: true, is_doubted: true, ..left(temp.path().join("a")) };
    fs::rename(&record.path, record.present_path()).unwrap();
    record.leave(&state, false).unwrap();
    for (has_moved, is_alive, named, is_warned) in [
        (false, false, 1, true),
        (false, true, 0, true),
        (false, false, 1, true),
        (true, false, 0, false),
        (false, false, 0, false),
    ] {
        let coordinator = &GetDepartureResponse { has_moved, is_alive, is_settled: false };
        let none = Limits::default();
        let collector =
            ImageCollector { vms, libvirt: None, of_domains: none, of_others: none, coordinator };
        assert_eq!(collector.doubted().await.0.len(), named);
        assert_eq!(vms.doubts_about_images("web").is_some(), is_warned);
    }
}

#[tokio::test]
async fn the_copy_of_an_undone_migration_goes_without_limits_once_its_vm_has_gone_on() {
    let temp = tempfile::tempdir().unwrap();
    let state = temp.path().join("state");
    let vms = &manager(&state).await;
    let record = Record { is_renamed: true, is_undone: true, ..left(temp.path().join("a")) };
    let image = record.present_path();
    fs::rename(&record.path, &image).unwrap();
    record.leave(&state, true).unwrap();
    fs::write(LEFT_IMAGE.of(&state, "damaged").path(), "{").unwrap();
    assert_eq!(vms.recorded_images().unwrap(), [&*image]);
    for is_settled in [false, true] {
        let coordinator = &GetDepartureResponse { has_moved: false, is_alive: true, is_settled };
        let none = Limits::default();
        let collector =
            ImageCollector { vms, libvirt: None, of_domains: none, of_others: none, coordinator };
        assert_eq!(collector.look().await.problems.len(), 1, "the damaged record is named");
        assert_eq!(image.exists(), !is_settled);
    }
}

/// The owner of `web` vouches for this id.
struct Owner(u64);

#[async_trait]
impl Coordinator for Owner {
    async fn departure(&self, request: GetDepartureRequest) -> Result<GetDepartureResponse> {
        let is_settled = request.image == Some(self.0);
        Ok(GetDepartureResponse { has_moved: false, is_alive: true, is_settled })
    }
}

#[tokio::test]
async fn an_undone_copy_goes_only_if_the_owner_vouches_for_the_disks_of_its_vm() {
    let temp = tempfile::tempdir().unwrap();
    let state = temp.path().join("state");
    let vms = &manager(&state).await;
    let record = Record { is_renamed: true, is_undone: true, ..left(temp.path().join("a")) };
    let image = record.present_path();
    fs::rename(&record.path, &image).unwrap();
    record.leave(&state, true).unwrap();
    for (vouched, stays) in [("db", true), ("web", false)] {
        let collector = ImageCollector {
            vms,
            libvirt: None,
            of_domains: Limits::default(),
            of_others: Limits::default(),
            coordinator: &Owner(own_disks(vouched)),
        };
        collector.look().await;
        assert_eq!(image.exists(), stays, "{vouched}");
    }
}

#[tokio::test]
async fn a_copy_of_an_undone_migration_that_cannot_be_deleted_is_a_problem() {
    let temp = tempfile::tempdir().unwrap();
    let state = temp.path().join("state");
    let vms = &manager(&state).await;
    let record = Record { is_renamed: true, is_undone: true, ..left(temp.path().join("a")) };
    fs::hard_link(&record.path, record.present_path()).unwrap();
    record.leave(&state, true).unwrap();
    let collector = ImageCollector {
        vms,
        libvirt: None,
        of_domains: Limits::default(),
        of_others: Limits::default(),
        coordinator: &GetDepartureResponse { is_settled: true, ..Default::default() },
    };
    let problems = collector.look().await.problems;
    assert!(problems.concat().contains("of web is not deleted"), "{problems:?}");
}

#[tokio::test]
async fn a_spared_image_is_named_until_it_is_gone() {
    let temp = tempfile::tempdir().unwrap();
    let vms = manager(&temp.path().join("state")).await;
    let image = left(temp.path().join("a")).path;
    vms.supervisor().disks.spare("web", &image, "it is in use").await;
    fs::write(&image, "").unwrap();
    assert_eq!(vms.supervisor().spared_images().await.len(), 1);
    fs::remove_file(&image).unwrap();
    assert_eq!(vms.supervisor().spared_images().await, []);
}

#[tokio::test]
async fn a_spared_volume_is_still_named_after_a_boot() {
    use crate::disks::spared::{SPARED, Spared};
    use crate::host::storage::version::ImageMark;

    let temp = tempfile::tempdir().unwrap();
    let vms = manager(&temp.path().join("state")).await;
    let path = temp.path().join("volume");
    let note = Spared {
        vm: "web".to_owned(),
        path: path.clone(),
        why: String::new(),
        mark: Some(ImageMark::noted(0, None)),
        boot: Some("earlier".to_owned()),
    };
    let file = SPARED.of(&vms.supervisor().config.state_dir, "a");
    file.save(&note).await.unwrap();
    assert_eq!(vms.supervisor().spared_images().await, []);
    fs::write(&path, "").unwrap();
    assert_eq!(vms.supervisor().spared_images().await.len(), 1);
    fs::remove_file(&path).unwrap();
    assert_eq!(vms.supervisor().spared_images().await, []);
    assert!(file.read().unwrap().is_none());
}

#[tokio::test]
async fn a_failed_rename_is_a_problem_until_the_name_is_free() {
    let temp = tempfile::tempdir().unwrap();
    let state = temp.path().join("state");
    let vms = &manager(&state).await;
    let rename_error = Some("it is a link".to_owned());
    let record = Record { rename_error, ..left(temp.path().join("a")) };
    record.save(&state).unwrap();
    let coordinator = &GetDepartureResponse { has_moved: true, is_alive: true, is_settled: true };
    let limits = Limits { mib: 1, days: 7, keeps: false };
    let collector =
        ImageCollector { vms, libvirt: None, of_domains: limits, of_others: limits, coordinator };
    assert!(collector.look().await.problems.concat().ends_with("is not renamed: it is a link"));
    fs::rename(&record.path, temp.path().join("b")).unwrap();
    assert!(collector.look().await.problems.is_empty());
}

#[tokio::test]
async fn an_image_is_not_renamed_while_it_has_an_overlay() {
    use crate::host::storage::image::tests::header;

    let temp = tempfile::tempdir().unwrap();
    let state = temp.path().join("state");
    let vms = &manager(&state).await;
    let mut record = left(temp.path().join("a"));
    let overlay = temp.path().join("linked");
    fs::write(&overlay, header(3, "a", Some("raw"))).unwrap();
    let collector = ImageCollector {
        vms,
        libvirt: None,
        of_domains: Limits::default(),
        of_others: Limits::default(),
        coordinator: &GetDepartureResponse { has_moved: true, is_alive: true, is_settled: true },
    };
    let why = format!("{:#}", collector.rename(&mut record).await.unwrap_err());
    assert!(why.contains("it is the backing file of linked") && record.path.exists(), "{why}");
    fs::remove_file(&overlay).unwrap();
    collector.rename(&mut record).await.unwrap();
    assert!(!record.path.exists());
}

#[tokio::test]
async fn images_stay_while_they_may_be_the_last_ones() {
    let temp = tempfile::tempdir().unwrap();
    let state = temp.path().join("state");
    let vms = &manager(&state).await;
    let of_domains = Limits { mib: 1, days: 7, keeps: false };
    let record = Record {
        quota: Quota::Libvirt,
        left_at: SystemTime::UNIX_EPOCH,
        ..left(temp.path().join("a"))
    };
    record.save(&state).unwrap();
    let problems = async |has_moved, is_alive| {
        let coordinator = &GetDepartureResponse { has_moved, is_alive, is_settled: false };
        let collector = ImageCollector {
            vms,
            libvirt: None,
            of_domains,
            of_others: Limits::default(),
            coordinator,
        };
        collector.look().await.problems.concat()
    };
    assert!(problems(false, true).await.contains("not known to have moved"));
    assert!(problems(true, false).await.contains("not renamed: the VM is not known to run"));
    // As an agent that is killed before it notes the rename.
    let aside = record.aside(&record.path);
    fs::rename(&record.path, &aside).unwrap();
    assert!(problems(true, false).await.contains("beyond the limits: the VM is"));
    // An operator takes it back.
    fs::rename(&aside, &record.path).unwrap();
    assert_eq!(problems(true, false).await, "");
    assert!(record.path.exists() && !record.note(&state).exists());
}

use std::fs;
use std::time::Duration;

use rackferry_dedup_index::PAGE_SIZE;

use super::*;
use crate::host::files::names_in;
use crate::host::storage::version::Version;

const BLOCK: u64 = PAGE_SIZE as u64;
const HOLD: Hold = Hold { domain: DomainId::SITE, until: Some(100), round: Some(1) };

struct Host {
    state: tempfile::TempDir,
    disks: tempfile::TempDir,
    prepared: Prepared,
}

impl Host {
    /// It holds the VMs `web` and `db`.
    fn new() -> Self {
        let [state, disks] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let host = Self { prepared: Prepared::open(state.path()), state, disks };
        host.prepared.set_limit(1 << 30);
        host.keep(&[("web", HOLD), ("db", HOLD)]);
        host
    }

    fn keep(&self, holds: &[(&str, Hold)]) {
        self.prepared.keep(holds.iter().map(|&(vm, hold)| (vm.to_owned(), hold)).collect());
    }

    fn content(&self, vm: &str, image: &str) -> Arc<Content> {
        let origin = Origin { path: image.into(), domain: DomainId::SITE, is_by_file: false };
        self.prepared.content_for(vm, &origin, Some(self.disks.path())).unwrap()
    }

    /// Each byte stands for a block.
    fn write(&self, content: &Content, gap: Range<u64>, bytes: &[u8]) -> io::Result<()> {
        let blocks = Vec::from_iter(bytes.iter().map(|byte| [*byte; PAGE_SIZE]));
        self.prepared.write(content, gap, &blocks)
    }

    fn tidy(&self, second: u64, is_busy: bool) {
        self.prepared.tidy(SystemTime::UNIX_EPOCH + Duration::from_secs(second), is_busy).unwrap();
    }

    /// The files beside the disks, and those in the state directory.
    fn files(&self) -> [usize; 2] {
        let noted = self.state.path().join("prepared-blocks");
        [self.disks.path(), noted.as_path()].map(|folder| names_in(folder).unwrap().len())
    }

    fn version(&self) -> Version {
        Version::of(&fs::metadata("/").unwrap())
    }
}

fn read(content: &Content, count: u32) -> Vec<u8> {
    let mut blocks = vec![[9; PAGE_SIZE]; count as usize];
    content.read(&Vec::from_iter(0..count), &mut blocks).unwrap();
    blocks.iter().map(|block| block[0]).collect()
}

#[test]
fn a_round_leaves_exactly_the_blocks_that_the_image_has_now() {
    let host = Host::new();
    let content = host.content("web", "/a");
    host.write(&content, 0..0, &[1; 64]).unwrap();
    assert!(!content.take_if_outworn());
    let full = content.taken();
    host.write(&content, 0..0, &[2; 64]).unwrap();
    assert_eq!(content.taken(), full);
    assert_eq!([(); 2].map(|()| content.take_if_outworn()), [true, false]);

    host.write(&content, 0..1, &[2, 0, 3]).unwrap();
    host.write(&content, 4..6, &[4]).unwrap();
    assert!(!content.has_version(host.version()));
    content.finish(7, host.version()).unwrap();
    assert!(content.has_version(host.version()));
    assert_eq!(read(&content, 7), [0, 2, 0, 3, 0, 0, 4]);
    assert_eq!(fs::metadata(&content.path).unwrap().len(), 8 * BLOCK);
    assert!(content.taken() < full / 4, "{}", content.taken());
}

#[test]
fn the_file_has_neither_the_name_nor_the_form_of_a_disk() {
    let host = Host::new();
    let content = host.content("web", "/srv/web.img");
    host.write(&content, 0..0, &[7]).unwrap();
    let name = names_in(host.disks.path()).unwrap().remove(0);
    assert!(name.starts_with('.') && name.ends_with(".rackferry-prepared"), "{name}");
    assert!(!name.contains("web"));
    assert!(!fs::read(&content.path).unwrap()[..PAGE_SIZE].contains(&7));
    assert_eq!(fs::metadata(&content.path).unwrap().mode() & 0o777, 0o600);
}

#[test]
fn a_shared_base_goes_with_its_last_vm_and_leaves_nothing() {
    let host = Host::new();
    let base = host.content("web", "/base");
    assert!(Arc::ptr_eq(&base, &host.content("db", "/base")));
    host.content("web", "/web");
    assert_eq!(host.files(), [2, 4]);
    host.keep(&[("db", HOLD)]);
    host.tidy(0, true);
    assert_eq!(host.files(), [2, 4], "other VMs still arrive");
    host.tidy(0, false);
    assert_eq!(host.files(), [1, 2]);
    host.keep(&[]);
    host.tidy(0, false);
    assert_eq!(host.files(), [0, 0]);
    assert!(host.write(&base, 0..0, &[1]).is_err());
    assert_eq!(host.prepared.loss("db"), None);
}

#[test]
fn the_blocks_of_an_image_go_when_no_vm_has_it_any_more() {
    let host = Host::new();
    let all = [("web", "/old"), ("web", "/base"), ("db", "/base"), ("web", "/new")];
    let all = all.map(|(vm, image)| host.content(vm, image));
    let new = Origin { path: "/new".into(), domain: DomainId::SITE, is_by_file: false };
    host.prepared.keep_only("web", &[new]);
    host.tidy(0, false);
    assert_eq!(all.map(|it| it.path.exists()), [false, true, true, true]);
    assert_eq!(host.prepared.loss("web"), None);
}

#[test]
fn blocks_go_at_once_when_their_vm_changes_its_dedup_domain() {
    let host = Host::new();
    host.content("web", "/a");
    host.keep(&[("web", Hold { domain: DomainId::named("other"), ..HOLD })]);
    host.tidy(0, true);
    assert_eq!(host.files(), [0, 0]);
}

#[test]
fn the_next_agent_keeps_blocks_until_their_time_and_serves_them_once_it_is_told() {
    for is_told in [false, true] {
        let mut host = Host::new();
        let content = host.content("web", "/a");
        host.write(&content, 0..0, &[1, 2]).unwrap();
        content.finish(2, host.version()).unwrap();
        host.prepared = Prepared::open(host.state.path());
        host.tidy(99, false);
        assert_eq!(host.prepared.taken_by("web"), content.taken());
        assert!(host.prepared.usable().is_empty());
        if is_told {
            host.keep(&[("web", Hold { until: None, ..HOLD })]);
            let content = host.prepared.usable().remove(0);
            assert_eq!(read(&content, 2), [1, 2]);
            assert!(content.has_version(host.version()));
        }
        host.tidy(100, false);
        assert_eq!(host.files(), if is_told { [1, 2] } else { [0, 0] });
    }
}

#[test]
fn the_limit_stops_growth_but_no_refresh() {
    let host = Host::new();
    let content = host.content("web", "/a");
    host.write(&content, 0..0, &[1; 8]).unwrap();
    host.prepared.set_limit(content.taken());
    let why = host.write(&content, 8..8, &[1]).unwrap_err();
    assert!(why.to_string().contains("scan.prepared_disks_mib"), "{why}");
    host.write(&content, 0..0, &[2; 8]).unwrap();
    assert_eq!(read(&content, 8), [2; 8]);
}

#[test]
fn a_full_target_refuses_a_new_image_before_its_first_block_and_still_refreshes_the_others() {
    let host = Host::new();
    let content = host.content("web", "/a");
    let new = Origin { path: "/b".into(), domain: DomainId::SITE, is_by_file: false };
    for limit in [0, content.taken() + BLOCK] {
        host.prepared.set_limit(limit);
        let why = host.prepared.content_for("web", &new, Some(host.disks.path())).unwrap_err();
        assert!(why.to_string().contains("scan.prepared_disks_mib"), "{why}");
        assert!(Arc::ptr_eq(&content, &host.content("web", "/a")));
        assert_eq!(host.files(), [1, 2]);
    }
}

#[test]
fn the_next_agent_finishes_a_deletion_unless_the_file_is_somebody_elses() {
    for is_theirs in [false, true] {
        let mut host = Host::new();
        let content = host.content("web", "/a");
        let doomed = Suffix::Doomed.of(&content.path);
        fs::rename(&content.path, &doomed).unwrap();
        if is_theirs {
            fs::write(&doomed, "theirs").unwrap();
        }
        host.prepared = Prepared::open(host.state.path());
        host.tidy(0, false);
        assert_eq!(host.files(), [usize::from(is_theirs), 0]);
    }
}

#[test]
fn the_next_agent_gives_up_what_exceeds_a_lower_limit() {
    let mut host = Host::new();
    let [large, small] = [("web", 64), ("db", 8)].map(|(vm, blocks)| {
        let content = host.content(vm, vm);
        host.write(&content, 0..0, &vec![1; blocks]).unwrap();
        content.taken()
    });
    for (limit, files) in [(large + small, [2, 4]), (large, [1, 2]), (0, [0, 0])] {
        host.prepared = Prepared::open(host.state.path());
        host.prepared.set_limit(limit);
        host.tidy(0, false);
        assert_eq!(host.files(), files, "{limit}");
    }
    assert!(host.prepared.loss("db").unwrap().contains("scan.prepared_disks_mib"));
}

#[test]
fn the_space_of_a_shared_base_is_counted_once() {
    let host = Host::new();
    let [base, _] = ["web", "db"].map(|vm| host.content(vm, "/base"));
    host.write(&base, 0..0, &[1; 8]).unwrap();
    let [web, db] = ["web", "db"].map(|vm| host.prepared.share_of(vm));
    assert_eq!((web + db, host.prepared.taken_by("web")), (base.taken(), base.taken()));
}

#[test]
fn all_blocks_give_way_to_a_disk_and_the_loss_is_told_until_the_next_round() {
    let host = Host::new();
    let content = host.content("web", "/a");
    host.write(&content, 0..0, &[1; 8]).unwrap();
    let path = host.disks.path().join("copy");
    fs::write(&path, [1; PAGE_SIZE]).unwrap();
    let file = File::open(&path).unwrap();
    let adopt = || host.prepared.adopt(file.try_clone().unwrap()).unwrap();
    assert!(adopt().is_none(), "the rule has not deleted it");
    fs::remove_file(&path).unwrap();
    let failed = adopt().unwrap();
    assert!(adopt().is_none(), "it is held once");
    let device = content.device();
    assert_eq!(host.prepared.taken_on(device), content.taken() + failed.taken);

    host.prepared.give_way(host.disks.path(), device, 0).unwrap();
    assert_eq!((host.files(), failed.is_closed()), ([1, 2], false));
    host.prepared.give_way(host.disks.path(), device, u64::MAX).unwrap();
    assert_eq!((host.files(), failed.is_closed()), ([0, 0], true));
    assert_eq!(host.prepared.taken_on(device), 0);
    for (round, is_told) in [(Some(1), true), (None, true), (Some(2), false)] {
        host.keep(&[("web", Hold { round, ..HOLD })]);
        assert_eq!(host.prepared.loss("web").is_some(), is_told, "{round:?}");
    }
}

#[test]
fn a_file_that_somebody_else_has_put_there_is_neither_written_nor_deleted() {
    let host = Host::new();
    let content = host.content("web", "/a");
    fs::write(&content.path, "theirs").unwrap();
    assert!(host.write(&content, 0..0, &[1]).is_err());
    host.tidy(0, false);
    assert!(host.prepared.loss("web").is_some());
    assert_eq!(host.files(), [1, 0]);
    assert_eq!(fs::read(&content.path).unwrap(), b"theirs");
}

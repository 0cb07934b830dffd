use super::*;
use crate::host::storage::folder::tests::{DEEDS, let_the_clock_tick};
use crate::vm::{LocalRole, Mark, MigrationId, Side, Status};

const MARK: Mark = Mark { migration: MigrationId(1), generation: 2, side: Side::Target };

/// How far a copy has come when its agent dies.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Stage {
    Opened,
    HalfWritten,
    Whole,
}

const STAGES: [Stage; 3] = [Stage::Opened, Stage::HalfWritten, Stage::Whole];

struct Arrival {
    temp: tempfile::TempDir,
    dir: VmDir,
    path: PathBuf,
}

impl Arrival {
    fn at(stage: Stage) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let state = StateDir::open(&temp.path().join("state")).unwrap();
        let dir = state.create("web", "", &Status::new(LocalRole::incoming(MARK), true)).unwrap();
        let path = temp.path().join("disk");
        let mut file = File::create(&path).unwrap();
        let about = file.metadata().unwrap();
        let placeholder = Some(Placeholder::Raw(4));
        let made = [Made { path: path.clone(), inode: about.ino(), bytes: 0, placeholder }];
        fs::write(dir.path().join(FILE), serde_json::to_vec(&made).unwrap()).unwrap();
        seal(&dir, &about).unwrap();
        if stage >= Stage::HalfWritten {
            hide(&dir).unwrap();
            let_the_clock_tick();
            file.write_all(b"data").unwrap();
        }
        if stage == Stage::Whole {
            give_names(&dir).unwrap();
        }
        Self { temp, dir, path }
    }

    fn spared(&self) -> Vec<PathBuf> {
        remove_unused(&self.dir).unwrap().into_iter().map(|(path, _)| path).collect()
    }

    fn files(&self) -> Vec<String> {
        let mut names = crate::host::files::names_in(self.temp.path()).unwrap();
        names.retain(|name| name != "state");
        names
    }
}

#[test]
fn only_a_whole_copy_has_the_name_of_its_disk() {
    let arrival = Arrival::at(Stage::HalfWritten);
    assert_eq!(fs::read(&arrival.path).unwrap(), [0; 4]);
    assert!(is_made(&arrival.dir, &arrival.path).unwrap());
    assert_eq!(finished(&unfinished(&arrival.path)), arrival.path);
    for _ in 0..2 {
        give_names(&arrival.dir).unwrap();
        assert_eq!(fs::read(&arrival.path).unwrap(), b"data");
        assert_eq!(arrival.files(), ["disk"]);
    }
}

#[test]
fn a_copy_that_nobody_has_touched_is_removed() {
    for stage in STAGES {
        let arrival = Arrival::at(stage);
        assert_eq!((arrival.spared().len(), arrival.files().len()), (0, 0), "{stage:?}");
    }
}

#[test]
fn what_others_have_used_stays_and_is_reported() {
    for stage in STAGES {
        for (deed, act) in DEEDS {
            let arrival = Arrival::at(stage);
            let _user = act(&arrival.path);
            let theirs = fs::read(&arrival.path).unwrap();
            if stage == Stage::HalfWritten {
                assert!(give_names(&arrival.dir).is_err(), "{deed}");
            }
            assert_eq!(arrival.spared(), [&*arrival.path], "{stage:?}: {deed}");
            assert_eq!(arrival.files(), ["disk"], "{stage:?}: {deed}");
            assert_eq!(fs::read(&arrival.path).unwrap(), theirs, "{stage:?}: {deed}");
        }
    }
}

#[test]
fn nothing_is_removed_without_its_records_or_after_the_guest_has_run() {
    let arrival = Arrival::at(Stage::Whole);
    let write = |standing| arrival.dir.write_status(&Status::new(standing, true)).unwrap();
    write(LocalRole::owned(2));
    assert!(arrival.spared().is_empty());
    write(LocalRole::incoming(MARK));
    // Earlier agents have sealed nothing.
    fs::remove_file(arrival.dir.path().join(SEALS)).unwrap();
    assert_eq!(arrival.spared(), [&*arrival.path]);
    fs::write(arrival.dir.path().join(FILE), "[{").unwrap();
    assert!(remove_unused(&arrival.dir).is_err() && give_names(&arrival.dir).is_err());
    assert_eq!(arrival.files(), ["disk"]);
}

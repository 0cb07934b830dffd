use super::*;
use crate::disks::finished;
use crate::host::storage::folder::tests::{DEEDS, let_the_clock_tick};
use crate::host::storage::lock::tests::unlocked_writer;

const HIDDEN: &str = ".disk.rackferry-new";

/// How far a copy has come when its agent dies.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Stage {
    Opened,
    HalfWritten,
    Whole,
    Named,
}

const STAGES: [Stage; 4] = [Stage::Opened, Stage::HalfWritten, Stage::Whole, Stage::Named];

struct Arrival {
    temp: tempfile::TempDir,
    copies: Copies,
    path: PathBuf,
}

impl Arrival {
    fn at(stage: Stage) -> Self {
        let temp = tempfile::tempdir().unwrap();
        fs::create_dir(temp.path().join("state")).unwrap();
        let copies = Copies::of(&temp.path().join("state"));
        let path = temp.path().join("disk");
        let mut file = File::create(&path).unwrap();
        let about = file.metadata().unwrap();
        copies.note(vec![Made::new(path.clone(), &about, 0, Some(Placeholder::Raw(4)))]).unwrap();
        copies.seal(&about).unwrap();
        if stage >= Stage::HalfWritten {
            copies.hide().unwrap();
            copies.note_begun().unwrap();
            let_the_clock_tick();
            file.write_all(b"data").unwrap();
        }
        if stage >= Stage::Whole {
            copies.note_whole().unwrap();
        }
        if stage == Stage::Named {
            copies.give_names().unwrap();
        }
        Self { temp, copies, path }
    }

    /// An agent has ended between the link and the unlink that give the copy its name.
    fn with_both_names() -> Self {
        let arrival = Self::at(Stage::Named);
        fs::hard_link(&arrival.path, unfinished(&arrival.path)).unwrap();
        arrival
    }

    /// Holds the turn as the agent, and does `meanwhile` while a guard waits to take the names back.
    fn while_a_guard_waits<T>(&self, meanwhile: impl FnOnce() -> T) -> (io::Result<()>, T) {
        let vm_folder = fs::canonicalize(&self.copies.vm_folder).unwrap();
        let descriptors = || {
            let all = fs::read_dir("/proc/self/fd").unwrap().flatten();
            all.filter(|it| fs::read_link(it.path()).is_ok_and(|to| to == vm_folder)).count()
        };
        std::thread::scope(|scope| {
            let turn = File::open(&vm_folder).unwrap();
            turn.lock().unwrap();
            let guard = scope.spawn(|| self.copies.take_names_back());
            // The guard has read the records once it has opened the folder.
            while descriptors() < 2 && !guard.is_finished() {
                std::thread::yield_now();
            }
            let result = meanwhile();
            drop(turn);
            (guard.join().unwrap(), result)
        })
    }

    fn spared(&self, may_have_run: bool) -> Vec<PathBuf> {
        let spared = self.copies.remove_unused(|| Ok(may_have_run)).unwrap();
        spared.into_iter().map(|(path, _)| path).collect()
    }

    fn files(&self) -> Vec<String> {
        let mut names = crate::host::files::names_in(self.temp.path()).unwrap();
        names.retain(|name| name != "state");
        names.sort();
        names
    }
}

#[test]
fn only_a_committed_copy_has_the_name_of_its_disk() {
    for stage in [Stage::HalfWritten, Stage::Whole] {
        let arrival = Arrival::at(stage);
        assert_eq!(fs::read(&arrival.path).unwrap(), [0; 4], "{stage:?}");
        assert!(arrival.copies.find(&arrival.path).unwrap().is_some());
        assert_eq!(finished(&unfinished(&arrival.path)), arrival.path);
        for _ in 0..2 {
            arrival.copies.give_names().unwrap();
            assert_eq!(fs::read(&arrival.path).unwrap(), b"data");
            assert_eq!(arrival.files(), ["disk"]);
        }
    }
}

#[test]
fn a_copy_that_nobody_has_touched_is_removed() {
    for stage in STAGES {
        let arrival = Arrival::at(stage);
        arrival.copies.note_outdated().unwrap();
        assert_eq!((arrival.spared(false).len(), arrival.files().len()), (0, 0), "{stage:?}");
    }
}

#[test]
fn what_others_have_used_stays_and_is_reported() {
    for stage in STAGES {
        for (deed, act) in DEEDS {
            let arrival = Arrival::at(stage);
            arrival.copies.note_outdated().unwrap();
            let _user = act(&arrival.path);
            let theirs = fs::read(&arrival.path).unwrap();
            if matches!(stage, Stage::HalfWritten | Stage::Whole) {
                assert!(arrival.copies.check_names().is_err(), "{deed}");
                assert!(arrival.copies.give_names().is_err(), "{deed}");
            }
            assert_eq!(arrival.spared(false), [&*arrival.path], "{stage:?}: {deed}");
            assert_eq!(arrival.files(), ["disk"], "{stage:?}: {deed}");
            assert_eq!(fs::read(&arrival.path).unwrap(), theirs, "{stage:?}: {deed}");
        }
    }
}

#[test]
fn a_hidden_copy_stays_if_it_was_written_or_restored_after_its_qemu_had_it() {
    let later = SystemTime::now() + 10 * crate::disks::IMAGE_LIMIT;
    for modified in [later, SystemTime::UNIX_EPOCH] {
        let arrival = Arrival::at(Stage::Whole);
        arrival.copies.note_outdated().unwrap();
        let hidden = unfinished(&arrival.path);
        File::open(&hidden).unwrap().set_modified(modified).unwrap();
        assert_eq!(arrival.spared(false), [hidden]);
        assert_eq!(arrival.files(), [HIDDEN]);
    }
}

#[test]
fn a_hidden_copy_goes_only_in_the_version_that_its_qemu_was_seen_to_leave() {
    for (is_seen, is_written) in [(true, false), (true, true), (false, false)] {
        let arrival = Arrival::at(Stage::HalfWritten);
        let hidden = unfinished(&arrival.path);
        arrival.copies.note_outdated().unwrap();
        if is_seen {
            arrival.copies.seal_at_end().unwrap();
        }
        if is_written {
            let_the_clock_tick();
            fs::write(&hidden, "mine").unwrap();
            // A late witness must not vouch for this write.
            arrival.copies.seal_at_end().unwrap();
        } else {
            arrival.copies.note_unseen_end().unwrap();
        }
        let stays = is_written || !is_seen;
        assert_eq!(arrival.spared(false), Vec::from_iter(stays.then(|| hidden.clone())));
        assert_eq!(hidden.exists(), stays);
    }
}

#[test]
fn a_copy_that_took_long_goes_when_its_source_keeps_the_disk() {
    let arrival = Arrival::at(Stage::HalfWritten);
    let note = File::open(MADE.at(&arrival.copies.vm_folder).path()).unwrap();
    note.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    arrival.copies.note_outdated().unwrap();
    assert_eq!((arrival.spared(false).len(), arrival.files().len()), (0, 0));
}

#[test]
fn a_blank_under_its_hidden_name_goes_only_if_nobody_has_used_it() {
    for act in DEEDS.map(|(_, act)| Some(act)).into_iter().chain([None]) {
        let arrival = Arrival::at(Stage::HalfWritten);
        arrival.copies.note_outdated().unwrap();
        let blank = Suffix::Blank.of(&arrival.path);
        fs::rename(&arrival.path, &blank).unwrap();
        let user = act.map(|act| act(&blank));
        assert_eq!(arrival.spared(false).len(), usize::from(user.is_some()));
        assert_eq!(blank.exists(), user.is_some());
    }
}

#[test]
fn a_placeholder_stays_if_a_program_without_a_lock_has_it_while_the_copy_gets_its_name() {
    for has_ended in [false, true] {
        let arrival = Arrival::at(Stage::Whole);
        let mut dd = unlocked_writer(&arrival.path);
        arrival.copies.give_names_unflushed().unwrap();
        let mut write = || {
            dd.stdin.take().unwrap().write_all(b"theirs").unwrap();
            dd.wait().unwrap();
        };
        if has_ended {
            write();
        }
        arrival.copies.flush_names().unwrap();
        if !has_ended {
            write();
        }
        let theirs = fs::read(arrival.temp.path().join(".disk.rackferry-doomed+")).unwrap();
        assert_eq!(theirs, b"\0\0\0\0theirs");
        assert_eq!(fs::read(&arrival.path).unwrap(), b"data");
    }
}

#[test]
fn a_placeholder_has_the_name_at_which_the_next_agent_looks_until_it_is_gone() {
    let arrival = Arrival::at(Stage::Whole);
    let placeholder = File::open(&arrival.path).unwrap();
    arrival.copies.give_names().unwrap();
    // The kernel tells the last name of a deleted file.
    let own_path = crate::host::own_path(std::os::fd::AsRawFd::as_raw_fd(&placeholder));
    let last = fs::read_link(own_path).unwrap();
    assert_eq!(last.file_name().unwrap(), ".disk.rackferry-doomed (deleted)");
}

#[test]
fn a_dead_domain_that_stays_gets_its_copy_only_if_that_is_whole() {
    for (stage, disk) in [(Stage::HalfWritten, &[0; 4]), (Stage::Whole, b"data")] {
        let arrival = Arrival::at(stage);
        assert!(arrival.copies.give_names_late().unwrap().is_empty());
        assert_eq!(fs::read(&arrival.path).unwrap(), disk, "{stage:?}");
    }
    for (deed, act) in DEEDS {
        let arrival = Arrival::at(Stage::Whole);
        let _user = act(&arrival.path);
        let spared = arrival.copies.give_names_late().unwrap();
        assert_eq!(spared[0].0, unfinished(&arrival.path), "{deed}");
        assert_eq!(fs::read(&spared[0].0).unwrap(), b"data", "{deed}");
    }
}

#[test]
fn a_whole_copy_that_may_be_the_last_one_stays_until_its_source_goes_on() {
    let arrival = Arrival::at(Stage::Whole);
    assert_eq!(arrival.spared(true), [unfinished(&arrival.path)]);
    assert_eq!(arrival.files(), [HIDDEN]);
    arrival.copies.note_outdated().unwrap();
    assert_eq!((arrival.spared(true).len(), arrival.files().len()), (0, 0));
}

#[test]
fn a_written_copy_is_set_aside_and_never_deleted_without_its_sources_word() {
    for stage in [Stage::HalfWritten, Stage::Whole, Stage::Named] {
        let arrival = Arrival::at(stage);
        let spared = arrival.spared(false);
        assert_eq!(fs::read(&spared[0]).unwrap(), b"data", "{stage:?}");
        let made = &arrival.copies.noted().unwrap()[0];
        for _ in 0..2 {
            assert_eq!(arrival.copies.set_aside(made, "7", false).unwrap(), Some(0));
        }
        assert!(arrival.spared(false).is_empty());
        assert_eq!(arrival.files(), ["disk.rackferry-left-7"], "{stage:?}");
    }
}

#[test]
fn a_copy_loses_its_name_again_unless_somebody_has_used_it() {
    let arrival = Arrival::at(Stage::Named);
    arrival.copies.take_names_back().unwrap();
    assert_eq!(arrival.files(), [HIDDEN]);
    for (deed, act) in DEEDS {
        let arrival = Arrival::at(Stage::Named);
        let _user = act(&arrival.path);
        drop(arrival.copies.take_names_back());
        assert_eq!(arrival.files(), ["disk"], "{deed}");
    }
}

#[test]
fn a_copy_with_both_names_ends_with_the_right_one() {
    let committed = Arrival::with_both_names();
    committed.copies.give_names().unwrap();
    assert_eq!(committed.files(), ["disk"]);
    assert_eq!(fs::read(&committed.path).unwrap(), b"data");

    let withdrawn = Arrival::with_both_names();
    withdrawn.copies.take_names_back().unwrap();
    assert_eq!(withdrawn.files(), [HIDDEN]);
    assert_eq!(fs::read(unfinished(&withdrawn.path)).unwrap(), b"data");
}

#[test]
fn the_agent_and_its_guard_take_a_name_back_one_after_the_other() {
    for _ in 0..20 {
        let arrival = Arrival::with_both_names();
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| arrival.copies.take_names_back().unwrap());
            }
        });
        assert_eq!(arrival.files(), [HIDDEN]);
    }
}

#[test]
fn a_guard_changes_no_name_while_the_agent_has_the_turn() {
    let arrival = Arrival::with_both_names();
    let (taken_back, meanwhile) = arrival.while_a_guard_waits(|| {
        std::thread::sleep(std::time::Duration::from_millis(200));
        arrival.files()
    });
    taken_back.unwrap();
    assert_eq!(meanwhile, [HIDDEN, "disk"]);
    assert_eq!(arrival.files(), [HIDDEN]);
}

#[test]
fn the_agent_removes_no_copy_while_its_guard_has_the_turn() {
    let arrival = Arrival::with_both_names();
    arrival.copies.note_outdated().unwrap();
    std::thread::scope(|scope| {
        let turn = File::open(&arrival.copies.vm_folder).unwrap();
        turn.lock().unwrap();
        scope.spawn(|| arrival.spared(false));
        std::thread::sleep(std::time::Duration::from_millis(200));
        assert_eq!(arrival.files(), [HIDDEN, "disk"]);
    });
    assert_eq!(arrival.files(), [""; 0]);
}

#[test]
fn a_guard_neither_fails_nor_hides_a_copy_if_the_vms_folder_goes_while_it_waits() {
    for does_copy_stay in [false, true] {
        let arrival = Arrival::at(Stage::Named);
        let (taken_back, ()) = arrival.while_a_guard_waits(|| {
            if !does_copy_stay {
                fs::remove_file(&arrival.path).unwrap();
            }
            fs::remove_dir_all(&arrival.copies.vm_folder).unwrap();
        });
        taken_back.unwrap();
        assert_eq!(arrival.files(), Vec::from_iter(does_copy_stay.then_some("disk")));
    }
}

#[test]
fn a_guard_that_has_waited_leaves_the_next_arrival_of_its_vm_alone() {
    let arrival = Arrival::at(Stage::Named);
    let (vm_folder, hidden) = (&arrival.copies.vm_folder, unfinished(&arrival.path));
    let (_, _next_turn) = arrival.while_a_guard_waits(|| {
        fs::rename(&arrival.path, Suffix::Left.numbered(&arrival.path, 7)).unwrap();
        fs::remove_dir_all(vm_folder).unwrap();
        fs::create_dir(vm_folder).unwrap();
        fs::write(&hidden, "next").unwrap();
        let made = Made::new(arrival.path.clone(), &fs::metadata(&hidden).unwrap(), 0, None);
        arrival.copies.note(vec![made]).unwrap();
        // The agent has the turn of the new folder, and is between its link and its unlink.
        let turn = File::open(vm_folder).unwrap();
        turn.lock().unwrap();
        fs::hard_link(&hidden, &arrival.path).unwrap();
        turn
    });
    assert_eq!(arrival.files(), [HIDDEN, "disk", "disk.rackferry-left-7"]);
}

#[test]
fn a_copy_with_both_names_is_not_reported_as_a_used_hidden_one() {
    let arrival = Arrival::with_both_names();
    arrival.copies.note_unseen_end().unwrap();
    let_the_clock_tick();
    fs::write(&arrival.path, "mine").unwrap();
    let made = &arrival.copies.noted().unwrap()[0];
    assert!(!arrival.copies.may_be_used_hidden(made).unwrap());
    fs::remove_file(&arrival.path).unwrap();
    assert!(arrival.copies.may_be_used_hidden(made).unwrap());
}

#[test]
fn a_second_name_does_not_vouch_for_what_others_have_written_to_the_disk() {
    for seal in [Copies::seal_unfinished, Copies::seal_at_end] {
        let arrival = Arrival::with_both_names();
        let_the_clock_tick();
        fs::write(&arrival.path, "mine").unwrap();
        seal(&arrival.copies).unwrap();
        arrival.copies.note_outdated().unwrap();
        assert_eq!(arrival.spared(false), [&*arrival.path]);
        assert_eq!(arrival.files(), ["disk"]);
    }
}

#[test]
fn a_copy_that_has_lost_its_name_gets_it_again_if_its_dead_domain_stays() {
    let arrival = Arrival::at(Stage::Named);
    arrival.copies.take_names_back().unwrap();
    assert!(arrival.copies.give_names_late().unwrap().is_empty());
    assert_eq!(fs::read(&arrival.path).unwrap(), b"data");
}

#[test]
fn a_new_file_with_the_inode_of_a_copy_is_not_that_copy() {
    let arrival = Arrival::at(Stage::HalfWritten);
    let mut made = arrival.copies.noted().unwrap();
    made[0].created = Some(SystemTime::UNIX_EPOCH);
    arrival.copies.note(made).unwrap();
    arrival.spared(false);
    assert_eq!(arrival.files(), [HIDDEN]);
}

#[test]
fn nothing_is_removed_without_its_records_or_after_the_guest_has_run() {
    let arrival = Arrival::at(Stage::Named);
    assert!(arrival.spared(true).is_empty());
    // Earlier agents have sealed nothing.
    arrival.copies.note_outdated().unwrap();
    fs::remove_file(arrival.copies.vm_folder.join(SEALS)).unwrap();
    assert_eq!(arrival.spared(false), [&*arrival.path]);
    fs::write(MADE.at(&arrival.copies.vm_folder).path(), "[{").unwrap();
    assert!(arrival.copies.remove_unused(|| Ok(false)).is_err());
    assert!(arrival.copies.give_names().is_err());
    assert_eq!(arrival.files(), ["disk"]);
}

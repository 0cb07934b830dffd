use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::mpsc;
use std::thread;

use futures::FutureExt;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;

use super::*;

/// The file of a kind in a new state directory, with all folders above it.
fn file_of(kind: &'static Kind, state: &Path) -> NoteFile<String> {
    let note = Note::text(kind);
    let file = if kind.is_one_of_several() { note.of(state, "web") } else { note.at(state) };
    fs::create_dir_all(file.path().parent().unwrap()).unwrap();
    file
}

#[test]
fn every_kind_is_written_read_and_removed() {
    for kind in kinds::ALL {
        let state = tempfile::tempdir().unwrap();
        let (file, text) = (file_of(kind, state.path()), "7".to_owned());
        assert_eq!((file.read().unwrap(), file.exists(), file.says(&text)), (None, false, false));
        assert!(file.require().is_err());
        file.write(&"a longer text".to_owned()).unwrap();
        file.write(&text).unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), b"7");
        assert_eq!(fs::metadata(file.path()).unwrap().permissions().mode() & 0o777, MODE);
        assert!(file.exists() && file.says(&text) && !file.says(&"8".to_owned()));
        assert_eq!([file.remove().unwrap(), file.remove().unwrap()], [true, false]);
        assert_eq!(names_in(file.path().parent().unwrap()).unwrap(), [""; 0]);
    }
}

#[test]
fn a_change_that_nobody_waits_for_undoes_no_later_one() {
    for later in [Some("later".to_owned()), None] {
        let state = tempfile::tempdir().unwrap();
        let file = file_of(&kinds::COPIES_SEEN, state.path());
        let runtime = Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            // The only thread is busy until the later change is complete.
            let (release, released) = mpsc::channel();
            spawn_blocking(move || released.recv());
            assert!(file.save(&"earlier".to_owned()).now_or_never().is_none());
            assert!(file.discard().now_or_never().is_none());
            assert!(file.save(&"earlier".to_owned()).now_or_never().is_none());
            match &later {
                Some(text) => file.write(text).unwrap(),
                None => assert!(!file.remove().unwrap()),
            }
            release.send(()).unwrap();
            spawn_blocking(|| ()).await.unwrap();
        });
        assert_eq!(file.read().unwrap(), later);
    }
}

#[test]
fn writes_at_the_same_time_all_succeed() {
    let state = tempfile::tempdir().unwrap();
    let file = file_of(&kinds::COPIES_SEEN, state.path());
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (0..20).for_each(|round| file.write(&round.to_string()).unwrap()));
        }
    });
    assert_eq!(file.require().unwrap(), "19");
}

#[test]
fn an_unreadable_note_counts_as_absent_only_if_that_is_the_careful_answer() {
    let mut absent = Vec::new();
    for kind in kinds::ALL {
        let state = tempfile::tempdir().unwrap();
        let file = file_of(kind, state.path());
        // Not even root can follow a link to itself.
        symlink(file.path(), file.path()).unwrap();
        let counts = file.exists();
        assert_eq!([file.says(&"7".to_owned()), file.read().is_err()], [counts; 2]);
        absent.extend((!counts).then_some(kind.path));
    }
    let careful = [
        "STATE/hooks/mig-*",
        "STATE/hooks/running",
        // Its blocks then serve nobody, and their file stays.
        "STATE/prepared-blocks/*.json",
        // The images must then be proved anew.
        "VM/proved-images.json",
        // Without these the agent resumes no guest, and takes it that the target may have the VM.
        "VM/ending-mirrors",
        "VM/not-let-run",
        "VM/ended-unrun.json",
        "VM/images-unsent",
    ];
    assert_eq!(absent, careful);
}

#[test]
fn notes_of_one_kind_are_listed_and_stay_in_their_folder() {
    const NOTE: Note<u8> = Note::json(&kinds::HELD_DEFINITION);
    let temp = tempfile::tempdir().unwrap();
    let state = temp.path();
    assert_eq!(NOTE.read_all(state).unwrap(), []);
    NOTE.of(state, "web").write(&7).unwrap();
    for other in ["web.xml", "db.json.new"] {
        fs::write(state.join("definitions").join(other), "{").unwrap();
    }
    assert_eq!(NOTE.read_all(state).unwrap(), [("web".to_owned(), 7)]);
    let damaged = NOTE.of(state, "../cluster");
    assert_eq!(damaged.path().parent().unwrap(), state.join("definitions"));
    fs::write(damaged.path(), "{").unwrap();
    assert_eq!(NOTE.read_all(state).unwrap_err().path, damaged.path());
}

#[test]
fn a_note_does_not_bring_the_folder_of_a_removed_vm_back() {
    let state = tempfile::tempdir().unwrap();
    for kind in [&kinds::LATCHED, &kinds::PROTECTED] {
        assert!(Note::mark(kind).at(state.path().join("web")).write(&()).is_err());
    }
    assert_eq!(names_in(state.path()).unwrap(), [""; 0]);
}

#[test]
fn the_manual_has_the_table_of_all_kinds() {
    const HEAD: &str =
        "| path | survives a power cut | if unreadable | content |\n|---|---|---|---|\n";
    let mut table = String::new();
    for Kind { path, durability, unreadable, content } in kinds::ALL {
        let survives = match durability {
            Durability::Nothing => "no",
            Durability::Write => "yes",
            Durability::WriteAndRemoval => "yes, and its removal",
        };
        let meaning = match unreadable {
            Unreadable::Fails => "error",
            Unreadable::Holds => "holds",
            Unreadable::Absent => "absent",
        };
        table += &format!("| `{path}` | {survives} | {meaning} | {content} |\n");
    }
    let manual = include_str!("../../../../docs/internals/files.md");
    let (before, rest) = manual.split_once(HEAD).unwrap();
    let (rows, after) = rest.split_once("\n\n").unwrap();
    if std::env::var_os("RACKFERRY_UPDATE").is_some() {
        let page = format!("{before}{HEAD}{table}\n{after}");
        return fs::write("../docs/internals/files.md", page).unwrap();
    }
    let (rows, table) = (Vec::from_iter(rows.lines()), Vec::from_iter(table.lines()));
    assert_eq!(rows, table, "run this test with RACKFERRY_UPDATE=1");
}

//! Input files of every encoding, and closed output pipes.

use std::{
    fs,
    process::{Command, Output, Stdio},
};

fn rackferry(arguments: &[&str]) -> Command {
    let mut program = Command::new(env!("CARGO_BIN_EXE_rackferry"));
    program.args(arguments);
    program
}

fn check(file: &[u8]) -> Output {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("site.yaml");
    fs::write(&path, file).unwrap();
    rackferry(&["inventory", "check"]).arg(path).output().unwrap()
}

#[test]
fn an_inventory_is_read_however_it_is_saved() {
    let text = "version: 1\r\nracks:\r\n  - name: r12\r\n    hosts: [{name: \"r12-h[01-02]\"}]\r\n";
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let whole = check(text.as_bytes());
    assert!(whole.status.success(), "{whole:?}");
    for saved in [
        [b"\xef\xbb\xbf", text.as_bytes()].concat(),
        [b"\xff\xfe", utf16.as_slice()].concat(),
        utf16,
    ] {
        assert_eq!(check(&saved).status.code(), Some(0), "{saved:?}");
    }
    let latin = check(b"version: 1\nracks: [{name: K\xfcche}]\n");
    let why = String::from_utf8(latin.stderr).unwrap();
    assert!(why.contains("line 2 is not UTF-8: save the file as UTF-8"), "{why}");
    assert_eq!(latin.status.code(), Some(2));
}

/// As with `head`, which ends before the program has written all.
#[test]
fn a_reader_that_has_gone_is_no_failure() {
    for arguments in
        [&["man"][..], &["completions", "bash"], &["issue", "viewer", "x", "--ca", "/nowhere"]]
    {
        let mut program = rackferry(arguments);
        let mut child = program.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        drop((child.stdout.take(), child.stderr.take()));
        let code = child.wait().unwrap().code();
        assert!(matches!(code, Some(0..=8)), "no panic: {arguments:?}: {code:?}");
    }
}

#[test]
fn a_full_disk_is_a_failure_and_a_closed_pipe_is_quiet() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("site"), "version: 1\nracks: [{name: a, hosts: [{name: a1}]}]")
        .unwrap();
    let run = |line: &str, out: Stdio| {
        let mut program = rackferry(&Vec::from_iter(line.split(' ')));
        let ended = program.current_dir(&folder).stdout(out).output().unwrap();
        (ended.status.code(), String::from_utf8(ended.stderr).unwrap())
    };
    let full = || fs::File::options().write(true).open("/dev/full").unwrap().into();
    for line in [
        "man",
        "completions bash",
        "--help",
        "--version",
        "inventory check site",
        "inventory check site -o json",
    ] {
        let (code, said) = run(line, full());
        assert!(code == Some(1) && said.contains("standard output: No space"), "{line}: {said}");
        let (_, closed) = std::io::pipe().unwrap();
        assert_eq!(run(line, closed.into()), (Some(0), String::new()), "{line}");
    }
    let (code, said) = run("inventory check missing -o json", full());
    assert!(code == Some(2) && said.contains("cannot read missing"), "{said}");
}

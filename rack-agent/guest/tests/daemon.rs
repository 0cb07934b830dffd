//! The daemon with a played host, real hooks, and applications in Rust and C.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rackferry_group::{Call, Group, Step};
use rackferry_test_support::{Daemon, Wait};
use serde_json::{Value, json};
use tempfile::TempDir;

const DAEMON: &str = env!("CARGO_BIN_EXE_rackferry-guest");
const PATIENCE: Duration = Duration::from_secs(60);

#[track_caller]
fn wait<T>(look: impl FnMut() -> Option<T>) -> T {
    Wait::within(PATIENCE).every_ms(10).find(look).expect("it happens")
}

/// A daemon, and the host at its port.
struct Guest {
    daemon: Option<Daemon>,
    listener: UnixListener,
    host: Option<BufReader<UnixStream>>,
    folder: TempDir,
}

impl Guest {
    fn new(options: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("hooks")).unwrap();
        let listener = UnixListener::bind(folder.path().join("port")).unwrap();
        listener.set_nonblocking(true).unwrap();
        let mut guest = Self { daemon: None, listener, host: None, folder };
        guest.start(options);
        guest
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn command(&self) -> Command {
        let mut command = Command::new(DAEMON);
        command.args(["--hooks", "hooks", "--socket", "run/socket", "--port", "port"]);
        command.current_dir(self.folder.path());
        command
    }

    /// Kills the daemon that runs, and starts another one.
    fn start(&mut self, options: &[&str]) {
        self.daemon = None;
        let log = File::create(self.path("log")).unwrap();
        self.daemon = Some(Daemon::spawn(self.command().args(options).stderr(log)));
        self.reconnect();
    }

    fn reconnect(&mut self) {
        self.host = None;
        let (stream, _) = wait(|| self.listener.accept().ok());
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        self.host = Some(BufReader::new(stream));
    }

    fn hook(&self, name: &str, script: &str) {
        rackferry_test_support::write_script(&self.path("hooks").join(name), script);
    }

    /// Waits until so many applications have joined the daemon that runs.
    fn joined(&self, count: usize) {
        wait(|| (self.read("log").matches("takes part").count() >= count).then_some(()));
    }

    fn application(&self) -> Group {
        let before = self.read("log").matches("takes part").count();
        let group = Group::at(self.path("run/socket"), "app").unwrap();
        self.joined(before + 1);
        group
    }

    fn write(&mut self, text: &str) {
        self.host.as_mut().unwrap().get_mut().write_all(text.as_bytes()).unwrap();
    }

    fn send(&mut self, suspension: u64, step: &str, table: &Value) {
        let order =
            json!({"vm": "a", "suspension": suspension, "step": step, "table": table, "later": 1});
        self.write(&format!("{order}\n"));
    }

    /// The first report of this step in one of these states.
    fn report(&mut self, suspension: u64, step: &str, states: &[&str]) -> Value {
        loop {
            let mut line = String::new();
            self.host.as_mut().unwrap().read_line(&mut line).unwrap();
            let report: Value = serde_json::from_str(&line).unwrap();
            let is_of_it = report["suspension"] == suspension && report["step"] == step;
            if is_of_it && states.iter().any(|state| report["state"] == *state) {
                return report;
            }
        }
    }

    /// Orders a step, while `meanwhile` plays the applications; the address, or why it has failed.
    fn order_with(
        &mut self,
        suspension: u64,
        step: &str,
        table: &Value,
        meanwhile: impl FnOnce(),
    ) -> Result<String, String> {
        self.send(suspension, step, table);
        meanwhile();
        let report = self.report(suspension, step, &["done", "failed"]);
        match report["why"].as_str() {
            Some(why) => Err(why.to_owned()),
            None => Ok(report["address"].as_str().unwrap_or_default().to_owned()),
        }
    }

    fn order(&mut self, suspension: u64, step: &str) -> Result<String, String> {
        self.order_with(suspension, step, &json!({}), || ())
    }

    /// Orders a step of suspension 1, for which the application must get these calls.
    fn take(&mut self, step: &str, group: &mut Group, calls: &[Step]) -> String {
        self.order_with(1, step, &json!({}), || drop(answer(group, calls))).unwrap()
    }
}

/// Answers these calls; the last one.
#[track_caller]
fn answer(group: &mut Group, steps: &[Step]) -> Option<Call> {
    let mut last = None;
    for step in steps {
        let call = wait(|| group.next_call());
        assert_eq!((call.step, group.fd().is_none()), (*step, true));
        group.done("in Rust");
        last = Some(call);
    }
    last
}

fn rows(call: Option<Call>) -> Vec<String> {
    call.unwrap().table.iter().map(|(vm, address)| format!("{vm} {address}")).collect()
}

fn compile(source: &str, program: &Path, more: &[&str]) {
    let mut cc = Command::new("cc");
    cc.args(["-Wall", "-Wextra", "-Werror", "-o"]).arg(program);
    cc.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(source)).args(more);
    assert!(cc.status().unwrap().success());
}

/// Starts the application in C, which prints its calls to `calls`.
fn in_c(guest: &Guest, address: &str) -> Daemon {
    compile(
        "tests/participant.c",
        &guest.path("participant"),
        &["-std=c99", "-pedantic", "-fsanitize=address,undefined"],
    );
    let mut command = Command::new(guest.path("participant"));
    command.arg(address).env("RACKFERRY_GUEST_SOCKET", guest.path("run/socket"));
    Daemon::spawn(command.stdout(File::create(guest.path("calls")).unwrap()))
}

#[test]
fn hooks_that_cannot_run_are_named() {
    let mut guest = Guest::new(&[]);
    let hooks = guest.path("hooks");
    std::fs::write(hooks.join("plain"), "#!/bin/sh\n").unwrap();
    guest.hook("dos", "");
    let converted = Command::new("sed").args(["-i", r"s/$/\r/"]).arg(hooks.join("dos")).status();
    assert!(converted.unwrap().success());
    let why = guest.order(1, "prepare").unwrap_err();
    assert!(why.starts_with("cannot run the hook dos") && why.ends_with("CRLF"), "{why}");
    assert!(guest.read("log").contains("is skipped: it is no executable file"));
}

#[test]
fn hooks_are_called_in_order_and_get_the_addresses_of_their_name() {
    let mut guest = Guest::new(&[]);
    assert_eq!(
        guest.order(1, "prepare"),
        Ok(String::new()),
        "nothing takes part, and no device is open"
    );
    let note = r#"echo "${0##*/} $1 $RACKFERRY_VM $RACKFERRY_SUSPENSION" $(cat) >>calls"#;
    guest.hook("1-net", note);
    guest.hook("2-job", &format!("{note}; echo one; echo port 7; echo warning >&2"));
    guest.hook("2-job.dpkg-old", "exit 1");
    for step in ["prepare", "suspend", "close"] {
        assert_eq!(guest.order(2, step), Ok(String::new()));
    }
    let address = guest.order(2, "reopen").unwrap();
    let table = json!({"a": address, "b": address.replace('7', "8")});
    guest.order_with(2, "resume", &table, || ()).unwrap();
    let down =
        ["prepare", "suspend", "close"].map(|step| format!("2-job {step} a 2\n1-net {step} a 2\n"));
    let up = "1-net reopen a 2\n2-job reopen a 2\n1-net resume a 2\n2-job resume a 2 a port 7 b port 8\n";
    assert_eq!(guest.read("calls"), down.concat() + up);
}

#[test]
fn a_hook_that_fails_or_hangs_is_named_and_stops_no_other() {
    let mut guest = Guest::new(&["--limit", "3"]);
    guest.hook("a", "echo $1 >>calls; sleep 5 &");
    guest.hook("b", "[ $1 != suspend ] || exec yes; echo 'a job runs' >&2; exit 1");
    assert_eq!(guest.order(1, "prepare").unwrap_err(), "the hook b says: a job runs");
    assert_eq!(guest.order(1, "suspend").unwrap_err(), "the hook b did not end within 3 s");
    assert_eq!(guest.read("calls"), "prepare\nsuspend\n");
}

#[test]
fn applications_in_c_and_rust_get_each_others_addresses_from_a_restarted_daemon() {
    let mut guest = Guest::new(&[]);
    let mut group = guest.application();
    let _c = in_c(&guest, "in C");
    guest.joined(2);
    guest.take("prepare", &mut group, &[Step::Prepare]);
    let address = guest.take("reopen", &mut group, &[Step::Suspend, Step::Close, Step::Reopen]);
    guest.start(&[]);
    assert_eq!(guest.order(1, "reopen"), Ok(address.clone()));

    // A table as large as it can be does not fit the socket's buffer.
    let mut table = json!({"a": address});
    let long = "x".repeat(4000);
    (1..256).for_each(|n| table[format!("b{n:03}")] = json!({"app": [long]}).to_string().into());
    let mut got = Vec::new();
    guest
        .order_with(1, "resume", &table, || got = rows(answer(&mut group, &[Step::Resume])))
        .unwrap();
    assert_eq!((got.len(), &got[256]), (257, &format!("b255 {long}")));
    assert_eq!(got[..2], ["a in Rust", "a in C"]);
    let pairs: String = got.iter().map(|row| format!(" {}", row.replacen(' ', "=", 1))).collect();
    let calls = format!("prepare 1 a\nsuspend 1 a\nclose 1 a\nreopen 1 a\nresume 1 a{pairs}\n");
    assert!(guest.read("calls") == calls);
}

#[test]
fn an_application_that_refuses_or_dies_is_named() {
    let mut guest = Guest::new(&[]);
    let busy = in_c(&guest, "busy");
    guest.joined(1);
    assert_eq!(
        guest.order(1, "prepare").unwrap_err(),
        "the application app says: it writes a checkpoint"
    );
    drop(busy);
    let mut group = guest.application();
    let died = guest.order_with(2, "suspend", &json!({}), move || drop(group.wait()));
    assert_eq!(died.unwrap_err(), "the application app has gone");
    guest.order(2, "cancel").unwrap();
}

#[test]
fn a_step_fails_if_an_application_is_disconnected_for_its_answer() {
    let mut guest = Guest::new(&[]);
    let mut group = guest.application();
    guest.take("close", &mut group, &[Step::Suspend, Step::Close]);
    let reopened = guest.order_with(1, "reopen", &json!({}), || {
        group.wait();
        group.done(&"x".repeat(20_000));
    });
    assert_eq!(reopened.unwrap_err(), "the application app is disconnected: its line is too long");
}

#[test]
fn the_lease_ends_a_suspension_beside_an_application_that_hangs() {
    let mut guest = Guest::new(&["--lease", "8", "--limit", "3"]);
    guest.hook("note", "echo $1 >>calls");
    let mut hung = guest.application();
    guest.order(1, "close").unwrap_err();
    guest.host = None;
    wait(|| (guest.read("calls") == "suspend\nclose\nreopen\nresume\n").then_some(()));
    let last = answer(&mut hung, &[Step::Suspend, Step::Close, Step::Reopen, Step::Resume]);
    assert_eq!(rows(last), [""; 0]);
    guest.reconnect();
    let why = guest.order(1, "reopen").unwrap_err();
    assert!(why.contains("resumed by itself"), "{why}");
}

#[test]
fn a_daemon_that_is_killed_in_any_step_ends_the_suspension_after_its_restart() {
    let steps = ["suspend", "close", "reopen", "resume"];
    for (killed, ends_with) in steps.into_iter().zip(["cancel", "resume", "resume", "resume"]) {
        let mut guest = Guest::new(&[]);
        guest.hook("kill", &format!("[ $1 != {killed} ] || {{ rm $0; kill -9 $PPID; }}"));
        let _c = in_c(&guest, "in C");
        guest.joined(1);
        for step in steps.into_iter().take_while(|step| *step != killed) {
            guest.order(1, step).unwrap();
        }
        guest.send(1, killed, &json!({}));
        wait(|| guest.daemon.as_mut().unwrap().try_wait().unwrap());
        guest.hook("note", "echo $1 >last");
        guest.start(&["--lease", "2"]);
        wait(|| (guest.read("last").trim() == ends_with).then_some(()));
        wait(|| guest.read("calls").lines().last()?.starts_with(ends_with).then_some(()));
    }
}

#[test]
fn an_application_that_comes_late_gets_the_steps_that_it_lacks() {
    let mut guest = Guest::new(&[]);
    guest.order(1, "close").unwrap();
    let mut late = guest.application();
    let address = guest.take("reopen", &mut late, &[Step::Suspend, Step::Close, Step::Reopen]);
    // It is away when the suspension ends.
    guest.start(&[]);
    let missed = guest.order_with(1, "resume", &json!({"a": address}), || ());
    assert_eq!(missed.unwrap_err(), "an application is missing since the daemon restarted");
    assert_eq!(rows(answer(&mut late, &[Step::Resume])), [""; 0]);
}

#[test]
fn a_table_with_an_earlier_address_of_the_guest_is_not_passed_on() {
    let mut guest = Guest::new(&[]);
    let mut group = guest.application();
    let address = guest.take("reopen", &mut group, &[Step::Suspend, Step::Close, Step::Reopen]);
    let table = json!({"a": address.replace("Rust", "earlier"), "b": address});
    let alone = || assert_eq!(rows(answer(&mut group, &[Step::Resume])), [""; 0]);
    assert!(guest.order_with(1, "resume", &table, alone).unwrap_err().contains("earlier address"));
}

#[test]
fn bad_lines_and_a_host_that_comes_and_goes_do_no_harm() {
    let mut guest = Guest::new(&[]);
    guest.hook("ok", "true");
    guest.write("{\"vm\":\"a\",\"suspension\":9,\"step\":\"dance\"}\n\n{\"vm\":\"a\",\"susp");
    guest.reconnect();
    let mut stranger = UnixStream::connect(guest.path("run/socket")).unwrap();
    stranger.write_all(b"hello\n").unwrap();
    wait(|| guest.read("log").contains("is not `join NAME`").then_some(()));
    guest.order(1, "prepare").unwrap();
    guest.send(0, "prepare", &json!({}));
    guest.report(1, "prepare", &["done"]);

    let second = guest.command().stderr(Stdio::piped()).output().unwrap();
    assert_eq!(
        String::from_utf8_lossy(&second.stderr),
        "rackferry-guest: another daemon serves run/socket\n"
    );
}

#[test]
fn the_example_with_verbs_compiles() {
    if !Path::new("/usr/include/infiniband/verbs.h").exists() {
        rackferry_test_support::skip("install libibverbs-dev first");
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    compile("c/exchange.c", &folder.path().join("exchange"), &["-O2", "-libverbs"]);
}

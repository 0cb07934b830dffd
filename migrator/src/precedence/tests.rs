use std::process::{Child, Command};

use super::*;

/// A process in a session of its own, like a QEMU.
pub(super) struct Sleeper(pub Child);

impl Sleeper {
    pub fn start() -> Self {
        let sleeper = Self(Command::new("setsid").args(["sleep", "60"]).spawn().expect("setsid"));
        let command = format!("/proc/{}/comm", sleeper.0.id());
        while std::fs::read_to_string(&command).expect("it lives") != "sleep\n" {
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        sleeper
    }

    pub fn nice(&self) -> Nice {
        Process::open(self.0.id()).expect("it lives").nice().expect("it lives")
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// False for a user without the rights, for whom nothing is changed.
pub(super) fn may_go_first() -> bool {
    let sleeper = Sleeper::start();
    Precedence::of(Some(sleeper.0.id())).begin();
    setpriority_process(Pid::from_raw(sleeper.0.id().cast_signed()), -1).is_ok()
}

#[test]
fn a_stopped_vm_goes_first_and_then_as_before() {
    if !may_go_first() {
        return rackferry_test_support::skip("not root");
    }
    let sleeper = Sleeper::start();
    let before = sleeper.nice();
    let first = Nice { threads: FIRST, session: before.session.map(|_| FIRST) };
    let mut precedence = Precedence::of(Some(sleeper.0.id()));
    assert_eq!(sleeper.nice(), before);
    precedence.begin();
    precedence.begin();
    assert_eq!(sleeper.nice(), first);
    precedence.end();
    assert_eq!(sleeper.nice(), before);
    precedence.begin();
    drop(precedence);
    assert_eq!(sleeper.nice(), before);
}

#[tokio::test(start_paused = true)]
async fn a_vm_that_has_moved_goes_first_for_a_moment() {
    if !may_go_first() {
        return rackferry_test_support::skip("not root");
    }
    let sleeper = Sleeper::start();
    let before = sleeper.nice();
    let mut precedence = Precedence::of(Some(sleeper.0.id()));
    precedence.begin();
    precedence.end_soon();
    drop(precedence);
    tokio::time::sleep(CATCH_UP / 2).await;
    assert_eq!(sleeper.nice().threads, FIRST);
    tokio::time::sleep(CATCH_UP).await;
    assert_eq!(sleeper.nice(), before);
}

#[test]
fn what_a_killed_agent_left_is_ended() {
    if !may_go_first() {
        return rackferry_test_support::skip("not root");
    }
    let sleeper = Sleeper::start();
    let mut precedence = Precedence::of(Some(sleeper.0.id()));
    precedence.begin();
    std::mem::forget(precedence);
    Precedence::of(Some(sleeper.0.id())).end_of_before();
    let session = sleeper.nice().session;
    assert_eq!(sleeper.nice(), Nice { threads: 0, session: session.map(|_| 0) });
    // Others' values are theirs.
    setpriority_process(Pid::from_raw(sleeper.0.id().cast_signed()), 5).expect("root");
    Precedence::of(Some(sleeper.0.id())).end_of_before();
    assert_eq!(sleeper.nice().threads, 5);
    let folder = tempfile::tempdir().expect("a folder");
    let noting = || Precedence::of(Some(sleeper.0.id())).noting(folder.path().join("nice"));
    // The second session begins while the VM still catches up.
    std::mem::ManuallyDrop::new(noting()).begin();
    std::mem::ManuallyDrop::new(noting()).begin();
    assert_eq!(sleeper.nice().threads, FIRST);
    noting().end_of_before();
    assert_eq!(sleeper.nice().threads, 5);
}

#[test]
fn a_failure_is_reported_and_the_rest_is_done() {
    static WHY: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    if !may_go_first() {
        return rackferry_test_support::skip("not root");
    }
    let (sleeper, mounts) = (Sleeper::start(), tempfile::tempdir().expect("a folder"));
    fs::create_dir_all(mounts.path().join("a.scope/cpu.weight")).expect("a folder");
    let mut precedence =
        Precedence::of(Some(sleeper.0.id())).reporting("web", |_, why| drop(WHY.set(why)));
    precedence.weights.extend(Weight::of_unit(mounts.path(), "0::/a.scope"));
    precedence.begin();
    assert!(WHY.get().is_some_and(|why| why.contains("a.scope")), "{WHY:?}");
    assert_eq!(sleeper.nice().threads, FIRST);
}

/// Runs itself in a PID namespace that does not show the leader of its session, as a container
/// engine's `exec` does.
#[test]
fn a_session_whose_leader_is_outside_of_the_container_is_left_alone() {
    const INSIDE: &str = "RACKFERRY_TEST_INSIDE";
    if std::env::var_os(INSIDE).is_some() {
        let sleeper = Command::new("sleep").arg("60").spawn().map(Sleeper).expect("sleep");
        assert_eq!(sleeper.nice(), Nice { threads: 0, session: None });
        return Precedence::of(Some(sleeper.0.id())).end_of_before();
    }
    if !may_go_first() {
        return rackferry_test_support::skip("not root");
    }
    let name =
        "precedence::tests::a_session_whose_leader_is_outside_of_the_container_is_left_alone";
    let inside = Command::new("unshare")
        .args(["--pid", "--fork", "--mount-proc"])
        .arg(std::env::current_exe().expect("this test"))
        .args([name, "--exact"])
        .env(INSIDE, "1")
        .output()
        .expect("unshare");
    let said = String::from_utf8_lossy(&inside.stdout);
    assert!(inside.status.success() && said.contains("1 passed"), "{said}");
}

#[test]
fn a_qemu_that_has_ended_is_left_alone() {
    let sleeper = Sleeper::start();
    let mut precedence = Precedence::of(Some(sleeper.0.id()));
    drop(sleeper);
    precedence.begin();
    precedence.end();
    Precedence::of(None).begin();
}

#[test]
fn a_daemon_has_its_session_though_it_does_not_lead_it() {
    let daemon = ["--wait", "sh", "-c", "sleep 60 >&- 2>&- & echo $!"];
    let started = Command::new("setsid").args(daemon).output().expect("setsid");
    let pid = String::from_utf8_lossy(&started.stdout).trim().parse().expect("its number");
    let daemon = Process::open(pid).expect("it lives");
    rustix::process::kill_process(daemon.main, rustix::process::Signal::KILL).expect("it lives");
    assert!(daemon.has_session);
}

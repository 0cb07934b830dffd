//! A coordinator, an agent and the command line as processes on loopback, without VMs that run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::thread::sleep;
use std::time::Duration;

use rackferry_test_support::settings::{self, AgentSettings, SMALL_TABLES};
use rackferry_test_support::{Daemon, Wait, free_addr};
use rackferry_tests::lab::site::Settings;
use rackferry_tests::runs_here;
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(120);

struct Site {
    dir: tempfile::TempDir,
    /// The certificates of the caller, or `off`.
    tls: String,
    address: String,
    pages: String,
}

impl Site {
    fn new(tls: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tls = if tls { dir.path().join("admin").display().to_string() } else { "off".into() };
        Self { dir, tls, address: free_addr(), pages: free_addr() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The setting of a daemon whose certificate is in this folder.
    fn setting(&self, folder: &str) -> String {
        settings::tls((self.tls != "off").then(|| self.path(folder)).as_deref())
    }

    fn start(&self, program: &str) -> Daemon {
        let log = self.path(&format!("{program}.log"));
        let file = self.path(&format!("{program}.toml"));
        Daemon::start(Settings::default().program(program).stdout(Stdio::null()), &file, &log)
    }

    fn coordinator(&self) -> Daemon {
        let tls = self.setting("coordinator");
        let text = settings::coordinator(&tls, self.dir.path(), &self.address, "");
        fs::write(self.path("rackferry-coordinator.toml"), text).unwrap();
        self.start("rackferry-coordinator")
    }

    fn agent(&self) -> Daemon {
        self.write_agent_settings();
        self.start("rackferry-agent")
    }

    fn write_agent_settings(&self) {
        let agent = AgentSettings {
            host: "h1",
            rack: "r1",
            coordinator: &self.address,
            listen: &self.pages,
            state_dir: &self.path("state"),
            guest_memory_mib: 64,
        };
        let file = self.path("rackferry-agent.toml");
        agent.write(&file, &[SMALL_TABLES, &self.setting("h1")]).unwrap();
    }

    fn rackferry(&self, tls: &str, arguments: &[&str]) -> Output {
        let mut command = Settings::default().program("rackferry");
        command.args(["--coordinator", &self.address, "--tls", tls]).args(arguments);
        command.stdin(Stdio::null()).output().unwrap()
    }

    /// What a command prints as JSON.
    fn json(&self, arguments: &[&str]) -> Value {
        let output = self.rackferry(&self.tls, &[arguments, &["--output", "json"]].concat());
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Waits until something holds; else the test ends with the daemons' logs.
    #[track_caller]
    fn wait(&self, what: &str, holds: impl Fn() -> bool) {
        if !Wait::within(LIMIT).every_ms(200).sees(holds) {
            let log = |name| fs::read_to_string(self.path(name)).unwrap_or_default();
            let logs = ["rackferry-coordinator.log", "rackferry-agent.log"].map(log);
            panic!("{what}: {}\n{}\n{}", self.json(&["doctor"]), logs[0], logs[1]);
        }
    }

    fn is_connected(&self) -> bool {
        self.json(&["host", "list"])["hosts"][0]["connected"] == true
    }

    /// The problems of the host that have to do with certificates.
    fn certificate_problems(&self) -> Vec<String> {
        let found = self.json(&["doctor"]);
        let problems = found["problems"].as_array().cloned().unwrap_or_default();
        let of_certificates = problems.iter().filter(|one| one["code"] == "certificate");
        of_certificates.map(|one| one["cause"].as_str().unwrap().to_owned()).collect()
    }
}

/// With their specs the VMs need 6 MB, and gRPC takes 4 MiB.
#[test]
fn a_host_has_2000_vms() {
    if !runs_here("a_host_has_2000_vms") {
        return;
    }
    let site = Site::new(false);
    // As an agent leaves them whose host has lost its power.
    let status = r#"{"role":"run","generation":7,"migration":null,"memfd":null,
        "process":{"pid":1,"start_time":1,"boot_id":"of before"}}"#;
    for n in 0..2000 {
        let dir = site.path(&format!("state/vms/vm-{n:04}"));
        fs::create_dir_all(&dir).unwrap();
        let spec = format!("name = 'vm-{n:04}'\nmemory = '64MiB'\n# {}\n", "x".repeat(3000));
        fs::write(dir.join("spec.toml"), spec).unwrap();
        fs::write(dir.join("status.json"), status).unwrap();
    }
    let _daemons = (site.coordinator(), site.agent());
    let listed = || {
        let found = site.json(&["doctor"]);
        let problems = found["problems"].as_array().cloned().unwrap_or_default();
        let of_vm = |one: &&Value| one["vm"].as_str().is_some_and(|vm| vm.starts_with("vm-"));
        problems.iter().filter(of_vm).count()
    };
    site.wait("the coordinator knows them", || site.is_connected() && listed() == 2000);
    // Time for a few reports: none ends the stream.
    sleep(Duration::from_secs(5));
    assert!(site.is_connected() && listed() == 2000);
    let log = fs::read_to_string(site.path("rackferry-agent.log")).unwrap();
    assert_eq!(log.matches("connected").count(), 1, "{log}");
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

/// The steps of "Replace the CA" in docs/security.md, one after the other. At each of them every
/// daemon may start anew.
#[test]
fn a_ca_is_replaced_and_no_host_is_locked_out() {
    if !runs_here("a_ca_is_replaced_and_no_host_is_locked_out") {
        return;
    }
    let site = Site::new(true);
    let (old, new) = (site.path("site"), site.path("site-2"));
    let text = |path: &Path| path.display().to_string();
    let run = |arguments: &[&str]| {
        let output = Settings::default().program("rackferry").args(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    };
    run(&["init", &text(&old)]);
    copy(&old.join("coordinator"), &site.path("coordinator"));
    copy(&old.join("admin"), &site.path("admin"));
    let mut daemons = vec![site.coordinator()];
    site.wait("a token is made", || site.json(&["token", "create", "h1"])["token"].is_string());
    let token = site.json(&["token", "create", "h1"])["token"].as_str().unwrap().to_owned();
    site.write_agent_settings();
    let mut join = Settings::default().program("rackferry-agent");
    join.arg("--config").arg(site.path("rackferry-agent.toml")).arg("join");
    let joined = join.env("RACKFERRY_TOKEN", token).output().unwrap();
    assert!(joined.status.success(), "{joined:?}");
    daemons.push(site.agent());
    let restart = |daemons: &mut Vec<Daemon>| {
        daemons.clear();
        daemons.push(site.coordinator());
        site.wait("the coordinator leads", || site.json(&["host", "list"])["hosts"].is_array());
        daemons.push(site.agent());
        site.wait("the agent is connected", || site.is_connected());
    };
    site.wait("the agent is connected", || site.is_connected());
    assert_eq!(site.certificate_problems(), [""; 0]);

    // 1: a new CA. Coordinators hear of it first: the host that does not know it is named.
    run(&["init", &text(&new), "--replaces", &text(&old)]);
    let trust = |ca: &Path, folders: &[&str]| {
        for name in folders {
            fs::copy(ca, site.path(name).join("ca.pem")).unwrap();
        }
    };
    let both = new.join("ca.pem");
    trust(&both, &["coordinator", "admin"]);
    let says = |what: &str| site.certificate_problems().iter().any(|one| one.contains(what));
    site.wait("the host is named", || says("does not trust the site's new CA"));
    restart(&mut daemons);
    // 2: every ca.pem has both.
    trust(&both, &["h1"]);
    site.wait("every host trusts both", || site.certificate_problems().is_empty());
    restart(&mut daemons);
    // 3: coordinators and people get certificates of the new one.
    let held = site.path("held");
    fs::rename(site.path("admin"), &held).unwrap();
    copy(&new.join("admin"), &site.path("admin"));
    run(&["issue", "coordinator", "c1", "--ca", &text(&new)]);
    copy(&new.join("c1"), &site.path("coordinator"));
    site.wait("the host needs the old CA", || says("of the CA that is being replaced"));
    // 4: the agent renews its certificate within an hour, or when it starts.
    restart(&mut daemons);
    site.wait("the host has a new certificate", || site.certificate_problems().is_empty());
    // 5: the old CA is taken out.
    let alone = site.path("new.pem");
    let openssl = ["x509", "-in", &text(&both), "-out", &text(&alone)].map(str::to_owned);
    let taken = std::process::Command::new("openssl").args(openssl).output().unwrap();
    assert!(taken.status.success(), "{taken:?}");
    trust(&alone, &["coordinator", "admin", "h1"]);
    restart(&mut daemons);
    assert_eq!(site.certificate_problems(), [""; 0]);
    let refused = site.rackferry(&text(&held), &["host", "list"]);
    assert_eq!(refused.status.code(), Some(7), "a certificate of the old CA is good no more");
}

//! The program of a site is told of each move, and may refuse it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rackferry_agent::spec::VmSpec;
use rackferry_agent::vm::VmState;
use rackferry_proto::v1;
use rackferry_proto::v1::connect_request::Message as Up;
use rackferry_proto::v1::connect_response::Message as Down;

use super::played::Host;
use super::{begin, complete, ended, id, listed, prepare, start};
use crate::qemus::qemus;

/// Writes down what it is told, and the first line of the spec; refuses what a file beside it
/// names.
const SCRIPT: &str = r#"read -r spec
echo "$* ($spec)" >> $0.log
if grep -qsx "$2 $3" $0.refused; then echo "no port is free" >&2; exit 1; fi
"#;

/// A program on each host.
struct Hooks {
    folder: tempfile::TempDir,
}

impl Hooks {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        for host in ["source", "target"] {
            rackferry_test_support::write_script(&folder.path().join(host), SCRIPT);
        }
        Self { folder }
    }

    fn path(&self, host: &str) -> PathBuf {
        self.folder.path().join(host)
    }

    fn settings(&self, host: &str) -> String {
        format!("[hooks]\nprogram = {:?}\n", self.path(host))
    }

    fn refuse(&self, host: &str, call: &str) {
        fs::write(self.path(host).with_extension("refused"), format!("{call}\n")).unwrap();
    }

    /// Waits until the programs have been told just this.
    async fn told(&self, host: &str, expected: &[&str]) {
        let path = self.path(host).with_extension("log");
        let line = |call: &&str| format!("mover {call} (name = \"mover\")\n");
        let expected: String = expected.iter().map(line).collect();
        let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
        let told = async {
            while read(&path) != expected {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let told = tokio::time::timeout(Duration::from_secs(30), told).await;
        assert!(told.is_ok(), "{host}: {:?} is not {expected:?}", read(&path));
    }
}

fn spec() -> VmSpec {
    VmSpec::parse("name = 'mover'\nmemory = '64MiB'\n").unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_program_of_a_site_is_told_of_moves_and_may_refuse_them() {
    let Some((_, qemu)) = qemus().into_iter().find(|(version, _)| *version == "10.0") else {
        return;
    };
    let hooks = Hooks::new();
    let mut source = Host::start_with("source", &qemu, &hooks.settings("source")).await;
    let mut target = Host::start_with("target", &qemu, &hooks.settings("target")).await;
    let (mut from, mut to) = (source.stream(1).await, target.stream(2).await);
    let vm = source.agent.vms().start(spec(), 1).await.unwrap();

    let forbidden = "[[disk]]\npath = '/etc/hosts'\nreadonly = true\n";
    to.order(prepare(&format!("{}{forbidden}", vm.spec().text()))).await;
    let end = ended(&mut to).await;
    assert_eq!(end.outcome(), v1::Outcome::RolledBack, "{end:?}");
    hooks.told("target", &[]).await;

    hooks.refuse("target", "arrive begin");
    to.order(prepare(vm.spec().text())).await;
    let end = ended(&mut to).await;
    assert_eq!(end.outcome(), v1::Outcome::RolledBack, "{end:?}");
    assert!(end.reason.ends_with("says: no port is free"), "{end:?}");
    let mut at_target = vec!["arrive begin source", "arrive undo source"];
    hooks.told("target", &at_target).await;
    assert_eq!(listed(&target).await, []);

    // What fails afterwards changes nothing.
    hooks.refuse("target", "arrive undo");
    hooks.refuse("source", "leave begin");
    to.order(prepare(vm.spec().text())).await;
    to.hears(|up| matches!(up, Up::TargetReady(_))).await;
    from.order(start(&target)).await;
    let end = ended(&mut from).await;
    assert!(end.reason.ends_with("says: no port is free"), "{end:?}");
    let mut at_source = vec!["leave begin target", "leave undo target"];
    hooks.told("source", &at_source).await;
    assert_eq!(listed(&source).await[0].0, VmState::Running);
    let discard = v1::DiscardTarget { migration_id: id(), reason: String::new() };
    to.order(Down::DiscardTarget(discard)).await;
    to.hears(|up| matches!(up, Up::TargetDiscarded(_))).await;
    at_target.extend(["arrive begin source", "arrive undo source"]);
    hooks.told("target", &at_target).await;

    hooks.refuse("source", "leave end");
    begin(&target, vm.spec(), &from, &mut to).await;
    drop(vm);
    let end = complete(&mut from, &mut to).await;
    assert_eq!(end.outcome(), v1::Outcome::Moved, "{end:?}");
    at_source.extend(["leave begin target", "leave end target"]);
    at_target.extend(["arrive begin source", "arrive end source"]);
    hooks.told("source", &at_source).await;
    hooks.told("target", &at_target).await;
    assert_eq!(listed(&target).await[0].0, VmState::Running);
}

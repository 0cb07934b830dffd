//! `recover` with the real parts of a site.

mod bmc;
mod locks;

use std::time::Duration;

use rackferry_test_support::Wait;
use rackferry_tests::Lab;
use rackferry_tests::lab::site::Site;
use rackferry_tests::trials::faults::strike::qemus;

const WAIT: Wait = Wait::within(Duration::from_secs(180)).every_ms(500);

/// Starts a VM on a-1, and waits until it could be restarted.
fn start(site: &Site<'_>, name: &str, more: &str) {
    let lab = site.lab();
    let saved = || lab.printed("agent-a-1").matches("saved for a restart").count();
    let before = saved();
    let spec = format!("name = '{name}'\naccel = 'tcg'\nmemory = '64MiB'\n{more}");
    site.start_spec(lab.host("a", 1), name, &spec).unwrap();
    WAIT.until("its definition is saved", || saved() > before);
    site.wait_listed(&[name]).unwrap();
}

fn lose_agent(site: &mut Site<'_>) {
    site.kill_agent("a-1").unwrap();
    let hosts = || site.cli_patient(&["host", "list"]).unwrap();
    WAIT.until("a-1 is missed", || hosts()["hosts"][0]["connected"] == false);
}

/// The hosts that have a QEMU of a VM.
fn hosts_of(lab: &Lab, vm: &str) -> Vec<String> {
    qemus(lab).unwrap().into_iter().filter(|it| it.vm == vm).map(|it| it.host).collect()
}

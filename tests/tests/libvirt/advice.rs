//! `doctor`'s advice is followed after somebody else has acted.

use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::VmDef;
use rackferry_tests::libvirt::bare::domain;
use rackferry_tests::trials::faults::strike::qemus;
use rustix::process::{Signal, kill_process};

use super::wait_for;
use crate::common::{libvirt_lab, two_libvirts};

#[test]
fn the_advice_to_remove_remains_ends_no_vm_that_runs_again() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, _] = &two_libvirts(&lab);
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let own = VmDef::named("own").memory_mib(64);
    let advice = || site.cli_outcome(&["doctor"]).unwrap().to_string();
    let crash = || {
        site.wait_listed(&["own"]).unwrap();
        let qemu = qemus(&lab).unwrap().into_iter().find(|it| it.vm == "own").unwrap();
        kill_process(qemu.pid, Signal::KILL).unwrap();
        wait_for(|| advice().contains("rackferry-agent vm destroy own --unless-running"));
    };
    let remove = |vm| site.order_agent(&here.host, &["destroy", vm, "--force", "--unless-running"]);
    let is_refused = |vm| remove(vm).unwrap_err().to_string().contains("nothing was changed");

    site.start_vm(&here.host, &own).unwrap();
    crash();
    site.start_vm(&here.host, &own).unwrap();
    assert!(is_refused("own"));
    wait_for(|| !advice().contains("vm destroy own"));
    crash();
    remove("own").unwrap();
    wait_for(|| !advice().contains("vm destroy own"));

    here.start_xml("web", &domain(&lab, "web", "")).unwrap();
    site.wait_listed(&["web"]).unwrap();
    for (command, state) in [("suspend", "paused"), ("resume", "running")] {
        here.virsh(&[command, "web"]).unwrap();
        assert!(is_refused("web"));
        assert_eq!(here.state_of("web").as_deref(), Some(state));
    }
}

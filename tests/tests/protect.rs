//! Protected VMs, with real daemons and QEMUs.

use std::fs;
use std::process::Command;

use rackferry_tests::lab::netns;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::trials::faults::strike::qemus;
use rackferry_tests::trials::protect::{self, Fault, Options, wait_until};
use rackferry_tests::{libvirt, runs_here};
use rustix::process::{Signal, kill_process};

use crate::common::test_lab;

#[test]
fn in_full_mode_a_client_loses_no_answer() {
    if runs_here("in_full_mode_a_client_loses_no_answer") {
        protect::run(&Options::of(true, &[Fault::Qemu, Fault::Cut(3), Fault::BackupHost])).unwrap();
    }
}

#[test]
fn in_standby_mode_a_client_loses_no_confirmed_checkpoint() {
    if runs_here("in_standby_mode_a_client_loses_no_confirmed_checkpoint") {
        protect::run(&Options::of(false, &[Fault::Planned, Fault::Agent, Fault::Host])).unwrap();
    }
}

#[test]
fn a_domains_client_loses_no_answer() {
    if libvirt::is_here("a_domains_client_loses_no_answer") {
        let mut options = Options::of(true, &[Fault::Host, Fault::BackupHost]);
        options.settings.libvirt = true;
        protect::run(&options).unwrap();
    }
}

#[test]
#[ignore = "waits for the watchdog"]
fn a_frozen_agent_is_killed_and_its_vm_continues() {
    if runs_here("a_frozen_agent_is_killed_and_its_vm_continues") {
        protect::run(&Options::of(false, &[Fault::Frozen])).unwrap();
    }
}

#[test]
fn both_hosts_of_a_pair_are_evacuated_and_the_vm_is_restored() {
    let Some(lab) = test_lab(2) else { return };
    let site = Site::up(&lab, Settings::default()).unwrap();
    site.start_spec(lab.host("a", 1), "db", "name = 'db'\naccel = 'tcg'\nmemory = '32MiB'")
        .unwrap();
    site.wait_listed(&["db"]).unwrap();
    site.cli_json(&["protect", "db", "--to", "a-2"]).unwrap();
    let hosts = || Vec::from_iter(qemus(&lab).unwrap().into_iter().map(|qemu| qemu.host));
    let evacuate = |from: &str, to| {
        let evacuation = site.cli_json(&["evacuate", from, "--to", to, "--yes"]).unwrap();
        assert!(hosts().iter().all(|host| host != from), "{evacuation:#}");
        evacuation["id"].as_str().unwrap().to_owned()
    };
    evacuate("a-2", "b-1");
    let id = evacuate("a-1", "b-2");
    assert_eq!(hosts(), ["b-2"]);
    site.cli_json(&["restore", &id, "--yes"]).unwrap();
    assert_eq!(site.cli_json(&["vm", "list"]).unwrap()["vms"][0]["host"], "a-1");
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    lab.down().unwrap();
}

#[test]
fn images_are_copied_and_none_is_overwritten() {
    let Some(lab) = test_lab(1) else { return };
    let site = Site::up(&lab, Settings { local_disks: true, ..Settings::default() }).unwrap();
    let [a, b] = ["a-1", "b-1"].map(|host| site.disks_of(host).unwrap());
    let shell = |script: &str| {
        let status = Command::new("sh").args(["-ec", script]).current_dir(&a).env("B", &b).status();
        assert!(status.unwrap().success(), "{script}");
    };
    shell(
        "qemu-img create -qf qcow2 disk 3G; qemu-io -c 'write -qP 7 2G 1M' disk
         cp /usr/share/OVMF/OVMF_VARS_4M.fd vars; echo theirs > $B/disk
         echo data > thin; truncate -s 64M thin",
    );
    let local = site.local_disks().unwrap().display().to_string();
    let spec = format!(
        "name = 'db'\naccel = 'tcg'\nmemory = '128MiB'
         uefi = {{ code = '/usr/share/OVMF/OVMF_CODE_4M.fd', vars = '{local}/vars' }}
         disk = [{{ path = '{local}/disk', format = 'qcow2' }}, {{ path = '{local}/thin' }}]"
    );
    site.start_spec(lab.host("a", 1), "db", &spec).unwrap();
    site.wait_listed(&["db"]).unwrap();

    let assert_refused = |words: &str| {
        for command in [&["check", "db", "--protect"][..], &["protect", "db"]] {
            let refused = site.cli_json(command).unwrap_err().to_string();
            assert!(refused.contains(words), "{refused}");
        }
    };
    assert_refused("disk already exists");
    wait_until("the backup has cleaned up", || Ok(fs::read_dir(&b)?.count() == 1)).unwrap();
    shell("grep -qx theirs $B/disk; rm $B/disk");

    site.destroy_vm(lab.host("a", 1), "db").unwrap();
    let start_after = |script| {
        shell(script);
        site.start_spec(lab.host("a", 1), "db", &spec).unwrap();
        site.wait_listed(&["db"]).unwrap();
    };
    start_after("qemu-img snapshot -c before-upgrade disk");
    assert_refused("before-upgrade");
    site.destroy_vm(lab.host("a", 1), "db").unwrap();
    start_after("qemu-img snapshot -d before-upgrade disk");

    site.cli_json(&["check", "db", "--protect", "--mode", "full"]).unwrap();
    site.cli_json(&["protect", "db"]).unwrap();
    site.cli_json(&["migrate", "db", "--to", "b-1"]).unwrap();
    let state =
        || Ok(site.cli_json(&["protection", "list"])?["protections"][0]["state"] == "protected");
    wait_until("it has a new backup", state).unwrap();
    // Its operator ends it: that is no reason for a failover.
    site.destroy_vm(lab.host("b", 1), "db").unwrap();
    wait_until("the backup is gone", || Ok(!a.join("disk").exists())).unwrap();
    assert!(qemus(&lab).unwrap().is_empty());
    shell(
        "qemu-img check -q $B/disk; qemu-io -c 'read -qP 7 2G 1M' $B/disk
         test -s disk.rackferry-stale; test -s disk.rackferry-backup
         test $(du -k $B/thin | cut -f1) -lt 1024; grep -q data $B/thin",
    );
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "takes a minute"]
fn a_domain_of_virt_install_with_two_queues_loses_no_answer() {
    if libvirt::is_here("a_domain_of_virt_install_with_two_queues_loses_no_answer") {
        protect::installed::run().unwrap();
    }
}

#[test]
#[ignore = "takes many minutes in Lab B"]
fn a_domain_of_virt_install_under_kvm_on_nfs_loses_no_answer() {
    if libvirt::nfs::is_here() {
        protect::installed::run().unwrap();
    } else if libvirt::is_here("a_domain_of_virt_install_under_kvm_on_nfs_loses_no_answer") {
        libvirt::nfs::run_in_lab_b().unwrap();
    }
}

#[test]
fn the_next_agent_or_a_guard_frees_the_tap_of_a_primary() {
    let Some(lab) = test_lab(1) else { return };
    for host in lab.hosts() {
        let tap = "link add lan up type bridge\ntuntap add tap0 mode tap multi_queue\n\
                   link set tap0 master lan up\n";
        netns::ip(Some(&host.namespace), tap).unwrap();
    }
    let has_gate = |rack| {
        let qdiscs = ["-n", &lab.host(rack, 1).namespace, "qdisc", "show", "dev", "tap0"];
        let listed = Command::new("tc").args(qdiscs).output().unwrap().stdout;
        String::from_utf8(listed).unwrap().contains("ingress")
    };
    let mut site = Site::up(&lab, Settings { local_disks: true, ..Settings::default() }).unwrap();
    let spec = "name = 'db'\naccel = 'tcg'\nmemory = '32MiB'\n\
                [[nic]]\ntap = 'tap0'\nmac = '52:54:00:00:00:01'\nqueues = 2";
    site.start_spec(lab.host("a", 1), "db", spec).unwrap();
    site.wait_listed(&["db"]).unwrap();
    site.cli_json(&["protect", "db", "--mode", "full"]).unwrap();
    site.kill_agent("a-1").unwrap();
    let has_moved = || Ok(site.cli_json(&["vm", "list"])?["vms"][0]["host"] == "b-1");
    wait_until("it has failed over", has_moved).unwrap();
    assert!(has_gate("a"));
    site.start_agent("a-1").unwrap();
    wait_until("only the new primary has a gate", || Ok(!has_gate("a") && has_gate("b"))).unwrap();
    site.cli_json(&["unprotect", "db"]).unwrap();
    wait_until("that is removed", || Ok(!has_gate("b"))).unwrap();

    site.cli_json(&["protect", "db", "--mode", "full"]).unwrap();
    site.kill_coordinators();
    site.kill_agent("b-1").unwrap();
    assert!(has_gate("b"));
    let primary = qemus(&lab).unwrap().into_iter().find(|qemu| qemu.host == "b-1").unwrap();
    kill_process(primary.pid, Signal::KILL).unwrap();
    wait_until("the guard has freed the tap", || Ok(!has_gate("b"))).unwrap();
    drop(site);
    lab.down().unwrap();
}

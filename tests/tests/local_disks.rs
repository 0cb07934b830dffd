//! VMs without libvirt migrate with their local disks.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rackferry_tests::Lab;
use rackferry_tests::bench::limit;
use rackferry_tests::image::Qemu;
use rackferry_tests::lab::hold::Point;
use rackferry_tests::lab::qmp::Qmp;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::trials::protect::wait_until;
use serde_json::json;

use crate::common::test_lab;

const HELD_WITHIN: Duration = Duration::from_secs(120);

/// Runs a script in the folder of a-1; `$B` is that of b-1.
fn shell(site: &Site<'_>, script: &str) {
    let [a, b] = ["a-1", "b-1"].map(|host| site.disks_of(host).unwrap());
    let status = Command::new("sh").args(["-exc", script]).current_dir(a).env("B", b).status();
    assert!(status.unwrap().success(), "{script}");
}

/// A site with the VM `db` on a-1, under QEMU 7.2; b-1 has 10.0. Also gives the VM's spec.
fn site_with_vm<'a>(lab: &'a Lab, settings: &str) -> (Site<'a>, String) {
    let local = lab.folder().join("local").display().to_string();
    let agent = [&*format!("local_disks = ['{local}']\n{settings}").leak(); 2];
    let qemu = [Qemu::V7_2, Qemu::V10_0];
    let site = Site::up(lab, Settings { local_disks: true, agent, qemu, ..Settings::default() });
    let site = site.unwrap();
    shell(
        &site,
        "qemu-img create -qf qcow2 -o cluster_size=128k,extended_l2=on disk 3G
         qemu-io -c 'write -qP 7 2G 1M' disk
         qemu-img snapshot -c monday disk
         head -c 4M /dev/urandom > thin; truncate -s 64M thin; chmod 640 thin",
    );
    let spec = format!(
        "name = 'db'\nmemory = '32MiB'
         extra_args = ['-chardev', 'socket,id=labmon,path=lab.sock,server=on,wait=off',
                       '-mon', 'chardev=labmon,mode=control']
         disk = [{{ path = '{local}/disk', format = 'qcow2' }}, {{ path = '{local}/thin' }}]"
    );
    site.start_spec(lab.host("a", 1), "db", &spec).unwrap();
    site.wait_listed(&["db"]).unwrap();
    (site, spec)
}

fn monitor(lab: &Lab, host: &str) -> Qmp {
    let socket = lab.folder().join(host).join("state/vms/db/run/lab.sock");
    Qmp::connect(&socket, Duration::from_secs(10)).unwrap()
}

fn has_mirror(qmp: &mut Qmp) -> bool {
    let lists = ["query-jobs", "query-named-block-nodes"].map(|it| qmp.execute(it, json!({})));
    lists.into_iter().any(|list| list.unwrap().to_string().contains("rackferry-mirror"))
}

fn doctor(site: &Site<'_>) -> String {
    String::from_utf8(site.cli(&["doctor", "--output", "json"]).unwrap().stdout).unwrap()
}

fn is_empty(folder: &Path) -> bool {
    fs::read_dir(folder).unwrap().next().is_none()
}

#[test]
fn a_vm_takes_its_disks_along_and_returns() {
    let Some(lab) = test_lab(1) else { return };
    let (site, spec) = site_with_vm(&lab, "");
    shell(&site, "echo theirs > $B/thin");
    let check = site.cli(&["check", "db", "--to", "b-1", "--output", "json"]).unwrap();
    let said = String::from_utf8(check.stdout).unwrap();
    assert!(said.contains("snapshot monday") && said.contains("thin exists already"), "{said}");
    shell(&site, "rm $B/thin");

    // The old image could not get its suffix after the move.
    let long = "n".repeat(238);
    shell(&site, &format!("truncate -s 1M {long}"));
    let local = lab.folder().join("local");
    let other = format!(
        "name = 'long'\nmemory = '32MiB'\ndisk = [{{ path = '{}/{long}' }}]",
        local.display()
    );
    site.start_spec(lab.host("a", 1), "long", &other).unwrap();
    site.wait_listed(&["db", "long"]).unwrap();
    let check = site.cli(&["check", "long", "--to", "b-1", "--output", "json"]).unwrap();
    let said = String::from_utf8(check.stdout).unwrap();
    assert!(!check.status.success() && said.contains("at most 225 bytes"), "{said}");
    site.destroy_vm(lab.host("a", 1), "long").unwrap();

    site.cli_json(&["migrate", "db", "--to", "b-1"]).unwrap();
    shell(&site, "test ! -e disk; test ! -e thin; qemu-img compare -U disk.*-left-* $B/disk");
    assert!(site.start_spec(lab.host("a", 1), "db", &spec).is_err());
    monitor(&lab, "b-1").human(r#"qemu-io -d vd0/virtio-backend "write -P 9 1G 4k""#).unwrap();

    site.cli_json(&["migrate", "db", "--to", "a-1"]).unwrap();
    shell(
        &site,
        "qemu-io -rU -c 'read -qP 7 2G 1M' -c 'read -qP 9 1G 4k' disk; cmp thin thin.*-left-*
         qemu-img info -U disk | grep -c 'cluster_size: 131072\\|extended l2: true' | grep -x 2
         test $(stat -c %a thin) = 640; test $(du -mc thin $B/thin.* | tail -1 | cut -f1) -lt 16",
    );
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    lab.down().unwrap();
}

#[test]
fn a_vm_that_is_destroyed_during_the_copy_keeps_its_disks() {
    let Some(lab) = test_lab(1) else { return };
    let (site, spec) = site_with_vm(&lab, "");
    let target = site.disks_of("b-1").unwrap();
    limit::import(&site).unwrap();
    site.cli_json(&["limit", "set", "core0=1Mbit"]).unwrap();
    site.cli_patient(&["migrate", "db", "--to", "b-1", "--detach"]).unwrap();
    let begun = lab.folder().join("b-1/state/vms/db/copies-begun");
    wait_until("the copy has begun", || Ok(begun.exists())).unwrap();
    site.destroy_vm(lab.host("a", 1), "db").unwrap();
    // The target cannot tell this from a source that has lost its disks.
    let kept = ["disk", "thin"].map(|it| target.join(format!("{it}.rackferry-left-1-unfinished")));
    wait_until("the copies are set aside", || Ok(kept.iter().all(|it| it.exists()))).unwrap();
    assert_eq!(fs::read_dir(&target).unwrap().count(), 2);
    shell(&site, "test $(ls -A | wc -l) = 2; qemu-io -r -c 'read -qP 7 2G 1M' disk; test -s thin");
    wait_until("it starts again", || Ok(site.start_spec(lab.host("a", 1), "db", &spec).is_ok()))
        .unwrap();
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "waits for a check of the source's disks"]
fn the_copies_of_a_cancelled_move_stay_while_a_disk_has_lost_its_name() {
    let Some(lab) = test_lab(1) else { return };
    let (site, _) = site_with_vm(&lab, "");
    let target = site.disks_of("b-1").unwrap();
    limit::import(&site).unwrap();
    site.cli_json(&["limit", "set", "core0=1Mbit"]).unwrap();
    site.cli_patient(&["migrate", "db", "--to", "b-1", "--detach"]).unwrap();
    let begun = lab.folder().join("b-1/state/vms/db/copies-begun");
    wait_until("the copy has begun", || Ok(begun.exists())).unwrap();
    shell(&site, "mv thin elsewhere");
    site.cli_json(&["cancel", "mig-1"]).unwrap();
    let kept = ["disk", "thin"].map(|it| target.join(format!("{it}.rackferry-left-1-unfinished")));
    wait_until("the copies are set aside", || Ok(kept.iter().all(|it| it.exists()))).unwrap();
    // The collector looks at doubted copies every 2 s.
    std::thread::sleep(Duration::from_secs(8));
    assert!(kept.iter().all(|it| it.exists()));
    shell(&site, "mv elsewhere thin");
    wait_until("the copies are deleted", || Ok(is_empty(&target))).unwrap();
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "waits for two looks of the image collector"]
fn a_limit_deletes_only_the_left_image_without_a_snapshot() {
    let Some(lab) = test_lab(1) else { return };
    let (site, _) = site_with_vm(&lab, "left_mib = 1\n");
    let source = site.disks_of("a-1").unwrap();
    let says = |command: &[&str], text: &str| {
        Ok(String::from_utf8(site.cli(command)?.stdout)?.contains(text))
    };
    let ended = site.cli_json(&["evacuate", "a", "--to", "b", "--yes"]).unwrap();
    wait_until("one is deleted", || Ok(fs::read_dir(&source)?.count() == 1)).unwrap();
    wait_until("the other is named", || says(&["doctor"], "lacks snapshot monday")).unwrap();
    wait_until("it is counted", || says(&["host", "show", "a-1"], "left images")).unwrap();
    site.cli_json(&["restore", ended["id"].as_str().unwrap(), "--yes"]).unwrap();
    shell(&site, "qemu-img compare -U disk.*-left-* disk");
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "two further labs"]
fn an_image_that_is_restored_while_its_old_qemu_waits_is_not_deleted() {
    for is_agent_killed in [false, true] {
        let Some(lab) = test_lab(1) else { return };
        let (mut site, _) = site_with_vm(&lab, "left_mib = 1\n");
        let hold = lab.arm("a-1", Point::ReleaseDue).unwrap();
        site.cli_patient(&["migrate", "db", "--to", "b-1", "--detach"]).unwrap();
        hold.wait(HELD_WITHIN).unwrap();
        if is_agent_killed {
            site.kill_agent("a-1").unwrap();
        }
        shell(&site, "yes | head -c 64M > backup; touch -d yesterday backup; cp -p backup thin");
        drop(hold);
        if is_agent_killed {
            site.start_agent("a-1").unwrap();
        }
        let why = "thin.rackferry-left-1 of db stays beyond the limits: nothing proves";
        wait_until("it is named", || Ok(doctor(&site).contains(why))).unwrap();
        shell(&site, "cmp backup thin.rackferry-left-1");
        drop(site);
        lab.down().unwrap();
    }
}

#[test]
#[ignore = "a further lab"]
fn doctor_names_the_file_that_keeps_a_committed_vm_from_its_disk() {
    let Some(lab) = test_lab(1) else { return };
    let (site, _) = site_with_vm(&lab, "");
    let hold = lab.arm("b-1", Point::NamingDue).unwrap();
    site.cli_patient(&["migrate", "db", "--to", "b-1", "--detach"]).unwrap();
    hold.wait(HELD_WITHIN).unwrap();
    shell(&site, "echo theirs > $B/thin");
    drop(hold);
    let is_named = || doctor(&site).contains("db is paused until its disks have their names");
    wait_until("it is named", || Ok(is_named())).unwrap();
    assert!(doctor(&site).contains("thin exists already"), "{}", doctor(&site));
    shell(&site, "mv $B/thin theirs");
    let phase = || Ok(site.cli_outcome(&["migration", "show", "mig-1"])?["phase"] == "done");
    wait_until("it has moved", phase).unwrap();
    wait_until("it is not named any more", || Ok(!is_named())).unwrap();
    shell(&site, "cmp thin.rackferry-left-1 $B/thin; grep -x theirs theirs");
    drop(site);
    lab.down().unwrap();
}

#[test]
#[ignore = "restarts both agents"]
fn a_rollback_leaves_no_mirror_and_no_image() {
    let Some(lab) = test_lab(1) else { return };
    let (mut site, _) = site_with_vm(&lab, "");
    let target = site.disks_of("b-1").unwrap();
    let mut source = monitor(&lab, "a-1");
    limit::import(&site).unwrap();
    site.cli_json(&["limit", "set", "core0=1Mbit"]).unwrap();
    for killed in [None, Some("a-1"), Some("b-1")] {
        let begun = site.cli_patient(&["migrate", "db", "--to", "b-1", "--detach"]).unwrap();
        wait_until("the copy has begun", || Ok(has_mirror(&mut source))).unwrap();
        shell(&site, "test ! -e $B/disk; test ! -e $B/thin");
        if let Some(host) = killed {
            site.kill_agent(host).unwrap();
            site.start_agent(host).unwrap();
        }
        // After a kill it may have ended already.
        site.cli(&["cancel", begun["id"].as_str().unwrap()]).unwrap();
        wait_until("all is undone", || Ok(!has_mirror(&mut source) && is_empty(&target))).unwrap();
    }
    site.cli_json(&["limit", "set", "core0=1Gbit"]).unwrap();
    site.cli_patient(&["migrate", "db", "--to", "b-1"]).unwrap();
    shell(&site, "cmp thin.*-left-* $B/thin");
    drop(site);
    lab.down().unwrap();
}

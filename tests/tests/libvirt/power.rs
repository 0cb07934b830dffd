//! Hosts lose power, and agents, libvirtd and QEMU are killed, at each step of a move. The domain
//! starts with its host, and has a change that waits for its next start.
//!
//! Invariant: it never runs twice; in the end it runs once, and its definition is whole, with
//! autostart, on that host alone. The death of an agent or of libvirtd does not restart the guest.

use std::fs;
use std::time::{Duration, Instant};

use rackferry_tests::Lab;
use rackferry_tests::lab::hold::{Point, Role};
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Libvirt};
use rackferry_tests::procs::MARK;

use super::kinds::guest;
use super::strikes::{Fault, Strike, side, strikes};
use super::{CHECK, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

pub(super) const NAME: &str = "web";
const SOURCE: usize = 0;
const TARGET: usize = 1;

#[test]
fn a_domain_with_autostart_runs_once_after_power_cuts() {
    let some = [
        (Point::Copying, Role::Source, Fault::PowerCut),
        (Point::Committed, Role::Source, Fault::Agent),
        (Point::Committed, Role::Target, Fault::PowerCut),
        (Point::ResumeDue, Role::Source, Fault::PowerCut),
        (Point::FinishSent, Role::Target, Fault::FrozenLibvirtd),
    ];
    run(|it| some.contains(&(it.point, it.victim, it.fault)));
}

#[test]
#[ignore = "takes minutes"]
fn a_domain_with_autostart_outlives_every_fault_before_its_commit() {
    run(|it| it.point < Point::Committed);
}

#[test]
#[ignore = "takes minutes"]
fn a_domain_with_autostart_outlives_every_fault_after_its_commit() {
    let fallbacks = run(|it| (Point::Committed..Point::FinishDue).contains(&it.point));
    // Else the tests that expect none could not fail.
    assert!(fallbacks.is_none_or(|all| all.iter().any(|line| line.contains("last_cookie"))));
}

#[test]
#[ignore = "takes minutes"]
fn a_domain_with_autostart_outlives_every_fault_in_finish_and_confirm() {
    run(|it| it.point >= Point::FinishDue);
}

#[test]
fn a_whole_copy_does_not_have_the_name_of_its_disk_while_its_source_runs_on() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = two_libvirts(&lab);
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let (target, named) = (hosts[TARGET].host.name(), disk(&hosts[TARGET]));
    let hidden = named.with_file_name(".web.img.rackferry-new");
    fs::write(disk(&hosts[SOURCE]), guest::disk()).unwrap();
    hosts[SOURCE].start_xml(NAME, &xml(&lab)).unwrap();
    wait_for(|| is_settled(&site, &hosts[SOURCE]));
    let hold = lab.arm(&target, Point::Loaded).unwrap();
    site.cli_json(&["migrate", NAME, "--to", &target, "--detach"]).unwrap();
    hold.wait(CHECK).unwrap();
    site.kill_agent(&target).unwrap();
    drop(hold);
    wait_for(|| running(&hosts) == [true, false]);
    let has_data = |path| fs::read(path).unwrap().iter().any(|byte| *byte != 0);
    assert_eq!([&named, &hidden].map(has_data), [false, true]);
    site.start_agent(&target).unwrap();
    wait_for(|| !hidden.exists());
    drop(site);
    drop(hosts);
    lab.down().unwrap();
}

#[test]
fn a_named_copy_is_hidden_without_its_agent_and_goes_only_once_its_source_runs_on() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = two_libvirts(&lab);
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let [source, target] = hosts.each_ref().map(|it| it.host.name());
    let named = disk(&hosts[TARGET]);
    let files = || {
        let all = fs::read_dir(named.parent().unwrap()).unwrap();
        let names = all.map(|it| it.unwrap().file_name().into_string().unwrap());
        let mut names = Vec::from_iter(names.filter(|name| name.contains("web.img")));
        names.sort();
        names
    };
    fs::write(disk(&hosts[SOURCE]), guest::disk()).unwrap();
    hosts[SOURCE].start_xml(NAME, &xml(&lab)).unwrap();
    wait_for(|| is_settled(&site, &hosts[SOURCE]));
    let hold = lab.arm(&target, Point::CopiesNamed).unwrap();
    site.cli_json(&["migrate", NAME, "--to", &target, "--detach"]).unwrap();
    hold.wait(CHECK).unwrap();
    assert_eq!(files(), [".web.img.rackferry-doomed", "web.img"]);
    site.kill_agent(&target).unwrap();
    site.kill_agent(&source).unwrap();
    drop(hold);
    wait_for(|| files() == [".web.img.rackferry-new"]);
    site.start_agent(&target).unwrap();
    let advice = || String::from_utf8(site.cli(&["doctor"]).unwrap().stdout).unwrap();
    wait_for(|| advice().contains("web.img.rackferry-left-1"));
    assert_eq!(files(), ["web.img.rackferry-left-1"]);
    site.start_agent(&source).unwrap();
    wait_for(|| running(&hosts) == [true, false] && files().is_empty());
    drop(site);
    drop(hosts);
    lab.down().unwrap();
}

/// Gives the fallbacks that were taken; none if the test cannot run here.
fn run(is_wanted: impl Fn(Strike) -> bool) -> Option<Vec<String>> {
    let lab = libvirt_lab(1)?;
    let mut hosts = two_libvirts(&lab);
    let settings =
        Settings { log: "info,rackferry_migrator=debug".into(), ..Settings::with_libvirt() };
    let mut site = Site::up(&lab, settings).unwrap();
    hosts[TARGET].disks().unwrap();
    fs::write(disk(&hosts[SOURCE]), guest::disk()).unwrap();
    hosts[SOURCE].start_xml(NAME, &xml(&lab)).unwrap();
    hosts[SOURCE].virsh(&["autostart", NAME]).unwrap();
    let mut of_dead_sources = Vec::new();
    for (number, strike) in strikes(is_wanted).into_iter().enumerate() {
        wait_for(|| is_settled(&site, &hosts[SOURCE]));
        let title = format!("change {number}");
        hosts[SOURCE].virsh(&["desc", NAME, "--config", "--title", &title]).unwrap();
        let definition = hosts[SOURCE].virsh(&["dumpxml", "--inactive", NAME]).unwrap();
        let order = ["migrate", NAME, "--to", &hosts[TARGET].host.name(), "--detach"];
        strike.hit(&mut site, &mut hosts, NAME, |site| site.cli_json(&order).unwrap());
        let steps = recover(&site, &mut hosts, strike);
        if running(&hosts) == [false, true] {
            hosts.swap(SOURCE, TARGET);
        }
        let [here, there] = &hosts;
        println!("{strike:?}: runs on {}; the operator did {steps:?}", here.host.name());
        let may_restart = matches!(strike.fault, Fault::PowerCut | Fault::Qemu);
        assert!(may_restart || !steps.contains(&"vm destroy --force"), "{strike:?}");
        // After a restart of libvirt, the agent needs a moment to lift the bar and restore autostart.
        wait_for(|| here.virsh(&["list", "--autostart", "--name"]).unwrap() == NAME);
        assert_eq!(here.virsh(&["dumpxml", "--inactive", NAME]).unwrap(), definition, "{strike:?}");
        assert!(!there.folder().join(format!("etc/qemu/{NAME}.xml")).exists(), "{strike:?}");
        // An old image is in the way of the next move.
        if disk(there).exists() {
            fs::remove_file(disk(there)).unwrap();
        }
        if (strike.point, strike.victim) == (Point::Copying, Role::Source) {
            of_dead_sources.push(format!("-left-{}-", number + 1));
        }
        if matches!(strike.point, Point::DisksCopied | Point::Copying)
            && (strike.victim, strike.fault) == (Role::Target, Fault::Agent)
        {
            // The copies of a source that had died stay without being a problem.
            delete_unsealed_copy(&site, there, &of_dead_sources);
        }
    }
    drop(site);
    drop(hosts);
    let fallbacks = lab.fallbacks();
    lab.down().unwrap();
    Some(fallbacks)
}

/// A domain has no guard until its memory begins to arrive. If the next agent has not seen its QEMU
/// end either, the copy stays until `doctor` names it and the operator deletes it.
fn delete_unsealed_copy(site: &Site<'_>, host: &Libvirt<'_>, but: &[String]) {
    wait_for(|| {
        let advice = site.cli_outcome(&["doctor"]).unwrap().to_string();
        let files = fs::read_dir(host.disks().unwrap()).unwrap().map(Result::unwrap);
        let copies = files.map(|file| (file.file_name().into_string().unwrap(), file.path()));
        let copies = copies.filter(|(name, _)| !but.iter().any(|part| name.contains(part)));
        let copies =
            Vec::from_iter(copies.filter(|(name, _)| {
                name.ends_with("-unfinished") || name.ends_with(".rackferry-new")
            }));
        for (name, path) in &copies {
            if advice.contains(&format!("{name} of {NAME} is not deleted: nothing proves")) {
                fs::remove_file(path).unwrap();
            }
        }
        copies.is_empty()
    });
}

pub(super) fn disk(host: &Libvirt<'_>) -> std::path::PathBuf {
    host.disks().unwrap().join("web.img")
}

pub(super) fn xml(lab: &Lab) -> String {
    format!(
        "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>
  <name>{NAME}</name><memory unit='MiB'>64</memory><vcpu>1</vcpu>
  <os><type arch='x86_64' machine='pc-i440fx-7.2'>hvm</type></os><features><acpi/></features>
  <devices><emulator>{}</emulator><controller type='usb' model='none'/>
    <disk type='file'><driver type='raw'/><source file='{}/web.img'/><target dev='vda'/></disk>
  </devices>
  <qemu:commandline><qemu:env name='{MARK}' value='{}'/></qemu:commandline>
</domain>",
        libvirt::QEMU.binary().display(),
        libvirt::DISKS,
        lab.prefix()
    )
}

/// Which hosts run the domain; never both.
pub(super) fn running(hosts: &[Libvirt<'_>; 2]) -> [bool; 2] {
    let running = hosts.each_ref().map(|host| host.state_of(NAME).as_deref() == Some("running"));
    assert_ne!(running, [true, true], "the domain runs twice");
    running
}

/// Waits until the domain runs on one host, and the other has no definition. Where a person must
/// decide or start it, does what `rackferry doctor` advises; gives those steps.
fn recover(site: &Site<'_>, hosts: &mut [Libvirt<'_>; 2], strike: Strike) -> Vec<&'static str> {
    let (deadline, mut steps) = (Instant::now() + CHECK, Vec::new());
    let may_crash = strike.fault == Fault::Qemu;
    loop {
        // libvirtd 9.0 can crash when a migrating QEMU dies. On a real host systemd restarts it.
        if may_crash {
            hosts[side(strike.victim)].start_daemon().unwrap();
        }
        let runs = running(hosts);
        let states = hosts.each_ref().map(|host| host.state_of(NAME));
        let doctor = site.cli(&["doctor"]).unwrap();
        let advice = String::from_utf8_lossy(&doctor.stdout);
        assert!(Instant::now() < deadline, "{strike:?}: {states:?} after {steps:?}: {advice}");
        let list = site.cli_json(&["vm", "list"]).unwrap();
        let owner = hosts.iter().find(|host| list["vms"][0]["host"] == host.host.name());
        let is_off = |host: &Libvirt<'_>| host.state_of(NAME).as_deref() == Some("shut off");
        let is_moving = site.cli_json(&["migration", "list"]).unwrap()["migrations"][0].is_object();
        let here = runs.iter().position(|runs| *runs);
        match here {
            Some(here) if states[1 - here].is_none() && is_settled(site, &hosts[here]) => {
                return steps;
            }
            // An agent was killed while it set or lifted a bar, and nobody has changed the domain.
            Some(_) if advice.contains("/state/redefining/") => {
                let notes =
                    advice.split_whitespace().filter(|it| it.contains("/state/redefining/"));
                // `doctor` names a note for some seconds after its deletion.
                for note in notes.filter(|it| std::path::Path::new(it).exists()) {
                    fs::remove_file(note).unwrap();
                }
            }
            Some(here) if advice.contains("virsh undefine") && is_off(&hosts[1 - here]) => {
                hosts[1 - here].virsh(&["undefine", NAME]).unwrap();
                steps.push("virsh undefine");
            }
            None if advice.contains("owner_uncertain") && steps.contains(&"vm destroy --force") => {
            }
            None if advice.contains("owner_uncertain") && is_off(&hosts[SOURCE]) => {
                site.destroy_vm(&hosts[SOURCE].host, NAME).unwrap();
                steps.push("vm destroy --force");
            }
            // Autostart does not start a domain whose QEMU has crashed.
            None if may_crash && !is_moving => {
                let mut defined = hosts.iter().filter(|host| host.state_of(NAME).is_some());
                let only = defined.next().filter(|_| defined.next().is_none());
                // Its host lifts the bar a moment after the migration has ended.
                let is_free = |host: &Libvirt<'_>| {
                    host.virsh(&["dumpxml", "--inactive", NAME])
                        .is_ok_and(|xml| !xml.contains("must not start"))
                };
                if let Some(host) = owner.or(only).filter(|host| is_off(host) && is_free(host)) {
                    host.virsh(&["start", NAME]).unwrap();
                    steps.push("virsh start");
                }
            }
            _ => {}
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// The coordinator knows that the domain runs there, and nothing is left to decide.
pub(super) fn is_settled(site: &Site<'_>, host: &Libvirt<'_>) -> bool {
    let vm = &site.cli_json(&["vm", "list"]).unwrap()["vms"][0];
    let is_there = vm["host"] == host.host.name() && vm["condition"] == "running";
    let is_moving = site.cli_json(&["migration", "list"]).unwrap()["migrations"][0].is_object();
    is_there && !is_moving && site.cli_code(&["doctor"]).unwrap() == Some(0)
}

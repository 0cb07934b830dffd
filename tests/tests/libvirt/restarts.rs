//! A host dies after an operator has changed the images of its domains, and before its agent has seen
//! that.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rackferry_tests::Lab;
use rackferry_tests::lab::link::Link;
use rackferry_tests::lab::mounts;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Libvirt};
use rackferry_tests::procs::shell;
use rustix::process::Signal;

use super::guards::{prints, saved_changes};
use super::power::xml;
use super::shared_files::GUEST;
use super::wait_for;
use crate::common::{libvirt_lab, two_libvirts};

const SNAPSHOT: &str = "snapshot-create-as VM night --disk-only --no-metadata";
const PIVOT: &str = "blockcommit VM vdb --active --shallow --pivot";

/// A domain with what is done to it while its agent runs, what is done after that, and the image
/// that it must be restarted from, if any.
type Case<'a> = (&'a str, &'a [&'a str], &'a [&'a str], Option<&'a str>);

const CASES: [Case<'_>; 6] = [
    ("backed-up", &[SNAPSHOT, PIVOT], &[], Some("top")),
    ("committing", &[], &["blockcommit VM vdb --active --wait"], Some("top")),
    ("copied", &[], &["blockcopy VM vdb FOLDER/VM.copy --transient-job --pivot"], None),
    ("pivoted", &[], &[PIVOT], None),
    ("pulled", &[SNAPSHOT], &["blockpull VM vdb --wait"], Some("night")),
    ("snapshotted", &[], &[SNAPSHOT], None),
];

/// Its guest writes to `NAME.img`, and to the overlay `NAME.top`.
fn start(lab: &Lab, host: &Libvirt<'_>, name: &str, [stored, shared]: [&Path; 2]) {
    let boot = File::create(stored.join(format!("{name}.img"))).unwrap();
    boot.set_len(1 << 20).unwrap();
    boot.write_all_at(GUEST, 0).unwrap();
    boot.write_all_at(&[0x55, 0xaa], 510).unwrap();
    let overlay = r#"cd "$0"; truncate -s 2M "$1.base"; qemu-img create -f qcow2 -F raw -b "$1.base" "$1.top""#;
    shell(overlay, &[stored, name.as_ref()]).unwrap();
    let shared = shared.to_str().unwrap();
    let second = format!(
        "<boot order='1'/></disk><disk type='file'><driver type='qcow2'/>\
         <source file='{shared}/web.top'/><target dev='vdb'/><boot order='2'/></disk>"
    );
    let domain = xml(lab).replace(libvirt::DISKS, shared).replace("</disk>", &second);
    let domain =
        domain.replace("/web.", &format!("/{name}.")).replace(">web<", &format!(">{name}<"));
    let domain = domain.replace(
        "<disk type='file'><driver type='raw'/>",
        "<disk type='file' snapshot='no'><driver type='raw'/>",
    );
    host.start_xml(name, &domain).unwrap();
}

#[test]
#[ignore = "takes a minute"]
fn a_restart_boots_no_image_that_its_domain_has_left() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [stored, shared] = ["stored", "shared"].map(|name| lab.folder().join(name));
    fs::create_dir(&stored).unwrap();
    let server = mounts::share(&lab, &stored, &shared).unwrap();
    let mut hosts = two_libvirts(&lab);
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    let names = CASES.map(|(name, ..)| name);
    names.iter().for_each(|name| start(&lab, &hosts[0], name, [&stored, &shared]));
    site.wait_listed(&names).unwrap();
    let saves = |name: &str| {
        let log = lab.printed("agent-a-1");
        log.lines().filter(|it| it.contains("saved for a restart") && it.contains(name)).count()
    };
    let written = |name: &str| fs::metadata(stored.join(format!("{name}.img"))).unwrap().modified();
    let act = |host: &Libvirt<'_>, name: &str, command: &str| {
        let command = command.replace("VM", name).replace("FOLDER", shared.to_str().unwrap());
        host.virsh(&Vec::from_iter(command.split(' '))).unwrap();
        // The guest writes to both disks in turn.
        for _ in 0..3 {
            let before = written(name).unwrap();
            wait_for(|| written(name).unwrap() > before);
        }
    };
    for (name, seen, ..) in CASES {
        wait_for(|| saves(name) > 0);
        for command in seen {
            let before = saves(name);
            act(&hosts[0], name, command);
            wait_for(|| saves(name) > before);
        }
    }
    // Coordinators save one definition of a host at a time, so the last change is saved by now.
    let before = saves("pivoted");
    act(&hosts[0], "pivoted", "desc VM --config --title last");
    wait_for(|| saves("pivoted") > before);

    site.kill_agent("a-1").unwrap();
    for (name, _, unseen, _) in CASES {
        unseen.iter().for_each(|command| act(&hosts[0], name, command));
    }
    hosts[0].cut_power().unwrap();
    wait_for(|| site.cli_code(&["recover", "a-1", "--force"]).unwrap() == Some(4));
    assert_eq!(hosts[1].virsh(&["list", "--name"]).unwrap().trim(), "", "a-1 outlived its agent");
    // What the images show counts against an operator's word too.
    assert_eq!(site.cli_code(&["recover", "a-1", "--force", "--as-saved"]).unwrap(), Some(4));
    for (name, _, _, image) in CASES {
        let disks = hosts[1].virsh(&["domblklist", name]).unwrap_or_default();
        let booted =
            disks.lines().find(|it| it.contains("vdb")).and_then(|it| it.rsplit('.').next());
        assert_eq!(booted.map(str::trim), image, "{name}: {}", lab.printed("agent-b-1"));
    }

    fs::remove_file(shared.join("backed-up.top")).unwrap();
    wait_for(|| site.cli_outcome(&["doctor"]).unwrap().to_string().contains("backed-up.top"));
    drop((site, hosts, server));
    lab.down().unwrap();
}

/// Runs a test on a site whose host a-1 has these domains, once their definitions are saved.
fn with_saved(names: &[&str], test: impl FnOnce(&mut Site<'_>, &mut [Libvirt<'_>; 2], &Path)) {
    let Some(lab) = libvirt_lab(1) else { return };
    let [stored, shared] = ["stored", "shared"].map(|name| lab.folder().join(name));
    fs::create_dir(&stored).unwrap();
    let server = mounts::share(&lab, &stored, &shared).unwrap();
    let mut hosts = two_libvirts(&lab);
    let mut site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    names.iter().for_each(|name| start(&lab, &hosts[0], name, [&stored, &shared]));
    site.wait_listed(names).unwrap();
    for name in names {
        let is_saved = |line: &str| line.contains("saved for a restart") && line.contains(name);
        wait_for(|| lab.printed("agent-a-1").lines().any(is_saved));
    }
    test(&mut site, &mut hosts, &shared);
    drop((site, hosts, server));
    lab.down().unwrap();
}

#[test]
#[ignore = "waits for a restart and for doctor"]
fn a_returning_host_names_only_the_change_that_a_restart_has_missed() {
    let names = ["changed", "unharmed"];
    with_saved(&names, |site, hosts, _| {
        let notes = site.lab().folder().join("a-1/state/saved-disks");
        wait_for(|| names.iter().all(|name| notes.join(format!("{name}.json")).exists()));
        site.kill_agent("a-1").unwrap();
        hosts[0].virsh(&["desc", "changed", "--config", "unsaved"]).unwrap();
        hosts[0].cut_power().unwrap();
        wait_for(|| {
            site.cli_code(&["recover", "a-1", "--force", "--as-saved"]).unwrap() == Some(0)
        });

        hosts[0].boot_again().unwrap();
        site.start_agent("a-1").unwrap();
        wait_for(|| names.iter().all(|name| hosts[0].state_of(name).is_none()));
        let saved = saved_changes(site, "a-1");
        let [(path, xml)] = &saved[..] else { panic!("{saved:?}") };
        assert!(xml.contains("<description>unsaved</description>"), "{xml}");
        prints(site, &["doctor"], path);
    });
}

fn needs_a_word_after(end_agent: impl FnOnce(&mut Site<'_>)) {
    with_saved(&["db"], |site, hosts, _| {
        // No write of its guest shows that the host runs on.
        hosts[0].virsh(&["suspend", "db"]).unwrap();
        end_agent(site);
        wait_for(|| site.cli_outcome(&["doctor"]).unwrap().to_string().contains("--as-saved"));
        hosts[0].cut_power().unwrap();

        assert_eq!(site.cli_code(&["recover", "a-1", "--force"]).unwrap(), Some(4));
        assert_eq!(hosts[1].virsh(&["list", "--name"]).unwrap().trim(), "");
        site.cli_json(&["recover", "a-1", "--force", "--as-saved"]).unwrap();
        assert_eq!(hosts[1].virsh(&["list", "--name"]).unwrap().trim(), "db");
        site.kill_agent("a-1").unwrap();
    });
}

#[test]
#[ignore = "takes half a minute"]
fn a_domain_whose_agent_was_stopped_is_restarted_only_by_an_operators_word() {
    needs_a_word_after(|site| site.stop_agent("a-1").unwrap());
}

#[test]
#[ignore = "takes half a minute"]
fn a_domain_whose_agent_has_crashed_is_restarted_only_by_an_operators_word() {
    needs_a_word_after(|site| site.kill_agent("a-1").unwrap());
}

#[test]
#[ignore = "waits until the agent's stream has timed out"]
fn a_domain_whose_agent_was_frozen_is_restarted_only_by_an_operators_word() {
    needs_a_word_after(|site| site.agent("a-1").unwrap().signal(Signal::STOP).unwrap());
}

#[test]
#[ignore = "waits until the agent's stream has timed out"]
fn only_a_domain_that_has_got_other_disks_in_a_partition_stays_down() {
    with_saved(&["changed", "unharmed"], |site, hosts, shared| {
        let mark = |name: &str| shared.join(format!("{name}.top.rackferry-changed-{name}"));
        fs::create_dir_all(shared.join("far/far/away")).unwrap();
        shell(r#"chmod -R a+rwx "$0""#, &[&shared.join("far")]).unwrap();
        let snapshot = |host: &Libvirt<'_>, name: &str| {
            let overlay = shared.join("far/far/away").join(name);
            let command = format!("{SNAPSHOT} --diskspec vdb,file={}", overlay.display());
            host.virsh(&Vec::from_iter(command.replace("VM", name).split(' '))).unwrap();
        };
        snapshot(&hosts[0], "unharmed");
        // The agent notes a list with the overlay only when the coordinator has shown that it has it.
        let note = site.lab().folder().join("a-1/state/saved-disks/unharmed.json");
        wait_for(|| fs::read_to_string(&note).is_ok_and(|it| it.contains("away/unharmed)")));
        assert!(!mark("unharmed").exists());

        Link::of(site.lab(), &hosts[0].host).isolate().unwrap();
        snapshot(&hosts[0], "changed");
        wait_for(|| mark("changed").exists());
        site.kill_agent("a-1").unwrap();
        hosts[0].cut_power().unwrap();

        wait_for(|| site.cli_code(&["recover", "a-1", "--force"]).unwrap() == Some(4));
        assert_eq!(hosts[1].virsh(&["list", "--name"]).unwrap().trim(), "unharmed");
        let said = site.cli_outcome(&["recover", "a-1", "--force", "--as-saved"]).unwrap();
        assert!(said.to_string().contains("changed.img.rackferry-changed-changed"), "{said:#}");
    });
}

#[test]
#[ignore = "takes half a minute"]
fn an_agent_that_is_stopped_without_a_coordinator_leaves_marks_until_the_next_one() {
    with_saved(&["db"], |site, _, shared| {
        let mark = shared.join("db.top.rackferry-changed-db");
        let lab = site.lab();
        let losses = || lab.printed("agent-a-1").matches("cannot be reached").count();
        let before = losses();
        site.kill_coordinators();
        wait_for(|| losses() > before);
        site.stop_agent("a-1").unwrap();
        assert!(fs::read_to_string(&mark).unwrap().starts_with("unknown"));
        site.start_agent("a-1").unwrap();
        wait_for(|| !mark.exists());
    });
}

#[test]
fn a_domain_that_is_started_on_other_disks_without_a_coordinator_is_marked() {
    with_saved(&["db"], |site, hosts, shared| {
        site.kill_coordinators();
        hosts[0].virsh(&["destroy", "db"]).unwrap();
        hosts[0].virsh(&Vec::from_iter(SNAPSHOT.replace("VM", "db").split(' '))).unwrap();
        hosts[0].virsh(&["start", "db"]).unwrap();
        let mark = shared.join("db.top.rackferry-changed-db");
        wait_for(|| fs::read_to_string(&mark).is_ok_and(|it| it.contains("db.night")));
    });
}

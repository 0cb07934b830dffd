//! What a domain has on its host beside plain disks comes along: read-only files, folders, the
//! contents of a base that differs, and volumes.

use std::fs::{self, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rackferry_tests::image::text;
use rackferry_tests::lab::hold::Point;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::volume::attach;
use rackferry_tests::libvirt::bare::{disk, domain};
use rackferry_tests::libvirt::{DISKS, Libvirt};
use rustix::process::{Signal, kill_process};

use super::blocks::{MIB, noise, path};
use super::same_disks::run;
use super::{CHECK, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

const HEAD: usize = 128 << 10;

fn doctor(site: &Site<'_>) -> String {
    site.cli_outcome(&["doctor"]).unwrap().to_string()
}

/// The file that `doctor` names for the head of a host's volume.
fn head_on(site: &Site<'_>, host: &str) -> PathBuf {
    let folder = site.lab().folder().join(host).join("state/volume-heads");
    let words = format!("its start is in {}/", folder.display());
    wait_for(|| doctor(site).contains(&words));
    let said = doctor(site);
    folder.join(said.split_once(&words).unwrap().1.split('"').next().unwrap())
}

#[track_caller]
fn assert_is_headless(volume: &Path, head: &Path, content: &[u8]) {
    let left = fs::read(volume).unwrap();
    assert!(left[..HEAD].iter().all(|it| *it == 0), "the outdated volume does not boot");
    assert!(left[HEAD..] == content[HEAD..] && fs::read(head).unwrap() == content[..HEAD]);
}

fn checked(site: &Site<'_>, vm: &str) -> String {
    site.cli_outcome(&["check", vm, "--to", "b-1"]).unwrap().to_string()
}

#[track_caller]
fn assert_moves(site: &Site<'_>, vm: &str, to: &str) {
    let moved = site.cli_json(&["migrate", vm, "--to", to]).unwrap();
    assert!(moved["phase"] == "done" && moved["attempt"] == 1, "{moved:#}");
}

#[test]
#[ignore = "a further lab"]
fn a_domain_brings_its_iso_its_folder_and_what_its_base_has() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [from, to] = two_libvirts(&lab);
    let (base, theirs, iso) = (noise(1, 4 * MIB), noise(2, 4 * MIB), noise(3, MIB / 2));
    fs::write(path(&from, "base"), &base).unwrap();
    fs::write(path(&to, "base"), &theirs).unwrap();
    fs::create_dir(path(&from, "web")).unwrap();
    fs::write(path(&from, "web/seed.iso"), &iso).unwrap();
    fs::set_permissions(path(&from, "web/seed.iso"), Permissions::from_mode(0o444)).unwrap();
    let order = ["create", "-q", "-f", "qcow2", "-u", "-F", "raw", "-b", &format!("{DISKS}/base")];
    run("qemu-img", &[&order[..], &[&text(&path(&from, "web/disk"))]].concat(), "4M".as_ref());
    let devices = [
        disk("vda", "type='qcow2'", &format!("file='{DISKS}/web/disk'"), ""),
        disk("vdb", "type='raw'", &format!("file='{DISKS}/web/seed.iso'"), "<readonly/>"),
    ];
    from.start_xml("web", &domain(&lab, "web", &devices.concat())).unwrap();
    let agent = ["libvirt.left_images_mib = 100\n"; 2];
    let site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    site.wait_listed(&["web"]).unwrap();
    wait_for(|| checked(&site, "web").contains("its disks are copied whole"));
    assert!(checked(&site, "web").contains("seed.iso is copied here"));

    assert_moves(&site, "web", "b-1");
    assert!(fs::read(path(&to, "web/seed.iso")).unwrap() == iso);
    assert_eq!(fs::metadata(path(&to, "web/seed.iso")).unwrap().mode() & 0o777, 0o444);
    assert!(fs::read(path(&to, "base")).unwrap() == theirs);
    let compare = ["compare", "-U", &text(&path(&from, "base"))];
    run("qemu-img", &compare, &path(&to, "web/disk"));

    wait_for(|| !path(&from, "web/disk").exists());
    assert_moves(&site, "web", "a-1");
    run("qemu-img", &compare, &path(&from, "web/disk"));
    assert_eq!(lab.fallbacks(), [""; 0]);
}

#[test]
#[ignore = "a further lab"]
fn a_volume_is_copied_only_into_zeros_and_boots_only_when_it_is_whole() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [from, to] = two_libvirts(&lab);
    let content = noise(1, 8 * MIB);
    let [own, blank] = ["own", "blank"].map(|name| lab.folder().join(name));
    fs::write(&own, &content).unwrap();
    fs::write(&blank, vec![0; 8 * MIB]).unwrap();
    let _source = attach(&own, &path(&from, "lv")).unwrap();
    let device = format!(
        "<disk type='block'><driver name='qemu' type='raw' cache='none'/><source dev='{DISKS}/lv'/>\
         <target dev='vda' bus='virtio'/></disk>"
    );
    from.start_xml("db", &domain(&lab, "db", &device)).unwrap();
    let agent = [&*format!("libvirt.local_volumes = ['{DISKS}']\n").leak(); 2];
    let node = path(&to, "lv");
    let mut site = Site::up(&lab, Settings { agent, ..Settings::with_libvirt() }).unwrap();
    site.wait_listed(&["db"]).unwrap();
    assert!(checked(&site, "db").contains("lvcreate -L 8388608b -n lv"));

    let put = |offset: usize, bytes: &[u8]| {
        let volume = fs::File::options().write(true).open(&node).unwrap();
        volume.write_all_at(bytes, offset as u64).and_then(|()| volume.sync_all()).unwrap();
    };
    let _target = attach(&blank, &node).unwrap();
    put(8 * MIB - 1, &[1]);
    assert!(checked(&site, "db").contains("has data"));
    assert!(!site.cli(&["migrate", "db", "--to", "b-1"]).unwrap().status.success());
    assert_eq!(fs::read(&blank).unwrap().iter().filter(|it| **it != 0).count(), 1);
    put(8 * MIB - 1, &[0]);

    lab.core().shape(Rate::mbit(4)).unwrap();
    let begun = site.cli_json(&["migrate", "db", "--to", "b-1", "--detach"]).unwrap();
    wait_for(|| fs::read(&blank).unwrap()[MIB / 4..MIB / 2] == content[MIB / 4..MIB / 2]);
    site.cli_json(&["cancel", begun["id"].as_str().unwrap()]).unwrap();
    lab.core().shape(Rate::gbit(1)).unwrap();
    wait_for(|| to.state_of("db").is_none() && checked(&site, "db").contains("has data"));
    wait_for(|| site.cli_outcome(&["migration", "list"]).unwrap()["migrations"][0].is_null());
    assert!(fs::read(&blank).unwrap()[..HEAD].iter().all(|it| *it == 0), "it does not boot");

    // The migration is undone in the downtime, when the head has arrived.
    put(0, &vec![0; 8 * MIB]);
    let hold = lab.arm("b-1", Point::ResumeDue).unwrap();
    let begun = site.cli_json(&["migrate", "db", "--to", "b-1", "--detach"]).unwrap();
    hold.wait(CHECK).unwrap();
    assert!(fs::read(&blank).unwrap() == content);
    kill_process(to.pid_of("db").unwrap(), Signal::KILL).unwrap();
    wait_for(|| to.pid_of("db").is_err());
    drop(hold);
    assert_is_headless(&blank, &head_on(&site, "b-1"), &content);
    // A further attempt must not take the volume when it is blank again.
    site.cli(&["cancel", begun["id"].as_str().unwrap()]).unwrap();
    wait_for(|| from.state_of("db").as_deref() == Some("running"));
    wait_for(|| checked(&site, "db").contains("has data"));

    // The source's agent ends after the handover.
    put(0, &vec![0; 8 * MIB]);
    let hold = lab.arm("a-1", Point::SourceEnded).unwrap();
    wait_for(|| site.cli_json(&["migrate", "db", "--to", "b-1", "--detach"]).is_ok());
    hold.wait(CHECK).unwrap();
    site.kill_agent("a-1").unwrap();
    drop(hold);
    site.start_agent("a-1").unwrap();
    assert_is_headless(&own, &head_on(&site, "a-1"), &content);
    assert!(fs::read(&blank).unwrap() == content);

    undo_by_booting(&site, [&from, &to]);
    assert!(fs::read(&own).unwrap() == content);
    undo_by_migrating(&site, [&from, &to], &content);
}

/// Follows the steps of "Undo the move of a local volume" in docs/libvirt.md.
fn undo_by_booting(site: &Site<'_>, [former, new]: [&Libvirt<'_>; 2]) {
    let listed = || site.cli_json(&["vm", "list"]).unwrap()["vms"].to_string();
    let xml = former.folder().join("saved.xml");
    fs::write(&xml, new.virsh(&["dumpxml", "--inactive", "--security-info", "db"]).unwrap())
        .unwrap();

    // The domain has no guest that could shut it down.
    new.virsh(&["destroy", "db"]).unwrap();
    new.virsh(&["undefine", "--keep-nvram", "db"]).unwrap();
    wait_for(|| !listed().contains(r#""db""#));

    let head = head_on(site, "a-1");
    let [input, output] =
        [format!("if={}", text(&head)), format!("of={}", text(&path(former, "lv")))];
    run("dd", &[&input, &output], "conv=notrunc,fsync".as_ref());

    former.virsh(&["define", &text(&xml)]).unwrap();
    former.virsh(&["start", "db"]).unwrap();
    wait_for(|| listed().contains(r#""a-1""#));

    fs::remove_file(head).unwrap();
    fs::rename(path(new, "lv"), path(new, "lv-old")).unwrap();
    wait_for(|| !doctor(site).contains("outdated or unfinished"));
}

/// Moves the domain once more, and follows the first advice of that section.
fn undo_by_migrating(site: &Site<'_>, [former, new]: [&Libvirt<'_>; 2], content: &[u8]) {
    let [there, back] = ["there", "back"].map(|name| site.lab().folder().join(name));
    let make_blank = |file: &Path, host: &Libvirt<'_>| {
        fs::write(file, vec![0; content.len()]).unwrap();
        attach(file, &path(host, "lv")).unwrap()
    };
    let _there = make_blank(&there, new);
    assert_moves(site, "db", "b-1");
    assert_is_headless(&site.lab().folder().join("own"), &head_on(site, "a-1"), content);

    fs::rename(path(former, "lv"), path(former, "lv-old")).unwrap();
    let _back = make_blank(&back, former);
    assert_moves(site, "db", "a-1");
    // The only current volume is no leftover, however soon its domain is shut off.
    former.virsh(&["destroy", "db"]).unwrap();
    wait_for(|| !doctor(site).contains("has begun to copy"));
    assert!(fs::read(&back).unwrap() == content);
}

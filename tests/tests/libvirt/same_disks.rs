//! A VM arrives with the disks that it had, or stays: overlays, volumes of pools, and disks that
//! must not be copied.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::Path;
use std::process::Command;

use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::bare::{disk, domain};
use rackferry_tests::libvirt::{DISKS, Libvirt, QEMU_USER};

use super::wait_for;
use crate::common::libvirt_lab;

const MIB: usize = 1 << 20;
const WEB: &str = "web";

pub fn run(program: &str, arguments: &[&str], image: &Path) -> String {
    let output = Command::new(program).args(arguments).arg(image).output().unwrap();
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Makes an overlay on a base, a sparse volume, and one that both hosts reach; what a domain's XML
/// has of them.
fn make_disks(own: &Path, common: &Path) -> String {
    fs::write(own.join("base"), vec![1; 8 * MIB]).unwrap();
    run("qemu-img", &["create", "-q", "-f", "qcow2", "-F", "raw", "-b", "base"], &own.join("top"));
    run("qemu-io", &["-f", "qcow2", "-c", "write -P 2 1M 64k"], &own.join("top"));
    fs::write(own.join("thin"), vec![3; MIB]).unwrap();
    fs::File::options().write(true).open(own.join("thin")).unwrap().set_len(4 << 20).unwrap();
    fs::write(common.join("tools"), vec![4; MIB]).unwrap();
    for name in ["top", "thin"] {
        chown(own.join(name), Some(QEMU_USER), Some(QEMU_USER)).unwrap();
    }
    fs::write(own.join("setup.iso"), vec![6; MIB]).unwrap();
    // By this name it is not in `local_disks`, and so is not sent.
    let unlisted = common.with_file_name("unlisted");
    symlink(DISKS, &unlisted).unwrap();
    let unlisted = unlisted.display();
    // A domain cannot do without a base that its XML names.
    let base = format!(
        "<backingStore type='file'><format type='raw'/><source file='{DISKS}/base'/></backingStore>"
    );
    [
        format!(
            "<disk type='file' device='cdrom'><source file='{unlisted}/setup.iso' startupPolicy='requisite'/>
             <target dev='sda' bus='sata'/></disk>"
        ),
        disk("vda", "type='qcow2'", &format!("file='{DISKS}/top'"), &base),
        disk("vdb", "type='raw'", "pool='own' volume='thin'", ""),
        disk("vdc", "type='raw'", "pool='common' volume='tools'", "<readonly/>"),
    ]
    .concat()
}

fn said(site: &Site<'_>, command: &str, vm: &str) -> (bool, String) {
    let output = site.cli(&[command, vm, "--to", "b-1", "--output", "json"]).unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8(text).unwrap())
}

#[track_caller]
fn refuses(site: &Site<'_>, command: &str, vm: &str, why: &str) {
    let (is_done, text) = said(site, command, vm);
    assert!(!is_done && text.contains(why), "not refused with {why:?}: {text}");
}

#[test]
fn a_vm_gets_the_disks_that_it_had_or_stays() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = [lab.host("a", 1), lab.host("b", 1)];
    let [here, there] = hosts.map(|host| Libvirt::start(&lab, host).unwrap());
    let [from, to] = [here.disks().unwrap(), there.disks().unwrap()];
    let [common, provided] = ["common", "provided"].map(|name| lab.folder().join(name));
    for folder in [&common, &provided] {
        fs::create_dir(folder).unwrap();
    }
    // What a hook provides, no check has seen.
    let hook = lab.folder().join("provide");
    let script = format!("[ $3 != begin ] || cp -r {}/. {DISKS}", provided.display());
    rackferry_test_support::write_script(&hook, &script);
    let agent = ["", format!("hooks = {{ program = {hook:?} }}").leak()];
    let settings = Settings { agent, ..Settings::with_libvirt() };
    let site = Site::up(&lab, settings).unwrap();

    fs::write(from.join("data"), vec![5; MIB]).unwrap();
    fs::write(provided.join("data"), vec![5; MIB]).unwrap();
    let spec = format!("name = 'own'\nmemory = '32MiB'\n[[disk]]\npath = '{DISKS}/data'\n");
    site.start_spec(hosts[0], "own", &spec).unwrap();
    site.wait_listed(&["own"]).unwrap();
    refuses(
        &site,
        "migrate",
        "own",
        "at the target b-1: /var/lib/libvirt/images/data is a different disk",
    );
    site.destroy_vm(hosts[0], "own").unwrap();

    let pool = |host: &Libvirt<'_>, name, folder: &Path| {
        host.virsh(&["pool-create-as", name, "dir", "--target", folder.to_str().unwrap()]).unwrap();
    };
    // Before its volume is there: libvirt does not notice that by itself.
    pool(&there, "common", &common);
    let disks = make_disks(&from, &common);
    pool(&here, "common", &common);
    pool(&here, "own", DISKS.as_ref());
    here.start_xml(WEB, &domain(&lab, WEB, &disks)).unwrap();
    site.wait_listed(&[WEB]).unwrap();
    copies_are_refused(&site, &here);
    a_backup_is_left_alone(&site, &here);

    pool(&there, "own", "/var/lib/libvirt/qemu".as_ref());
    refuses(&site, "check", WEB, "policy does not allow disk.path = /var/lib/libvirt/qemu/thin");
    there.virsh(&["pool-destroy", "own"]).unwrap();
    pool(&there, "own", DISKS.as_ref());

    let mut base = fs::read(from.join("base")).unwrap();
    base[5 * MIB] ^= 1;
    fs::write(provided.join("base"), base).unwrap();
    refuses(
        &site,
        "migrate",
        WEB,
        "at the target b-1: /var/lib/libvirt/images/base has other contents",
    );
    wait_for(|| !to.join("top").exists() && !to.join("thin").exists());
    fs::remove_file(provided.join("base")).unwrap();
    fs::copy(from.join("base"), to.join("base")).unwrap();

    the_open_files_move(&site, &from, &there);
    copies_are_equal(&from, &to);
}

fn the_open_files_move(site: &Site<'_>, from: &Path, there: &Libvirt<'_>) {
    // What QEMU has open counts, whatever lies at these paths.
    for name in ["base", "thin"] {
        fs::rename(from.join(name), from.join(format!("{name}.open"))).unwrap();
        fs::write(from.join(name), "another file").unwrap();
    }
    refuses(site, "check", WEB, "thin is not the file that its QEMU has open");
    fs::rename(from.join("thin.open"), from.join("thin")).unwrap();

    let (_, text) = said(site, "check", WEB);
    assert!(text.contains("setup.iso is not here: its drive will be empty"), "{text}");
    assert!(text.contains("shared images keep the bitmaps since-monday"), "{text}");
    assert!(text.contains("1 MiB of 4 MiB; the copy takes all of that"), "{text}");
    let (is_done, text) = said(site, "migrate", WEB);
    assert!(is_done, "{text}");
    assert_eq!(there.state_of(WEB).as_deref(), Some("running"));
    there.virsh(&["destroy", WEB]).unwrap();
    fs::rename(from.join("base.open"), from.join("base")).unwrap();
}

fn copies_are_equal(from: &Path, to: &Path) {
    assert_eq!(fs::read(from.join("thin")).unwrap(), fs::read(to.join("thin")).unwrap());
    assert!(fs::metadata(to.join("top")).unwrap().blocks() * 512 < 1 << 20, "without its base");
    // Its header names the base as its host sees it.
    let header = run("qemu-img", &["info", "-f", "qcow2"], &to.join("top"));
    assert!(header.contains(&format!("backing file: {DISKS}/base\n")), "{header}");
    run("qemu-img", &["rebase", "-u", "-F", "raw", "-b", "base"], &to.join("top"));
    run("qemu-img", &["compare", "-U", from.join("top").to_str().unwrap()], &to.join("top"));
}

/// It leaves a checkpoint.
fn a_backup_is_left_alone(site: &Site<'_>, here: &Libvirt<'_>) {
    let [backup, checkpoint] = ["backup", "checkpoint"].map(|name| site.lab().folder().join(name));
    let server = "<server transport='unix' socket='/var/lib/libvirt/qemu/backup.sock'/>";
    let scratch = "<scratch file='/var/lib/libvirt/qemu/scratch'/>";
    let disks = format!("<disks><disk name='vda' type='file'>{scratch}</disk></disks>");
    fs::write(&backup, format!("<domainbackup mode='pull'>{server}{disks}</domainbackup>"))
        .unwrap();
    let disks = "<name>since-monday</name><disks><disk name='vda'/></disks>";
    fs::write(&checkpoint, format!("<domaincheckpoint>{disks}</domaincheckpoint>")).unwrap();
    let [backup, checkpoint] = [&backup, &checkpoint].map(|path| path.to_str().unwrap());
    here.virsh(&["backup-begin", WEB, backup, checkpoint]).unwrap();
    refuses(site, "check", WEB, "libvirt is busy with a backup");
    here.virsh(&["domjobabort", WEB]).unwrap();
}

/// A copy would split a disk that another domain has, and would leave one behind that only the
/// definition has.
fn copies_are_refused(site: &Site<'_>, here: &Libvirt<'_>) {
    let other = site.lab().folder().join("other.xml");
    let by_path = disk("vda", "type='raw'", &format!("file='{DISKS}/thin'"), "");
    fs::write(&other, domain(site.lab(), "other", &by_path)).unwrap();
    here.virsh(&["define", other.to_str().unwrap()]).unwrap();
    refuses(site, "check", WEB, "thin is a disk of other as well");
    here.virsh(&["undefine", "other"]).unwrap();

    here.virsh(&["attach-disk", WEB, &format!("{DISKS}/data"), "vdd", "--config"]).unwrap();
    refuses(site, "check", WEB, "data is only in the domain's definition");
    here.virsh(&["detach-disk", WEB, "vdd", "--config"]).unwrap();
}

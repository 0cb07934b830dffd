//! Encrypted disks that hosts do not share go along with their domain.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::DISKS;
use rackferry_tests::procs::MARK;

use crate::common::{libvirt_lab, two_libvirts};

const SECRET: &str = "5ec2e700-0000-4000-8000-000000000002";
const OBJECT: &str = "--object secret,id=s,data=example";
const IN_QCOW2: &str = "-f qcow2 -o encrypt.format=luks,encrypt.key-secret=s,encrypt.iter-time=10";

/// Runs a tool of QEMU in a folder of images.
fn tool(folder: &Path, command: &str) -> Output {
    Command::new("sh").args(["-c", command]).current_dir(folder).output().unwrap()
}

/// Runs one on an image, with its secret.
fn open(folder: &Path, (name, format): (&str, &str), command: &str) {
    let driver = if format == "raw" { "luks," } else { "qcow2,encrypt." };
    let image = format!("--image-opts driver={driver}key-secret=s,file.filename={name}");
    let output = tool(folder, &format!("{command} {OBJECT} {image}"));
    assert!(output.status.success(), "{command} {name}: {output:?}");
}

/// QEMU measures the CPU for a new key, and gives up if the kernel has not counted that short time
/// yet.
pub fn create(folder: &Path, options: &str) {
    super::wait_for(|| {
        let output = tool(folder, &format!("qemu-img create {OBJECT} {options}"));
        let is_unmeasured = String::from_utf8_lossy(&output.stderr).contains("accurate CPU usage");
        assert!(output.status.success() || is_unmeasured, "{output:?}");
        !is_unmeasured
    });
}

#[test]
fn encrypted_disks_arrive_encrypted_by_the_same_secret() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = two_libvirts(&lab);
    let secret = lab.folder().join("secret.xml");
    fs::write(&secret, format!("<secret private='yes'><uuid>{SECRET}</uuid></secret>")).unwrap();
    let [from, to] = hosts.each_ref().map(|host| {
        host.virsh(&["secret-define", secret.to_str().unwrap()]).unwrap();
        host.virsh(&["secret-set-value", SECRET, "--base64", "ZXhhbXBsZQ=="]).unwrap();
        fs::write(host.disks().unwrap().join("base"), vec![7; 8 << 20]).unwrap();
        host.disks().unwrap()
    });
    create(&from, "-f luks -o key-secret=s,iter-time=10 vda 8M");
    create(&from, &format!("{IN_QCOW2},compat=0.10,cluster_size=4096 vdb 8M"));
    create(&from, &format!("{IN_QCOW2} -F raw -b base vdc 8M"));
    let images = [("vda", "raw"), ("vdb", "qcow2"), ("vdc", "qcow2")];
    let disks = images.map(|image @ (name, format)| {
        open(&from, image, "qemu-io -c 'write -P 65 7M 1M'");
        format!(
            "<disk type='file'><driver type='{format}'/><source file='{DISKS}/{name}'/><target dev='{name}'/>
             <encryption format='luks'><secret type='passphrase' uuid='{SECRET}'/></encryption></disk>"
        )
    });
    let xml = format!(
        "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'><name>vault</name>
         <memory unit='MiB'>64</memory><os><type>hvm</type></os><features><acpi/></features><devices>{}</devices>
         <qemu:commandline><qemu:env name='{MARK}' value='{}'/></qemu:commandline></domain>",
        disks.concat(),
        lab.prefix()
    );
    hosts[0].start_xml("vault", &xml).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&["vault"]).unwrap();
    lab.wait_indexed(&hosts[1].host, "/base").unwrap();

    let moved = site.cli_json(&["migrate", "vault", "--to", "b-1"]).unwrap();
    assert_eq!(moved["phase"], "done", "{moved:#}");
    assert_eq!(lab.fallbacks(), [""; 0]);
    // Equal decrypted blocks would have equal fingerprints. The base has one kind of block only.
    for file in fs::read_dir(lab.folder().join("b-1/state/digests")).unwrap() {
        let prints = fs::read(file.unwrap().path()).unwrap_or_default();
        let [first, one, next] = [0, 1792, 1793].map(|block| prints.chunks(8).nth(block));
        assert!(one.is_none() || one != next || one == first, "decrypted blocks were indexed");
    }
    hosts[1].virsh(&["destroy", "vault"]).unwrap();
    let about = String::from_utf8(tool(&to, "qemu-img info vdc").stdout).unwrap();
    assert!(about.contains(&format!("backing file: {DISKS}/base\n")), "{about}");
    // This process has the host's folder under another name.
    open(&to, images[2], "qemu-img rebase -u -F raw -b base");
    open(&to, images[2], "qemu-io -c 'read -P 7 0 7M'");
    for image @ (name, format) in images {
        open(&to, image, "qemu-io -c 'read -P 65 7M 1M'");
        let stored = fs::read(to.join(name)).unwrap();
        assert!(!stored.chunks(512).any(|sector| sector == [65; 512]), "{name} is plain text");
        if format == "qcow2" {
            open(&to, image, "qemu-img check");
        }
    }
}

//! `rackferry assess` on a host without a site, beside `check` and `plan` once it has one.

use std::fs;

use rackferry_tests::lab::site::Settings;
use rackferry_tests::libvirt::DISKS;
use rackferry_tests::real::{Disks, Hosts};
use serde_json::{Value, json};

use crate::common::libvirt_lab;

const NOISE: usize = 16 << 20;

#[test]
fn assess_changes_nothing_and_agrees_with_the_site_that_follows() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = Hosts::start(&lab, Disks::Local).unwrap();
    let source = hosts.libvirts().of(lab.host("a", 1)).unwrap();
    let mut noise = vec![0; NOISE];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    let loaded = lab.folder().join("noise");
    fs::write(&loaded, &noise).unwrap();
    let disk = |name: &str, more: &str| {
        fs::write(source.disks().unwrap().join(name), &noise[..1 << 20]).unwrap();
        format!(
            "<disk><driver type='raw'/><source file='{DISKS}/{name}'/><target dev='vda'/>{more}</disk>"
        )
    };
    let domains = [
        ("local", disk("own.img", "")),
        ("plain", String::new()),
        ("split", disk("both.img", "<shareable/>")),
        ("unlinked", disk("gone.img", "")),
    ];
    for (name, devices) in &domains {
        let xml = format!(
            "<domain type='qemu' xmlns:q='http://libvirt.org/schemas/domain/qemu/1.0'><name>{name}</name>
             <memory>65536</memory><os><type machine='q35'>hvm</type></os><devices>{devices}</devices>
             <q:commandline><q:arg value='-device'/><q:arg value='loader,addr=0x1000000,file={}'/>
             </q:commandline></domain>",
            loaded.display()
        );
        source.start_xml(name, &xml).unwrap();
    }
    fs::remove_file(source.disks().unwrap().join("gone.img")).unwrap();
    let seen = || domains.each_ref().map(|(name, _)| source.virsh(&["dumpxml", name]).unwrap());
    let before = seen();

    let mut assess = Settings::default().program("rackferry");
    let output = hosts.run(&source.host, assess.args(["assess", "-o", "json"])).unwrap();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert_eq!(seen(), before);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let verdicts = |all: &Value| [0, 1, 2, 3].map(|at| all["vms"][at]["can_move"].clone());
    assert_eq!(verdicts(&report), [true, true, false, false], "{report:#}");
    assert_eq!(report["disk_bytes"].as_u64().unwrap() >> 20, 1);
    let copies = |bytes: &Value| (bytes.as_f64().unwrap() / NOISE as f64).round();
    let sent = ["stock", "stock_zstd", "rackferry"].map(|by| copies(&report["core_bytes"][by]));
    assert_eq!(sent, [2.0, 2.0, 1.0], "{report:#}");

    let settings = Settings { may_have: &["loader"], ..Settings::with_libvirt() };
    let site = rackferry_tests::lab::site::Site::up(&lab, settings).unwrap();
    site.wait_listed(&["local", "plain", "split", "unlinked"]).unwrap();
    let file = lab.folder().join("plan.json");
    let plan = ["plan", "a", "--skip-blocked", "--out", file.to_str().unwrap()];
    let plan = site.cli_outcome(&plan).unwrap();
    assert_eq!(plan["forecast"]["vms_unknown"], json!(0), "{plan:#}");
    assert_eq!(copies(&plan["forecast"]["core_bytes"]["expected"]), 1.0, "{plan:#}");
    assert_eq!(verdicts(&site.cli_outcome(&["check", "a"]).unwrap()), verdicts(&report));
}

#[test]
#[ignore = "samples twice, for 16 s each"]
fn assess_counts_no_saving_between_projects() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = Hosts::start(&lab, Disks::Shared).unwrap();
    let source = hosts.libvirts().of(lab.host("a", 1)).unwrap();
    let mut noise = vec![0; NOISE];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    let loaded = lab.folder().join("noise");
    fs::write(&loaded, &noise).unwrap();
    for (name, project) in [("one", "p"), ("two", "p"), ("three", "q")] {
        let xml = format!(
            "<domain type='qemu' xmlns:q='http://libvirt.org/schemas/domain/qemu/1.0'><name>{name}</name>
             <metadata><n:instance xmlns:n='http://openstack.org/xmlns/libvirt/nova/1.1'>
             <n:owner><n:project uuid='{project}'>shop</n:project></n:owner></n:instance></metadata>
             <memory>65536</memory><os><type machine='q35'>hvm</type></os>
             <q:commandline><q:arg value='-device'/><q:arg value='loader,addr=0x1000000,file={}'/>
             </q:commandline></domain>",
            loaded.display()
        );
        source.start_xml(name, &xml).unwrap();
    }
    for (option, copies) in [(None, 2.0), (Some("--one-dedup-domain"), 1.0)] {
        let mut assess = Settings::default().program("rackferry");
        assess.args(["assess", "-o", "json"]).args(option);
        let output = hosts.run(&source.host, &assess).unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let sent = report["core_bytes"]["rackferry"].as_f64().unwrap_or_default();
        assert_eq!((sent / NOISE as f64).round(), copies, "{report:#}");
        assert_eq!(report["warnings"].to_string().contains("2 dedup domains"), option.is_none());
    }
}

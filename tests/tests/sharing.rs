//! What agents offer: public images to all, and nothing to a dedup domain that a VM has left.

use std::fs;
use std::time::Duration;

use rackferry_test_support::Wait;
use rackferry_tests::Lab;
use rackferry_tests::bench::limit::import_dedup_domains;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::lab::site::{Settings, Site};

use crate::common::test_lab;

/// The size of a VM's content in its memory, and on its disk.
const PART: usize = 4 << 20;
const QUICK: &str = "cpu_percent = 100";

fn noise(seed: u8) -> Vec<u8> {
    let mut noise = vec![0; 2 * PART];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut noise);
    noise
}

/// On a-1, with half of the content in memory and half on its disk.
fn start(site: &Site<'_>, name: &str, content: &[u8]) {
    let memory = site.lab().folder().join(name);
    fs::write(&memory, &content[..PART]).unwrap();
    fs::write(site.disks_of("a-1").unwrap().join(name), &content[PART..]).unwrap();
    let spec = format!(
        "name = '{name}'\naccel = 'tcg'\nmemory = '32MiB'\ndisk = [{{ path = {:?} }}]
         extra_args = ['-device', 'loader,addr=0x800000,force-raw=on,file={}']",
        site.local_disks().unwrap().join(name),
        memory.display()
    );
    site.start_spec(site.lab().host("a", 1), name, &spec).unwrap();
    site.wait_listed(&[name]).unwrap();
}

/// Starts a VM and migrates it to b-1. Returns how many of its two parts have crossed.
fn send(site: &Site<'_>, name: &str, content: &[u8], dedup: &str) -> u64 {
    start(site, name, content);
    let before = site.lab().core().bytes().unwrap();
    site.cli_json(&["migrate", name, "--to", "b-1", "--verify", "--dedup", dedup]).unwrap();
    let crossed = (site.lab().core().bytes().unwrap() - before).total();
    assert!(fs::read(site.disks_of("b-1").unwrap().join(name)).unwrap() == content[PART..]);
    println!("{name}: {crossed} bytes");
    crossed / PART as u64
}

fn wait_logged(site: &Site<'_>, host: &str, words: [&str; 2], times: usize) {
    let is_logged = || {
        let log = site.lab().printed(&format!("agent-{host}"));
        anyhow::Ok(
            log.lines().filter(|line| words.iter().all(|it| line.contains(it))).count() >= times,
        )
    };
    let waited = Wait::within(Duration::from_secs(120)).try_until(&words.join(" "), is_logged);
    waited.unwrap();
}

fn settings(lab: &Lab, scan: [&'static str; 2]) -> Settings {
    let agent = [&*format!("local_disks = [{:?}]\n", lab.folder().join("local")).leak(); 2];
    Settings { local_disks: true, agent, scan, may_have: &["loader"], ..Settings::default() }
}

fn label(site: &Site<'_>, tenants: &[(&str, usize)]) {
    import_dedup_domains(site, Rate::mbit(1000), tenants).unwrap();
}

#[test]
fn only_declared_images_cross_once_for_all_domains() {
    let Some(lab) = test_lab(1) else { return };
    let bases = lab.folder().join("bases");
    fs::create_dir(&bases).unwrap();
    fs::write(bases.join("debian"), noise(1)).unwrap();
    fs::write(bases.join("snapshot"), noise(2)).unwrap();
    let scan = format!("images = [{bases:?}]\npublic_images = [{:?}]", bases.join("deb*"));
    let site = Site::up(&lab, settings(&lab, [&*scan.leak(), ""])).unwrap();
    label(&site, &[("vm-1", 1), ("vm-2", 2), ("vm-3", 1), ("vm-4", 2)]);
    lab.wait_indexed(lab.host("a", 1), "/debian").unwrap();
    let vms = [("vm-1", 1), ("vm-2", 1), ("vm-3", 2), ("vm-4", 2)];
    assert_eq!(vms.map(|(name, seed)| send(&site, name, &noise(seed), "rack")), [2, 0, 2, 2]);
    assert_eq!(lab.fallbacks(), [""; 0]);
}

#[test]
#[ignore = "waits for several scans"]
fn a_vm_takes_its_content_to_its_new_domain() {
    let Some(lab) = test_lab(1) else { return };
    let site = Site::up(&lab, settings(&lab, [QUICK; 2])).unwrap();
    label(&site, &[("vm-1", 1)]);
    assert_eq!(send(&site, "vm-1", &noise(1), "rack"), 2);
    wait_logged(&site, "b-1", ["scanned for contents vm=", "vm-1"], 1);
    label(&site, &[("vm-1", 2), ("vm-2", 1), ("vm-3", 2)]);
    wait_logged(&site, "b-1", ["withdrawn", "vm-1"], 1);
    assert_eq!(send(&site, "vm-2", &noise(1), "rack"), 2);
    wait_logged(&site, "b-1", ["scanned for contents vm=", "vm-1"], 2);
    lab.wait_indexed(lab.host("b", 1), "/vm-1").unwrap();
    assert_eq!(send(&site, "vm-3", &noise(1), "rack"), 0);
    assert_eq!(lab.fallbacks(), [""; 0]);
}

#[test]
#[ignore = "waits for several scans"]
fn a_vm_that_came_without_dedup_offers_nothing_after_a_restart() {
    let Some(lab) = test_lab(1) else { return };
    let mut site = Site::up(&lab, settings(&lab, [QUICK; 2])).unwrap();
    assert_eq!(send(&site, "vm-1", &noise(1), "off"), 2);
    wait_logged(&site, "b-1", ["scanned for contents vm=", "vm-1"], 1);
    wait_logged(&site, "b-1", ["image=", "vm-1"], 1);
    site.restart_agent("b-1").unwrap();
    wait_logged(&site, "b-1", ["scanned for contents vm=", "vm-1"], 2);
    wait_logged(&site, "b-1", ["image=", "vm-1"], 2);
    assert_eq!(["vm-2", "vm-3"].map(|name| send(&site, name, &noise(1), "rack")), [2, 0]);
    assert_eq!(lab.fallbacks(), [""; 0]);
}

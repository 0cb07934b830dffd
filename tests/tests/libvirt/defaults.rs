//! Protection of domains with what distributions give them: KSM, a TPM, a balloon.

use std::fs;

use rackferry_tests::Lab;
use rackferry_tests::lab::ram;
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::lab::vm::VmDef;
use rackferry_tests::libvirt::{self, Libvirt};

use super::power::{NAME, disk, running, xml};
use super::tpm_guest::{self, shows, store};
use super::{BOOT, CHECK, wait_for};
use crate::common::{libvirt_lab, two_libvirts};

fn up<'a>(lab: &'a Lab, devices: &str) -> ([Libvirt<'a>; 2], Site<'a>) {
    let hosts = two_libvirts(lab);
    hosts[1].disks().unwrap();
    fs::write(disk(&hosts[0]), tpm_guest::disk()).unwrap();
    let domain = xml(lab).replace("</devices>", &format!("{devices}</devices>"));
    hosts[0].start_xml(NAME, &domain).unwrap();
    let site = Site::up(lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&[NAME]).unwrap();
    (hosts, site)
}

/// The sizes of the RAM blocks that KSM may merge.
fn mergeable(host: &Libvirt<'_>) -> Vec<u64> {
    let pid = host.pid_of(NAME).unwrap().as_raw_nonzero().get().cast_unsigned();
    let all = ram::mappings(pid).unwrap().into_iter();
    all.filter(|it| it.flags.iter().any(|flag| flag == "mg")).map(|it| it.bytes).collect()
}

fn cut_power(site: &mut Site<'_>, host: &mut Libvirt<'_>) {
    site.kill_agent(&host.host.name()).unwrap();
    host.cut_power().unwrap();
}

#[test]
fn ksm_is_kept_away_and_a_tpm_survives_a_failover_and_a_reboot() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (hosts, mut site) =
        up(&lab, &format!("{}<video><model type='vga'/></video>", tpm_guest::DEVICE));
    let found = mergeable(&hosts[0]);
    assert_eq!(found.contains(&(16 << 20)), fs::exists("/sys/kernel/mm/ksm").unwrap());
    site.cli_json(&["protect", NAME]).unwrap();
    assert_eq!(mergeable(&hosts[0]), [0; 0]);
    site.kill_agent("a-1").unwrap();
    site.cli_json(&["unprotect", NAME, "--force"]).unwrap();
    site.start_agent("a-1").unwrap();
    wait_for(|| mergeable(&hosts[0]) == found);

    wait_for(|| site.cli_code(&["check", NAME, "--protect"]).unwrap() == Some(0));
    site.cli_json(&["protect", NAME, "--mode", "full"]).unwrap();
    site.cli_json(&["check", NAME, "--protect"]).unwrap();
    store(&hosts[0], NAME, 7);
    site.cli_json(&["evacuate", "a", "--to", "b", "--yes"]).unwrap();
    site.cli_json(&["unprotect", NAME]).unwrap();
    wait_for(|| hosts[0].state_of(NAME).is_none());
    let uuid = hosts[1].virsh(&["domuuid", NAME]).unwrap();
    let stale = format!("lib/swtpm/{uuid}.rackferry-stale/tpm2/tpm2-00.permall");
    assert!(hosts[0].folder().join(stale).exists());
    hosts[1].virsh(&[&format!("destroy {NAME}; start {NAME}")]).unwrap();
    wait_for(|| shows(&hosts[1], NAME, 7));
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop((site, hosts));
    lab.down().unwrap();
}

#[test]
#[ignore = "takes a minute"]
fn a_tpm_survives_power_cuts_of_one_host_and_of_both() {
    let Some(lab) = libvirt_lab(1) else { return };
    let (mut hosts, mut site) = up(&lab, tpm_guest::DEVICE);
    site.cli_json(&["protect", NAME, "--mode", "full"]).unwrap();
    store(&hosts[0], NAME, 1);
    cut_power(&mut site, &mut hosts[0]);
    wait_for(|| running(&hosts)[1]);
    // The TPM still knows its index, and that it was started.
    store(&hosts[1], NAME, 2);
    hosts[0].boot_again().unwrap();
    site.start_agent("a-1").unwrap();
    wait_for(|| {
        site.cli_json(&["protection", "list"]).unwrap()["protections"][0]["state"] == "protected"
    });

    site.kill_agent("b-1").unwrap();
    cut_power(&mut site, &mut hosts[0]);
    hosts[1].cut_power().unwrap();
    hosts[0].boot_again().unwrap();
    site.start_agent("a-1").unwrap();
    let recover = || site.cli_json(&["recover", "b-1", "--force"]);
    wait_for(|| recover().inspect_err(|why| println!("{why}")).is_ok());
    wait_for(|| shows(&hosts[0], NAME, 2));
    drop((site, hosts));
    lab.down().unwrap();
}

#[test]
fn a_check_names_every_obstacle_to_protection_and_changes_nothing() {
    let Some(lab) = libvirt_lab(1) else { return };
    let devices = "<shmem name='both'><model type='ivshmem-plain'/><size unit='M'>1</size></shmem>\
        <filesystem><source dir='/var/lib/libvirt/images'/><target dir='share'/></filesystem>";
    let (hosts, site) = up(&lab, devices);
    fs::write(disk(&hosts[1]), "another").unwrap();
    let state =
        || (hosts[0].virsh(&["dominfo", NAME]).unwrap().contains("monitor"), mergeable(&hosts[0]));
    let was = state();
    let check = site.cli_outcome(&["check", NAME, "--protect", "--mode", "full"]).unwrap();
    assert_eq!(check["result_code"], 3, "{check:#}");
    for (part, words) in [("findings", "ivshmem"), ("findings", "folder"), ("targets", "web.img")] {
        assert!(check["vms"][0][part].to_string().contains(words), "{words}: {check:#}");
    }
    assert_eq!((state(), hosts[1].state_of(NAME)), (was.clone(), None));
    hosts[0].virsh(&["qemu-monitor-command", NAME, "--hmp", "info status"]).unwrap();
    assert_ne!(state(), was, "a taint would show");
    drop((site, hosts));
    lab.down().unwrap();
}

#[test]
#[ignore = "takes a minute"]
fn a_balloon_works_before_and_after_a_failover() {
    let Some(lab) = libvirt_lab(1) else { return };
    let hosts = two_libvirts(&lab);
    hosts[1].disks().unwrap();
    fs::write(disk(&hosts[0]), vec![0; 1 << 20]).unwrap();
    let def = VmDef { qemu: libvirt::QEMU, ..VmDef::named(NAME).memory_mib(192) };
    let devices = format!(
        "<memballoon model='virtio' freePageReporting='on'/>\
         <disk type='file'><source file='{}/web.img'/><target dev='vdb'/></disk>",
        libvirt::DISKS
    );
    let domain = hosts[0].xml(&def).replace("<memballoon model='none'/>", &devices);
    // The counter loads the balloon's driver, and needs that disk.
    hosts[0].start_xml(NAME, &domain.replace("</cmdline>", " rf.counter=1</cmdline>")).unwrap();
    lab.heartbeats().wait_ready(&[NAME], BOOT).unwrap();
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    site.wait_listed(&[NAME]).unwrap();
    site.cli_json(&["protect", NAME, "--mode", "full"]).unwrap();
    let resize = |host: &Libvirt<'_>, mib: u32| {
        host.virsh(&["setmem", NAME, &format!("{mib}M"), "--live"]).unwrap();
        wait_for(|| {
            host.virsh(&["dommemstat", NAME]).unwrap().contains(&format!("actual {}", mib << 10))
        });
    };
    let backup = hosts[1].pid_of(NAME).unwrap();
    for mib in [160, 192, 168] {
        resize(&hosts[0], mib);
    }
    site.cli_json(&["failover", NAME]).unwrap();
    assert_eq!(hosts[1].pid_of(NAME).unwrap(), backup, "its first backup has lasted");
    resize(&hosts[1], 192);
    lab.heartbeats().check(&[NAME], CHECK).unwrap();
    drop((site, hosts));
    lab.down().unwrap();
}

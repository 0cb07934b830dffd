//! With KSM at work, a replicated VM has no merged page, and its checkpoints miss no write.

use std::fs;
use std::time::Duration;

use rackferry_migrator::replication::ksm;
use rackferry_tests::libvirt::untouched::Ksm;
use tokio::time::{sleep, timeout};

use crate::failures::idle;
use crate::pair::{Hosts, checkpoint};
use crate::qemu::{LIMIT, Machine, PAGE};
use crate::runs_here;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "turns KSM on for the whole machine"]
async fn ksm_merges_before_and_after_but_not_during_a_replication() {
    if runs_here() {
        Box::pin(stays_away(Machine::default())).await;
    }
}

pub async fn stays_away(machine: Machine) {
    let machine = Machine { mib: 16, ..machine };
    let vm = idle(&machine).await;
    let pages = 1024..1280;
    let fill = || vm.qtest(pages.clone().map(|page| format!("writeq {} 7", page * PAGE)));
    let number =
        |path: &std::path::Path| fs::read_to_string(path).unwrap().trim().parse::<u64>().unwrap();
    let merged = || number(&vm.proc("ksm_merging_pages"));
    let scans = || number("/sys/kernel/mm/ksm/full_scans".as_ref());
    fill().await;
    let _ksm = Ksm::on().unwrap();
    until(|| merged() >= 256).await;

    let (mut primary, standby) = Hosts::new().protect(&vm, &machine).await.unwrap();
    checkpoint(&mut primary, &vm, &standby).await;
    // A page is merged when its second scan finds it unchanged.
    let enough = scans() + 3;
    until(|| scans() >= enough).await;
    assert_eq!(merged(), 0);
    vm.write(pages.clone(), 1).await;
    checkpoint(&mut primary, &vm, &standby).await;

    primary.end().await.unwrap();
    let (pid, pidfd) = vm.process();
    ksm::restore(&vm.qmp, pid, &pidfd).await.unwrap();
    assert!(!vm.human("qom-list /objects").await.contains("rackferry"));
    fill().await;
    until(|| merged() >= 256).await;

    drop(standby);
    let (mut primary, standby) = Hosts::new().protect(&vm, &machine).await.unwrap();
    until(|| merged() == 0).await;
    checkpoint(&mut primary, &vm, &standby).await;
    for merges in [false, true] {
        assert_eq!(vm.human(&format!("qom-set /objects/pc.ram merge {merges}")).await, "");
    }
    until(|| merged() >= 256).await;
    let error = primary.epoch(async {}).await.unwrap_err().to_string();
    assert!(error.contains("KSM"), "{error}");
}

async fn until(is_so: impl Fn() -> bool) {
    let wait = async {
        while !is_so() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(LIMIT, wait).await.unwrap();
}

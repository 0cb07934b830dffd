//! A target's libvirt says whether its QEMU can make a domain's CPU.

use rackferry_libvirt::client::Client;
use rackferry_libvirt::needs::Cpu;
use rackferry_libvirt::wire::call;
use rackferry_tests::libvirt::{self, Libvirt};

use crate::common::libvirt_lab;

#[tokio::test]
async fn a_cpu_that_a_host_cannot_provide_is_named() {
    let Some(lab) = libvirt_lab(1) else { return };
    let host = Libvirt::start(&lab, lab.host("a", 1)).unwrap();
    let client = Client::connect(&host.socket()).await.unwrap();
    let cpu = |feature: &str| Cpu {
        kind: "qemu".into(),
        emulator: libvirt::QEMU.binary().display().to_string(),
        arch: "x86_64".into(),
        machine: "pc-q35-7.2".into(),
        xml: format!(
            "<cpu mode='custom' match='exact' check='full'><model fallback='forbid'>qemu64</model>\
             <feature policy='require' name='{feature}'/></cpu>"
        ),
    };
    let fits = client.call(call::compare_cpu(&cpu("aes"), false)).await.unwrap();
    assert!(fits > 0, "{fits}");
    // Emulated CPUs have no such thing.
    let lacks = cpu("avx512f");
    assert_eq!(client.call(call::compare_cpu(&lacks, false)).await.unwrap(), 0);
    let why = client.call(call::compare_cpu(&lacks, true)).await.unwrap_err();
    assert!(why.to_string().contains("avx512f"), "{why}");
}

//! `assess` with large and busy VMs on unequal hosts.

use std::{fs, process::Command};

use base64::prelude::{BASE64_STANDARD, Engine};
use rackferry_dedup_index::{Digest, DomainKey, SketchBuilder, SketchKey};
use serde_json::{Value, json};

/// A full memory that shrinks to a quarter. `changed`: of 4,096 sampled pages, after 1, 4 and 16 s.
fn vm(name: &str, gib: u64, changed: &[u64]) -> Value {
    let pages = gib << 18;
    let changed = changed.iter().map(|sampled| sampled * pages / 4096);
    let written: Vec<_> = [1000, 4000, 16_000].into_iter().zip(changed).collect();
    json!({
        "name": name, "uuid": name, "local_disk_bytes": 0, "is_checked": true, "findings": [],
        "memory": {
            "pages": pages, "zero_pages": 0, "compressed_bytes": pages * 1024, "written": written,
        },
    })
}

/// Each host has so many cores, and these VMs.
fn assess(link: &str, hosts: &[(u32, Vec<Value>)]) -> Value {
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_rackferry"));
    command.args(["assess", "-o", "json", "--link", link]).current_dir(&folder);
    for (number, (cores, vms)) in hosts.iter().enumerate() {
        let name = format!("h{number}");
        let host = json!({
            "rackferry_sample": 1, "host": name, "key_id": 7, "warnings": [], "vms": vms,
            "cpus": { "kernel": number, "cores": cores, "idle_cores": cores / 2, "page_ns": 8000 },
        });
        fs::write(folder.path().join(&name), host.to_string()).unwrap();
        command.arg(name);
    }
    let ran = command.output().unwrap();
    assert!(matches!(ran.status.code(), Some(0 | 3)), "{ran:?}");
    serde_json::from_slice(&ran.stdout).unwrap()
}

fn alone(vm: Value) -> Value {
    assess("1Gbit", &[(64, vec![vm])])
}

fn gib(report: &Value, method: &str) -> f64 {
    report["core_bytes"][method].as_f64().unwrap_or(0.0) / f64::from(1 << 30)
}

fn is_too_busy(report: &Value) -> bool {
    report.to_string().contains("writes faster")
}

#[test]
fn a_quiet_first_second_does_not_hide_later_writes() {
    assert!(is_too_busy(&alone(vm("db", 64, &[128, 512, 2048]))));
    let report = alone(vm("db", 64, &[0, 512, 2048]));
    assert!(is_too_busy(&report), "{report:#}");
}

#[test]
fn writes_that_were_not_counted_are_not_called_too_fast() {
    let report = alone(vm("idle", 256, &[]));
    assert!(!is_too_busy(&report), "{report:#}");
}

#[test]
fn a_vm_that_stock_qemu_never_finishes_gets_no_bare_figure() {
    let report = alone(vm("db", 16, &[40, 160, 640]));
    let is_explained = report["vms"][0]["findings"] != json!([]);
    assert!(is_explained || gib(&report, "stock") < 20.0 * 16.0, "{report:#}");
}

#[test]
fn a_small_empty_host_does_not_slow_the_others() {
    let vms = (0..8).map(|number| vm(&format!("vm-{number}"), 64, &[0, 0, 0]));
    let hosts = [(64, vms.collect()), (4, Vec::new())];
    let seconds = |count: usize| assess("100Gbit", &hosts[..count])["seconds"]["expected"].as_f64();
    let [without, with] = [1, 2].map(|count| seconds(count).unwrap());
    assert!(with < without * 1.5, "{with} s with it, {without} s without");
}

#[test]
fn a_vm_that_left_during_a_sample_counts_where_it_was_read() {
    let read = vm("db", 8, &[0, 0, 0]);
    let mut gone = read.clone();
    gone["memory"] = Value::Null;
    let report = assess("1Gbit", &[(64, vec![gone]), (64, vec![read])]);
    assert_eq!(gib(&report, "stock").round(), 8.0, "{report:#}");
}

/// Half of the pages are distinct and shrink to half. The others are one pattern, such as 0xff.
#[test]
fn pages_of_one_pattern_cost_zstd_nothing() {
    let mut sketch = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 7), 10);
    (1..=1024_u128).for_each(|number| sketch.insert(&Digest(number.to_be_bytes()), 2048));
    let sketch = sketch.finish().encode();
    let mut scanned = vm("db", 8, &[0, 0, 0]);
    scanned["scan"] = json!({
        "zero_pages": 0, "distinct_pages": 1 << 20, "threshold_bits": 10,
        "tokens": BASE64_STANDARD.encode(sketch.tokens),
        "sizes": BASE64_STANDARD.encode(sketch.sizes),
    });
    let report = alone(scanned);
    assert_eq!(gib(&report, "stock_zstd").round(), 2.0, "{report:#}");
}

//! `assess` with the files of hosts.

use std::{fs, process::Command};

use base64::prelude::{BASE64_STANDARD, Engine};
use rackferry_dedup_index::{Digest, DomainKey, SketchBuilder, SketchKey};
use serde_json::{Value, json};

const GIB: u64 = 1 << 30;

/// A host with a VM of 8 GiB. Its 4 GiB of pages shrink to half, and are those of every such VM.
fn host(name: &str) -> Value {
    let mut sketch = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 7), 10);
    (1..=1024_u128).for_each(|number| sketch.insert(&Digest(number.to_be_bytes()), 2048));
    let sketch = sketch.finish().encode();
    json!({
        "rackferry_sample": 1, "host": name, "key_id": 7, "warnings": [],
        "cpus": { "kernel": name.len(), "cores": 64, "idle_cores": 32.0, "page_ns": 8000 },
        "vms": [{
            "name": "db", "uuid": name, "local_disk_bytes": 0, "is_checked": true, "findings": [],
            "memory": {
                "pages": 2 << 20, "zero_pages": 1 << 20, "compressed_bytes": 2 * GIB,
                "written": [[1000, 10], [16_000, 20]],
            },
            "scan": {
                "zero_pages": 1 << 20, "distinct_pages": 1 << 20, "threshold_bits": 10,
                "tokens": BASE64_STANDARD.encode(sketch.tokens),
                "sizes": BASE64_STANDARD.encode(sketch.sizes),
            },
        }],
    })
}

fn with(mut host: Value, pointer: &str, value: Value) -> Value {
    *host.pointer_mut(pointer).unwrap() = value;
    host
}

/// The exit code, and all output.
fn assess(output: &str, hosts: &[Value]) -> (i32, String) {
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_rackferry"));
    command.args(["assess", "-o", output]).current_dir(&folder);
    for (number, host) in hosts.iter().enumerate() {
        let name = format!("{number}.json");
        let as_on_windows = format!("\u{feff}{host:#}").replace('\n', "\r\n");
        fs::write(folder.path().join(&name), as_on_windows).unwrap();
        command.arg(name);
    }
    let ran = command.output().unwrap();
    (ran.status.code().unwrap(), String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap())
}

/// Whole GiB. With `--prefer bytes`, the pages of one VM take 1.6 of them.
fn gib(hosts: &[Value]) -> [u64; 3] {
    let report: Value = serde_json::from_str(&assess("json", hosts).1).unwrap();
    ["stock", "stock_zstd", "prefer_bytes"]
        .map(|by| report["core_bytes"][by].as_u64().unwrap() / GIB)
}

#[test]
fn pages_that_hosts_share_count_once_in_any_order() {
    assert_eq!(gib(&[host("a"), host("bb")]), [8, 4, 1]);
    assert_eq!(
        assess("table", &[host("a"), host("bb")]),
        assess("table", &[host("bb"), host("a")])
    );
}

#[test]
fn a_vm_that_moved_between_the_samples_shares_nothing_with_itself() {
    assert_eq!(gib(&[host("a"), with(host("bb"), "/vms/0/uuid", json!("a"))]), [4, 2, 1]);
}

#[test]
fn stock_qemu_sends_a_repeated_page_that_the_sketch_has_missed() {
    let scan = json!({ "zero_pages": 0, "distinct_pages": 0, "threshold_bits": 10, "tokens": "", "sizes": "" });
    assert_eq!(gib(&[with(host("a"), "/vms/0/scan", scan)]), [8, 0, 0]);
}

#[test]
fn a_vm_that_cannot_move_is_explained_and_not_counted() {
    let findings = json!([{ "blocks": true, "cause": "it has\u{1b}a GPU", "fix": "unplug it" }]);
    let hosts = [host("a"), with(host("bb"), "/vms/0/findings", findings)];
    let (code, text) = assess("table", &hosts);
    assert!(code == 3 && text.contains("db on bb: it has a GPU\n  fix: unplug it"), "{text}");
    assert_eq!(gib(&hosts), [4, 2, 1]);
}

#[test]
fn the_disks_of_a_shut_off_domain_count_and_stock_has_a_time() {
    let mut both = host("a");
    both["vms"].as_array_mut().unwrap().push(json!({
        "name": "archive", "uuid": "off", "is_shut_off": true, "memory": null, "scan": null,
        "local_disk_bytes": 10 * GIB, "is_checked": false, "findings": [],
    }));
    let hosts = [both];
    let report: Value = serde_json::from_str(&assess("json", &hosts).1).unwrap();
    let (archive, seconds) = (&report["vms"][0], &report["stock_seconds"]["expected"]);
    let sent = archive["core_bytes"]["stock"].as_u64().unwrap() as f64 / GIB as f64;
    assert!(sent.round() == 10.0 && archive["memory_bytes"].is_null(), "{report:#}");
    assert!(seconds.as_f64().unwrap() > 14.0 * GIB as f64 / 1.25e9, "{report:#}");
    let (code, text) = assess("table", &hosts);
    assert!(code == 0 && text.contains("shut off") && !text.contains("not checked"), "{text}");
}

#[test]
fn page_cache_counts_unless_shared_storage_is_beside_the_core() {
    let report = |host: &Value| -> Value {
        serde_json::from_str(&assess("json", std::slice::from_ref(host)).1).unwrap()
    };
    let mut cached = host("a");
    let before = report(&cached);
    assert!(before["storage_beside_core"].is_null(), "{before:#}");
    // Its image holds three quarters of its pages.
    let mut sketch = SketchBuilder::new(SketchKey::new(&DomainKey([1; 32]), 7), 10);
    (257..=2048_u128).for_each(|number| sketch.insert(&Digest(number.to_be_bytes()), 2048));
    let sketch = sketch.finish().encode();
    cached["vms"][0]["storage_scan"] = json!([2 << 20, {
        "zero_pages": 0, "distinct_pages": 0, "threshold_bits": 10,
        "tokens": BASE64_STANDARD.encode(sketch.tokens),
        "sizes": BASE64_STANDARD.encode(sketch.sizes),
    }]);
    let after = report(&cached);
    assert_eq!(after["core_bytes"], before["core_bytes"]);
    let near = after["storage_beside_core"]["prefer_bytes_core_bytes"].as_f64().unwrap();
    let part = near / after["core_bytes"]["prefer_bytes"].as_f64().unwrap();
    assert!((0.25..0.27).contains(&part), "{after:#}");
    assert!(assess("table", &[cached]).1.contains("shared storage without this link"));
}

#[test]
fn a_preparation_leaves_references_and_an_hour_of_writes() {
    let report: Value = serde_json::from_str(&assess("json", &[host("a")]).1).unwrap();
    // A million references of 20 bytes, and 77 pages.
    assert_eq!(report["prepared"]["core_bytes"].as_u64().unwrap() >> 20, 20, "{report:#}");
    assert!(assess("table", &[host("a")]).1.contains("An hour after `rackferry prepare`"));
}

#[test]
fn a_wrong_file_is_named_with_its_fault() {
    let other = |pointer, value| with(host("bb"), pointer, value);
    for (wrong, fault) in [
        (json!({ "version": 1 }), "not the sample of a host"),
        (json!({ "rackferry_sample": 2 }), "version 2"),
        (host("a"), "same host"),
        (other("/key_id", json!(8)), "RACKFERRY_ASSESS_SECRET"),
        (other("/cpus/cores", json!(0)), "damaged"),
        (other("/vms/0/memory/pages", json!(u64::MAX)), "damaged"),
        (other("/vms/0/scan/zero_pages", json!(u64::MAX)), "damaged"),
        (other("/vms/0/scan/tokens", json!("AAAA")), "damaged"),
    ] {
        let (code, text) = assess("table", &[host("a"), wrong]);
        assert!(code == 2 && text.contains("1.json: ") && text.contains(fault), "{text}");
    }
}

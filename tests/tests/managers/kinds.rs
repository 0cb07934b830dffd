//! Every kind of connection passes a carrier unchanged.

use std::collections::BTreeSet;
use std::fs;

use rackferry_test_support::wait_until;
use rackferry_tests::Lab;
use rackferry_tests::image::{self, Qemu};
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::trials::carrier::{DIVERTED, LIMIT, Move, diverts, wait_diverting};
use serde_json::{Value, json};

use super::{across, boot, in_lab, migration, printed};

/// Session and checksum of the connections that a host has carried to their end.
fn checksums(lab: &Lab, host: &str) -> BTreeSet<String> {
    let log = lab.printed(&format!("agent-{host}"));
    log.lines().filter_map(|line| Some(line.split_once(": carried ")?.1.to_owned())).collect()
}

fn set(both: &mut Move, parameters: &Value) {
    for vm in [&mut both.source, &mut both.target] {
        vm.qmp.execute("migrate-set-parameters", parameters.clone()).unwrap();
    }
}

/// Mirrors a file by NBD, as libvirt does with disks.
fn copy_disk(lab: &Lab, Move { source, target }: &mut Move) {
    let [from, to] = ["from", "to"].map(|name| lab.folder().join(name));
    let mut content =
        [image::kernel(), image::initrd()].map(|file| fs::read(file).unwrap()).concat();
    content.resize(24 << 20, 0);
    fs::write(&from, &content).unwrap();
    fs::write(&to, vec![1; content.len()]).unwrap();
    let (host, port) = (target.host.address.to_string(), (DIVERTED + 1).to_string());
    let file = |path| json!({ "driver": "file", "node-name": "own", "filename": path });
    target.qmp.execute("blockdev-add", file(&to)).unwrap();
    target
        .qmp
        .execute(
            "nbd-server-start",
            json!({ "addr": { "type": "inet", "data": { "host": host, "port": port } } }),
        )
        .unwrap();
    target
        .qmp
        .execute(
            "block-export-add",
            json!({ "type": "nbd", "id": "own", "node-name": "own", "writable": true }),
        )
        .unwrap();
    source.qmp.execute("blockdev-add", file(&from)).unwrap();
    let server = json!({ "type": "inet", "host": host, "port": port });
    source
        .qmp
        .execute(
            "blockdev-add",
            json!({ "driver": "nbd", "node-name": "copy", "export": "own", "server": server }),
        )
        .unwrap();
    source
        .qmp
        .execute(
            "blockdev-backup",
            json!({ "job-id": "job", "device": "own", "target": "copy", "sync": "full" }),
        )
        .unwrap();
    source.qmp.event(LIMIT, |event| event["event"] == "BLOCK_JOB_COMPLETED").unwrap();
    source.qmp.execute("blockdev-del", json!({ "node-name": "copy" })).unwrap();
    target.qmp.execute("nbd-server-stop", json!({})).unwrap();
    target.qmp.execute("blockdev-del", json!({ "node-name": "own" })).unwrap();
    assert!(fs::read(to).unwrap() == content);
}

fn every_kind(lab: &Lab, qemu: Qemu) {
    let site = Site::up(
        lab,
        Settings {
            agent: [
                "carrier = { divert = \"all\" }",
                "carrier = { divert = \"all\", prefer = \"bytes\" }",
            ],
            ..Settings::default()
        },
    )
    .unwrap();
    let (mut vm, mut connections) = (boot(lab, qemu), 0);
    wait_diverting(lab);
    let kinds = [("nbd", 2), ("multifd", 3), ("xbzrle", 1), ("postcopy-ram", 1), ("tls", 1)];
    for (number, (kind, more)) in (1..).zip(kinds) {
        let (to, own) =
            (across(lab, &vm), if ["nbd", "tls"].contains(&kind) { "events" } else { kind });
        let mut both = Move::prepare(lab, vm, to, &["return-path", own]).unwrap();
        match kind {
            "nbd" => copy_disk(lab, &mut both),
            "tls" => both.encrypt(lab).unwrap(),
            "xbzrle" | "postcopy-ram" => {
                set(&mut both, &json!({ "downtime-limit": 1, "max-bandwidth": 30 << 20 }))
            }
            _ => {}
        }
        both.start(DIVERTED).unwrap();
        let mut wait_for = |counter: &str| {
            let qmp = &mut both.source.qmp;
            wait_until(counter, || {
                qmp.execute("query-migrate", json!({}))
                    .unwrap()
                    .pointer(counter)
                    .is_some_and(|it| *it != 0)
            });
        };
        if kind == "xbzrle" {
            wait_for("/xbzrle-cache/bytes");
            set(&mut both, &json!({ "downtime-limit": 300 }));
        } else if kind == "postcopy-ram" {
            wait_for("/ram/normal");
            both.source.qmp.execute("migrate-start-postcopy", json!({})).unwrap();
            both.reaches("postcopy-active").unwrap();
        }
        vm = both.finish(lab).unwrap();
        connections += more;
        let moved = migration(&site, number, "done");
        wait_until(kind, || {
            checksums(lab, "a-1").len() == connections
                && checksums(lab, "a-1") == checksums(lab, "b-1")
        });
        let has_pages = moved["logical_bytes"].as_u64().unwrap() >= 128 << 20;
        assert_eq!(has_pages, !["tls", "postcopy-ram"].contains(&kind), "{kind}: {moved:#}");
        let has_disk = moved["saving"]["disk_wire_bytes"].as_u64().is_some_and(|bytes| bytes > 0);
        assert_eq!(has_disk, kind == "nbd", "{kind}: {moved:#}");
        lab.heartbeats().check(&["web"], LIMIT).unwrap();
        let says_why = moved["reason"].as_str().is_some_and(|it| it.contains("its own TLS"));
        assert_eq!(says_why, kind == "tls", "{kind}: {moved:#}");
    }
    let fallbacks = lab.fallbacks();
    assert!(matches!(&fallbacks[..], [one] if one.contains("carried_encrypted")), "{fallbacks:#?}");
    assert!(printed(&site, &["doctor"]).contains("its own TLS"));
}

#[test]
fn every_kind_of_connection_of_qemu_10_0_passes() {
    in_lab(1, |lab| every_kind(lab, Qemu::V10_0));
}

#[test]
#[ignore = "the same with another QEMU"]
fn every_kind_of_connection_of_qemu_7_2_passes() {
    in_lab(1, |lab| every_kind(lab, Qemu::V7_2));
}

#[test]
#[ignore = "a further lab"]
fn a_host_stops_diverting_once_it_has_carried_a_risky_stream() {
    in_lab(1, |lab| {
        let site = Site::up(lab, Settings::with_carriers()).unwrap();
        let mut vm = boot(lab, Qemu::V10_0);
        wait_diverting(lab);
        for (capabilities, risk) in
            [(&[][..], "has no return path"), (&["postcopy-ram"], "allows post-copy")]
        {
            let (from, to) = (vm.host.clone(), across(lab, &vm));
            let mut both = Move::prepare(lab, vm, to, capabilities).unwrap();
            both.start(DIVERTED).unwrap();
            vm = both.finish(lab).unwrap();
            wait_until(risk, || !diverts(&from, to) && printed(&site, &["doctor"]).contains(risk));
        }
        lab.heartbeats().check(&["web"], LIMIT).unwrap();
    });
}

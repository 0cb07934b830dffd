//! Calls the methods of [`Qmp`] on a monitor that records what they send, and checks that against
//! the schemas of real QEMUs.

use std::collections::BTreeSet;
use std::future::ready;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rackferry_test_support::Daemon;
use rackferry_test_support::qemu::Qemu;
use serde_json::Value;

use super::schema::Schema;
use super::*;
use crate::qmp::{QemuVersion, Qmp, QmpError, SourceCaps, cpu_questions};

const STARTED_WITHIN: Duration = Duration::from_secs(60);

/// What a real QEMU says of itself.
struct Told {
    version: QemuVersion,
    schema: Schema,
    capabilities: Value,
    parameters: Value,
}

async fn ask(qemu: Qemu) -> Result<Told, QmpError> {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("qmp");
    let _qemu = Daemon::spawn(qemu.command(&socket).args(["-machine", "none"]));
    let qmp = Qmp::connect_within(&socket, STARTED_WITHIN).await?.within(STARTED_WITHIN);
    Ok(Told {
        version: qmp.version(),
        schema: Schema::new(qmp.call(Command::new(&qmp::query_qmp_schema {})).await?),
        capabilities: qmp.call(qmp::query_migrate_capabilities {}).await?,
        parameters: qmp.call(qmp::query_migrate_parameters {}).await?,
    })
}

/// Answers the last of the commands so that its caller finds something to do, and waits for nothing.
fn answer(told: &Told, sent: &[Value]) -> Value {
    let was_sent = |name| sent.iter().any(|message| message["execute"] == name);
    let message = &sent[sent.len() - 1];
    let node = json!({
        "node-name": "rackferry-mirror-0", "ro": false, "image": {"virtual-size": 1},
        "drv": "mirror_top", "file": "disk",
    });
    let value = match message["execute"].as_str().unwrap() {
        "query-accelerators" => return json!({"error": {"class": "CommandNotFound", "desc": ""}}),
        "query-kvm" => json!({"enabled": true}),
        "query-migrate-capabilities" => told.capabilities.clone(),
        "query-migrate-parameters" => told.parameters.clone(),
        "query-migrate" => json!({"status": "completed"}),
        "query-status" if was_sent("system_reset") => json!({"status": "prelaunch"}),
        "query-status" if was_sent("migrate") => json!({"status": "postmigrate"}),
        "query-status" => json!({"status": "running"}),
        "query-dump" => json!({"status": if was_sent("closefd") { "failed" } else { "active" }}),
        "query-memory-size-summary" => json!({"base-memory": 1}),
        "query-block" => json!([{"qdev": "disk", "inserted": node}]),
        "query-named-block-nodes" => json!([node]),
        "query-block-jobs" => {
            let last = sent.iter().rfind(|it| {
                it["execute"] == "block-job-cancel" || it["execute"] == "blockdev-mirror"
            });
            let has_ended = last.is_some_and(|it| it["execute"] == "block-job-cancel");
            let status = if has_ended { "concluded" } else { "ready" };
            json!([{"device": "rackferry-mirror-0", "ready": true, "status": status}])
        }
        "query-chardev" => json!([{"label": "rackferry-gate-in"}]),
        "query-cpus-fast" => json!([{"qom-path": "/cpu"}]),
        "query-cpu-model-expansion" => json!({"model": {"props": {}}}),
        "query-cpu-definitions" | "query-fdsets" | "device-list-properties" => json!([]),
        "query-iothreads" => json!([{}]),
        "query-version" => json!({"qemu": {"major": 10, "minor": 0, "micro": 0}}),
        "qom-list" => json!([{"name": "rackferry-gate", "type": "child<device>"}]),
        "qom-get" | "human-monitor-command" => json!("text"),
        "add-fd" => json!({"fdset-id": 1, "fd": 9}),
        _ => json!({}),
    };
    json!({"return": value})
}

fn descriptor() -> OwnedFd {
    tempfile::tempfile().unwrap().into()
}

async fn migrate(qmp: &Qmp) -> Result<(), QmpError> {
    let facts = qmp.check_can_migrate().await?;
    let rest = facts.holding(300);
    qmp.prepare_source(SourceCaps { valve: facts.valve, rest, auto_converge: true }).await?;
    qmp.use_channels(2).await?;
    qmp.migrate("/stream".as_ref()).await?;
    qmp.allow_rest(rest).await?;
    qmp.slow_guest_down().await?;
    qmp.limit_throttle(50, 20).await?;
    qmp.cancel().await?;
    crate::qmp::Latch::new(qmp.clone()).close().await?;
    qmp.unlatch().await?;
    qmp.complete_for_nobody().await?;
    qmp.prepare_target().await?;
    qmp.incoming("/stream".as_ref()).await?;
    qmp.announce_self().await
}

async fn copy_disks(qmp: &Qmp) -> Result<(), QmpError> {
    let (disks, socket) = (qmp.writable_disks().await?, Path::new("/disks"));
    qmp.bitmaps().await?;
    qmp.export(&disks, descriptor()).await?;
    qmp.mirror_to_exports(&[("raw".to_owned(), true), ("qcow2".to_owned(), false)], socket).await?;
    qmp.limit_writes(1 << 20).await?;
    qmp.synchronize_mirrors(1).await?;
    qmp.finish_mirrors(1).await?;
    qmp.mirror(0, &disks[0], socket).await?;
    qmp.end_mirrors().await?;
    qmp.end_exports().await
}

async fn protect(qmp: &Qmp) -> Result<(), QmpError> {
    let file = qmp.lend(descriptor()).await?;
    qmp.stop().await?;
    qmp.save_devices(file).await?;
    qmp.give_up_disks(file).await?;
    qmp.cont().await?;
    qmp.take_back(file).await?;
    qmp.netdevs().await?;
    qmp.redirect("net0", descriptor(), descriptor()).await?;
    qmp.end_redirections().await?;
    qmp.set_note("new", "text").await?;
    qmp.set_note("rackferry-gate", "text").await
}

async fn change_devices(qmp: &Qmp) -> Result<(), QmpError> {
    qmp.cpu_features().await?;
    qmp.plug("card", "slot", "vfio-pci,host=01:00.1").await?;
    qmp.unplug("card").await?;
    qmp.outlives_guest(true).await?;
    qmp.outlives_guest(false).await?;
    qmp.press_power_button().await?;
    // This monitor has no event to end the wait for the reset.
    tokio::time::pause();
    qmp.reset().await?;
    tokio::time::resume();
    qmp.quit().await
}

/// All messages that a QEMU of this version gets.
async fn messages(told: &Arc<Told>) -> Result<Vec<Value>, QmpError> {
    let parse = |line: &str| serde_json::from_str::<Value>(line).unwrap();
    let sent = Arc::new(Mutex::new(Vec::from_iter(cpu_questions("max").lines().map(parse))));
    let (record, qemu) = (sent.clone(), told.clone());
    let qmp = Qmp::through("recorder".into(), told.version, move |line, _| {
        let mut sent = record.lock();
        sent.push(parse(&line));
        ready(Ok(answer(&qemu, &sent).to_string()))
    });
    migrate(&qmp).await?;
    copy_disks(&qmp).await?;
    protect(&qmp).await?;
    change_devices(&qmp).await?;
    Ok(sent.lock().clone())
}

#[tokio::test]
async fn every_command_fits_the_schemas_of_both_qemus() {
    let mut checked = BTreeSet::new();
    for qemu in [Qemu::V7_2, Qemu::V10_0] {
        let told = Arc::new(ask(qemu).await.unwrap());
        for message in messages(&told).await.unwrap() {
            let name = message["execute"].as_str().unwrap();
            // Both refuse this one, and are asked `query-kvm` instead.
            let is_too_new = name == "query-accelerators";
            let expected = if is_too_new { Err("unknown command".to_owned()) } else { Ok(()) };
            assert_eq!(told.schema.check(&message), expected, "{qemu:?}: {message}");
            checked.insert(name.to_owned());
        }
    }
    let forgotten = Vec::from_iter(NAMES.iter().copied().filter(|name| !checked.contains(*name)));
    assert_eq!(forgotten, [""; 0], "call the methods that send these");
}

#[tokio::test]
async fn the_schema_of_qemu_7_2_refuses_what_that_qemu_does_not_know() {
    let schema = ask(Qemu::V7_2).await.unwrap().schema;
    let capabilities = json!({"capabilities": [{"capability": "switchover-ack", "state": true}]});
    let server = json!({"type": "unix", "host": "a", "path": "/a"});
    for (command, arguments, why) in [
        ("block-job-change", json!({}), "unknown command"),
        ("migrate-incoming", json!({"uri": "a", "exit-on-error": false}), "unknown exit-on-error"),
        ("migrate-incoming", json!({}), "missing uri"),
        ("migrate", json!({"uri": "a", "resume": null}), "wrong value null"),
        ("migrate-set-capabilities", capabilities, r#"wrong value "switchover-ack""#),
        ("blockdev-add", json!({"driver": "nbd", "server": server}), "unknown host"),
    ] {
        let message = json!({"execute": command, "arguments": arguments});
        assert_eq!(schema.check(&message), Err(why.to_owned()));
    }
}

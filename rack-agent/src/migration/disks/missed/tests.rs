use std::process::Command;

use rackferry_migrator::nbd::{self, Server};
use rackferry_migrator_protocol::frame::DiskData;
use rackferry_migrator_protocol::nbd::{Request, WRITE_ZEROES};
use rackferry_test_support::qemu::Qemu;
use rackferry_test_support::{Daemon, wait_until};
use rackferry_tests::lab::qmp::Qmp;
use serde_json::json;
use tokio::net::{UnixListener, UnixStream};

use super::*;

fn succeeds(folder: &Path, script: &str) -> bool {
    Command::new("sh").args(["-ec", script]).current_dir(folder).status().unwrap().success()
}

#[test]
fn only_an_unsent_write_counts_as_missed() {
    for layout in [
        "cluster_size=64k",
        "cluster_size=4k",
        "cluster_size=2M",
        "cluster_size=128k,extended_l2=on",
        "cluster_size=2M,extended_l2=on",
    ] {
        let folder = tempfile::tempdir().unwrap();
        let run = |script: &str| assert!(succeeds(folder.path(), script), "{script}");
        // The middle image is the shortest, and hides some of its base by zeros.
        run(&format!(
            "yes | head -c 8M > base
            qemu-img create -f qcow2 -o {layout} -F raw -b base middle 5M
            qemu-io -t unsafe middle -c 'write -P 1 260k 4k' -c 'write -z 512k 64k'
            qemu-img create -f qcow2 -o {layout} -F qcow2 -b middle top 9M
            qemu-io -t unsafe -C top -c 'write -P 2 0 4k' -c 'read 256k 1M' -c 'read 4M 2M'"
        ));
        let [top, bases @ ..] = ["top", "middle", "base"].map(|name| folder.path().join(name));
        let missed = |sent: &[u64]| {
            let image = MirroredImage::new(String::new(), top.clone(), bases.to_vec());
            let has = |offset| sent.contains(&(offset / CHUNK_BYTES));
            let found = image.missed(|part| part.step_by(512).all(has)).unwrap();
            assert!(found.unread.is_none(), "{:?}", found.unread);
            found.missed.first().map(|(_, offset)| offset / CHUNK_BYTES)
        };
        assert_eq!([missed(&[]), missed(&[0])], [Some(0), None], "{layout}");
        run("qemu-io -t unsafe top -c 'write -P 3 100k 512' -c 'write -z 3M 64k'");
        let found = [missed(&[0]), missed(&[0, 1]), missed(&[0, 1, 48])];
        assert_eq!(found, [Some(1), Some(48), None], "{layout}");
    }
}

#[tokio::test]
async fn missed_parts_are_sent_and_an_overtaken_one_is_lacked_at_the_end() {
    let folder = tempfile::tempdir().unwrap();
    let create = "yes | head -c 1M > base
        qemu-img create -f qcow2 -F raw -b base top
        qemu-io -t unsafe top -c 'write -P 2 64k 4k' -c 'write -P 3 256k 4k'";
    assert!(succeeds(folder.path(), create));
    let [top, base] = ["top", "base"].map(|name| folder.path().join(name));
    let image = MirroredImage::new("vda".to_owned(), top, vec![base]);
    let writes = Writes::new(Storage::default());
    let mirror = Arc::<Mutex<Written>>::default();
    mirror.lock().follow(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\x03vda");
    writes.connections.lock().push(mirror.clone());
    let parts = writes.missed_so_far(&image).await;
    assert_eq!(parts, [1, 4].map(|chunk| chunk * CHUNK_BYTES..(chunk + 1) * CHUNK_BYTES));

    let (near, far) = tokio::io::duplex(1 << 20);
    let target = async {
        let mut server = Server::negotiate(far, 1 << 20).await.unwrap();
        let mut taken = Vec::new();
        while let nbd::Command::Write(at, DiskData::Bytes(bytes)) = server.command().await.unwrap()
        {
            taken.push((at / CHUNK_BYTES, bytes[0], bytes[4096]));
            let offset = 4 * CHUNK_BYTES;
            let overtaking = Request { command: WRITE_ZEROES, cookie: 0, offset, length: 512 };
            mirror.lock().follow(&overtaking.encode());
            server.confirm().await.unwrap();
        }
        server.confirm().await.unwrap();
        taken
    };
    let (sent, taken) = tokio::join!(writes.resend(&image, &parts, near), target);
    sent.unwrap();
    assert_eq!(taken, [(1, 2, b'y'), (4, 3, b'y')]);
    assert_eq!(writes.lacked(&image, READ_WITHIN).await.unwrap(), parts[1..]);
}

#[derive(Clone, Copy, Debug)]
struct Case {
    options: &'static str,
    sync: &'static str,
    mode: &'static str,
    discard: &'static str,
}

/// Slow reads of its tables leave time for a write behind the mirror's scan.
fn mirror(folder: &Path, case: Case, writes_early: bool) {
    let monitor = folder.join("monitor");
    let mut command = Command::new(Qemu::V10_0.binary());
    // It waits for its client: else two threads of QEMU 10.0.2 race for one that connects early.
    command.args(["-nodefaults", "-display", "none", "-qmp", "unix:monitor,server=on,wait=on"]);
    command.current_dir(folder).args(["-M", "none", "-object", "throttle-group,id=g"]);
    command.args(["-blockdev", "file,filename=source,node-name=f"]);
    command.args(["-blockdev", "throttle,throttle-group=g,file=f,node-name=slow"]);
    let mut qemu = Daemon::spawn(command.args(["-blockdev", "qcow2,file=slow,node-name=disk"]));
    let mut qmp = Qmp::connect(&monitor, READ_WITHIN).unwrap();
    let mut ask = |command, arguments| qmp.execute(command, arguments).expect(command);
    let limit = |reads| json!({"path": "g", "property": "limits", "value": {"iops-read": reads}});
    let write = |at| json!({"command-line": format!("qemu-io top \"write -q -P 7 {at} 4k\"")});
    let target = json!({
        "driver": "nbd", "node-name": "copy", "discard": case.discard,
        "server": {"type": "unix", "path": "relay"},
    });
    let job = json!({
        "job-id": "job", "device": "disk", "target": "copy", "filter-node-name": "top",
        "sync": case.sync, "copy-mode": case.mode,
    });
    ask("blockdev-add", target);
    ask("qom-set", limit(if writes_early { 5 } else { 0 }));
    ask("blockdev-mirror", job);
    if writes_early {
        std::thread::sleep(Duration::from_millis(300));
        ask("human-monitor-command", write("1M"));
        ask("qom-set", limit(0));
    }
    wait_until("it is ready", || ask("query-block-jobs", json!({}))[0]["ready"] == true);
    // A synchronous mirror sends this without the rest of its chunk.
    ask("human-monitor-command", write(if case.mode == "background" { "2M" } else { "1032k" }));
    ask("block-job-cancel", json!({"device": "job"}));
    wait_until("it has ended", || ask("query-block-jobs", json!({})) == json!([]));
    ask("quit", json!({}));
    qemu.wait().unwrap();
}

/// Passes with a mended QEMU too, and then prints no missed write.
#[tokio::test]
async fn the_check_agrees_with_qemu_img_about_real_mirrors() {
    if !rackferry_tests::runs_here("missed writes") {
        return;
    }
    let whole = Case { options: "", sync: "top", mode: "background", discard: "ignore" };
    let overlay = Case { options: "-F raw -b $PWD/base", ..whole };
    let cases = [
        whole,
        Case { sync: "full", discard: "unmap", ..whole },
        overlay,
        Case { mode: "write-blocking", ..overlay },
    ];
    for (case, writes_early) in cases.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let temp = tempfile::tempdir().unwrap();
        let at = |name| temp.path().join(name);
        let create = format!(
            "yes | head -c 3M > base
            for image in source copy; do qemu-img create -qf qcow2 {} $image 4G; done
            seq -f 'write -q %gM 4k' 4 512 4000 | qemu-io -t unsafe source > log",
            case.options
        );
        assert!(succeeds(temp.path(), &create));
        let mut server = Command::new("qemu-nbd");
        server.args(["--cache=unsafe", "--discard=unmap", "-k"]).args([at("nbd"), at("copy")]);
        let mut server = Daemon::spawn(server.arg("--pid-file").arg(at("pid")));
        wait_until("it listens", || at("pid").exists());
        let listener = UnixListener::bind(at("relay")).unwrap();
        let writes = Writes::new(Storage::default());
        let relay = async {
            let mut source = writes.watch(listener.accept().await.unwrap().0);
            let mut target = UnixStream::connect(at("nbd")).await.unwrap();
            // Either side may close first.
            Ok(tokio::io::copy_bidirectional(&mut source, &mut target).await.is_ok())
        };
        let folder = temp.path().to_owned();
        let source = tokio::task::spawn_blocking(move || mirror(&folder, case, writes_early));
        tokio::try_join!(source, relay).unwrap();
        server.wait().unwrap();
        let bases = Vec::from_iter((case.options == overlay.options).then(|| at("base")));
        let found = writes
            .check(&[MirroredImage::new(String::new(), at("source"), bases)], CHECKED_WITHIN)
            .await;
        println!("{case:?}, early write {writes_early}: {found:?}");
        match succeeds(temp.path(), "qemu-img compare -q source copy") {
            true => assert!(found.is_empty()),
            false => assert!(matches!(found[..], [CheckError::Missed(_, 0x10_0000)])),
        }
    }
}

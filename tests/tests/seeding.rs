//! The target of a VM in a group is seeded before the group is suspended. Real QEMUs; the guest's
//! end of the port is played, because these VMs have no operating system. `cargo xtask group` has
//! real guests.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::thread;

use rackferry_tests::lab::fill;
use rackferry_tests::lab::site::{Settings, Site};
use serde_json::{Value, json};

use crate::common::test_lab;

const MEMORY: u64 = 96 << 20;
/// The guest writes here after the seeding: over a page that was seeded, and zeros over another.
const LATE: u64 = 40 << 20;
const INVENTORY: &str = "
version: 1
racks: [{name: a, hosts: [{name: a-1}]}, {name: b, hosts: [{name: b-1}]}]
vms: [{name: mpi, labels: {suspend_group: mpi}}, {name: portless, labels: {suspend_group: other}}]
";
const MONITOR: &str = "extra_args = ['-chardev', 'socket,id=labmon,path=rf-monitor-mpi,abstract=on,server=on,wait=off', \
                       '-mon', 'chardev=labmon,mode=control']";

/// Does each step at once, and calls `closes` before it has closed its devices for the first time.
fn play(port: &UnixListener, closes: impl FnOnce()) {
    let mut closes = Some(closes);
    for stream in port.incoming().map(Result::unwrap) {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        for order in lines.filter_map(|line| serde_json::from_str::<Value>(&line).ok()) {
            closes.take_if(|_| order["step"] == "close").into_iter().for_each(|closes| closes());
            let done =
                json!({"suspension": order["suspension"], "step": order["step"], "state": "done"});
            // The agent may have hung up.
            let _ = writeln!(&stream, "what a guest may write as well\n{done}");
        }
    }
}

#[test]
fn memory_crosses_the_link_before_the_suspension_and_late_writes_arrive() {
    let Some(lab) = test_lab(1) else { return };
    let folder = lab.folder().to_path_buf();
    // As for a VM that is far larger than what the tables of the agents can hold.
    let settings = Settings { agent: ["index_mib = 0\ncontent_mib = 0"; 2], ..Settings::default() };
    let (mut site, a) = (Site::up(&lab, settings).unwrap(), lab.host("a", 1));
    let spec = format!("name = 'mpi'\nmemory = '96MiB'\ngroup_port = true\n{MONITOR}");
    site.start_spec(a, "mpi", &spec).unwrap();
    site.start_spec(a, "portless", "name = 'portless'\nmemory = '32MiB'").unwrap();
    site.wait_listed(&["mpi", "portless"]).unwrap();
    fs::write(folder.join("site.yaml"), INVENTORY).unwrap();
    site.cli_json(&["inventory", "import", folder.join("site.yaml").to_str().unwrap()]).unwrap();
    let said = String::from_utf8(site.cli(&["check", "a", "--to", "b"]).unwrap().stdout).unwrap();
    for why in ["rackferry-guest does not answer", "has no port org.rackferry.group.0"] {
        assert!(said.contains(why), "{said}");
    }
    site.destroy_vm(a, "portless").unwrap();

    let pid = lab.monitor(a, "mpi").unwrap().0.as_raw_nonzero().get() as u32;
    fill::fill(pid, MEMORY, 0).unwrap();
    // A new agent has no connection to QEMU's socket.
    site.restart_agent("a-1").unwrap();
    let socket = folder.join("a-1/state/vms/mpi/port.sock");
    fs::remove_file(&socket).unwrap();
    let port = UnixListener::bind(&socket).unwrap();
    let (sender, seeded) = std::sync::mpsc::channel();
    let core = lab.core();
    thread::spawn(move || {
        play(&port, || {
            let seeded = core.bytes().unwrap().total();
            fill::write(pid, MEMORY, LATE, &[[7; 4096], [0; 4096]].concat()).unwrap();
            sender.send(seeded).unwrap();
        });
    });
    site.wait_connected(2).unwrap();
    site.wait_listed(&["mpi"]).unwrap();
    let moved = site.cli_json(&["migrate", "mpi", "--to", "b-1", "--verify"]).unwrap();
    assert_eq!((&moved["phase"], &moved["attempt"]), (&json!("done"), &json!(1)), "{moved:#}");
    let (seeded, all) = (seeded.try_recv().unwrap(), lab.core().bytes().unwrap().total());
    assert!(seeded > MEMORY / 2 && all - seeded < MEMORY / 20, "{seeded} of {all} bytes");

    site.destroy_vm(lab.host("b", 1), "mpi").unwrap();
    drop(site);
    lab.down().unwrap();
}

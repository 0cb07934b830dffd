//! Guest memory is of the same kind after a move, and takes no more of its host. Real QEMUs without
//! an operating system.

use std::time::Duration;

use rackferry_tests::Lab;
use rackferry_tests::bench::evacuate::Spread;
use rackferry_tests::image::Qemu;
use rackferry_tests::lab::qmp::Qmp;
use rackferry_tests::lab::ram::{self, Ram};
use rackferry_tests::lab::site::{Settings, Site};
use rackferry_tests::libvirt::{self, Libvirt};
use rackferry_tests::procs::{MARK, Process};
use rackferry_tests::real::Downtimes;
use rackferry_tests::trials::faults::strike::qemus;
use serde_json::{Value, json};

use crate::common::{libvirt_lab, test_lab, two_libvirts};

/// Firmware leaves memory alone from here on.
const USED_FROM: u64 = 24 << 20;
const USED: usize = 16 << 20;
const LIMIT: Duration = Duration::from_secs(120);

/// Gives a block content that no other has.
fn use_some(ram: &Ram, name: &str) {
    let mut content = vec![0; USED];
    blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut content);
    ram.write(USED_FROM, &content).unwrap();
}

fn migrate(site: &Site<'_>, vm: &str, to: &str, more: &[&str]) -> Value {
    let moved = site.cli_json(&[&["migrate", vm, "--to", to], more].concat()).unwrap();
    assert_eq!((&moved["phase"], &moved["attempt"]), (&json!("done"), &json!(1)), "{moved:#}");
    moved
}

fn pid_on(lab: &Lab, host: &str) -> u32 {
    let qemu = qemus(lab).unwrap().into_iter().find(|qemu| qemu.host == host).unwrap();
    qemu.pid.as_raw_nonzero().get().cast_unsigned()
}

/// The rest of the last line in an agent's log that has this text.
fn last_logged(lab: &Lab, host: &str, text: &str) -> String {
    let log = lab.printed(&format!("agent-{host}"));
    log.lines().rev().find_map(|line| line.split_once(text)).expect(text).1.to_owned()
}

/// Converts the timestamp of a QEMU's event. Every pause here lasts from the source's STOP to the
/// target's RESUME.
fn milliseconds(at: &Value) -> f64 {
    at["seconds"].as_f64().unwrap() * 1e3 + at["microseconds"].as_f64().unwrap() / 1e3
}

/// Starts a VM that uses little, and moves it three times. Gives the resident bytes and the pause
/// in milliseconds of each move.
fn three_moves(lab: &Lab, mib: u64, more: &[&str]) -> [(u64, f64); 3] {
    let settings = Settings {
        guest_memory_mib: mib,
        log: "info,rackferry_migrator::qmp=debug".into(),
        ..Settings::default()
    };
    let site = Site::up(lab, settings).unwrap();
    let spec = format!("name = 'idle'\nmemory = '{mib}MiB'\nserial = 'none'");
    site.start_spec(lab.host("a", 1), "idle", &spec).unwrap();
    site.wait_listed(&["idle"]).unwrap();
    use_some(&Ram::of(pid_on(lab, "a-1"), mib << 20).unwrap(), "idle");
    let mut from = "a-1";
    let moves = ["b-1", "a-1", "b-1"].map(|to| {
        migrate(&site, "idle", to, more);
        let [stop, resume] = [(from, "Stop"), (to, "Resume")].map(|(host, event)| {
            milliseconds(&last_logged(lab, host, &format!("event={event} at=")).parse().unwrap())
        });
        let pause = resume - stop;
        println!("{pause:.1} ms: {}", last_logged(lab, from, " stop="));
        let pid = pid_on(lab, to);
        let mappings = ram::mappings(pid).unwrap();
        let memory = mappings.iter().find(|mapping| mapping.bytes == mib << 20).unwrap();
        assert!(!memory.flags.contains(&"sh".to_owned()), "{memory:?}");
        let resident = ram::resident(pid).unwrap();
        // The next move needs the room.
        while qemus(lab).unwrap().iter().any(|qemu| qemu.host == from) {
            std::thread::sleep(Duration::from_millis(20));
        }
        from = to;
        (resident, pause)
    });
    assert_eq!(lab.fallbacks(), [""; 0]);
    site.destroy_vm(lab.host("b", 1), "idle").unwrap();
    moves
}

#[test]
fn a_vm_that_uses_little_takes_little_after_its_moves() {
    let Some(lab) = test_lab(1) else { return };
    let moves = three_moves(&lab, 1024, &["--verify"]);
    assert!(moves.iter().all(|(resident, _)| *resident < 128 << 20), "{moves:?}");
    lab.down().unwrap();
}

#[test]
#[ignore = "a measurement"]
fn a_large_vm_beside_stock_qemu() {
    const MIB: u64 = 16 << 10;
    let Some(lab) = test_lab(1) else { return };
    let (stock, ours) = (three_stock_moves(&lab, MIB), three_moves(&lab, MIB, &[]));
    compare("stock QEMU", stock, ours);
    lab.down().unwrap();
}

#[test]
#[ignore = "a measurement"]
fn a_large_domain_beside_virsh() {
    const MIB: u64 = 16 << 10;
    let Some(lab) = libvirt_lab(1) else { return };
    let [a, b] = two_libvirts(&lab);
    let downtimes = Downtimes::of(&lab, [&a, &b]).unwrap();
    let three = |name: &str, move_it: &dyn Fn(&Libvirt<'_>, &Libvirt<'_>)| {
        a.start_xml(name, &domain(&lab, (name, MIB, "", ""))).unwrap();
        use_some(&Ram::of(pid_of(&a, name), MIB << 20).unwrap(), name);
        let moves = [(&a, &b), (&b, &a), (&a, &b)].map(|(from, to)| {
            move_it(from, to);
            let pause = downtimes.last_ms(name).unwrap();
            (ram::resident(pid_of(to, name)).unwrap(), pause)
        });
        b.virsh(&["destroy", name]).unwrap();
        moves
    };
    let stock = three("stock", &|from, to| {
        let (uri, stream) = (to.uri(), format!("tcp://{}", to.host.address));
        let order = ["migrate", "--live", "--persistent", "--undefinesource", "stock"];
        from.virsh(&[&order[..], &[&uri, "--migrateuri", &stream]].concat()).unwrap();
    });
    let settings = Settings { guest_memory_mib: MIB, ..Settings::with_libvirt() };
    let site = Site::up(&lab, settings).unwrap();
    let ours = three("idle", &|_, to| {
        site.wait_listed(&["idle"]).unwrap();
        migrate(&site, "idle", &to.host.name(), &[]);
    });
    compare("virsh", stock, ours);
    drop((site, downtimes));
    drop((a, b));
    lab.down().unwrap();
}

fn compare(peer: &str, stock: [(u64, f64); 3], ours: [(u64, f64); 3]) {
    println!("move | resident MiB: {peer}, Rackferry | pause ms: {peer}, Rackferry");
    for (n, (stock, ours)) in (1..).zip(stock.into_iter().zip(ours)) {
        println!("{n} | {}, {} | {:.1}, {:.1}", stock.0 >> 20, ours.0 >> 20, stock.1, ours.1);
        assert!(ours.0 <= stock.0 + stock.0 / 10, "{ours:?} beside {stock:?}");
    }
    let [ours, stock] =
        [ours, stock].map(|moves| Spread::of(moves.into_iter().map(|(_, ms)| ms)).median);
    println!("median pause over that of {peer}: {ours:.1} / {stock:.1} = {:.2}", ours / stock);
}

/// As [`three_moves`], from QEMU to QEMU.
fn three_stock_moves(lab: &Lab, mib: u64) -> [(u64, f64); 3] {
    let mut source = stock_qemu(lab, "a", mib, 0);
    use_some(&Ram::of(source.0.id(), mib << 20).unwrap(), "idle");
    [("b", 1), ("a", 2), ("b", 3)].map(|(rack, number)| {
        let mut target = stock_qemu(lab, rack, mib, number);
        let uri =
            json!({ "uri": format!("tcp:{}:{}", lab.host(rack, 1).address, 20_100 + number) });
        target.1.execute("migrate-incoming", uri.clone()).unwrap();
        source.1.execute("migrate-set-parameters", json!({ "max-bandwidth": 0 })).unwrap();
        source.1.execute("migrate", uri).unwrap();
        let [stop, resume] =
            [(&mut source.1, "STOP"), (&mut target.1, "RESUME")].map(|(qmp, name)| {
                let at = &qmp.event(LIMIT, |event| event["event"] == name).unwrap()["timestamp"];
                milliseconds(at)
            });
        source = target;
        (ram::resident(source.0.id()).unwrap(), resume - stop)
    })
}

/// The first one runs; the others wait for it.
fn stock_qemu(lab: &Lab, rack: &str, mib: u64, number: u32) -> (Process, Qmp) {
    let name = format!("stock-{number}");
    let monitor = lab.folder().join(format!("{name}.qmp"));
    let mut command = Qemu::V10_0.command(&monitor);
    command.args(["-machine", "q35", "-m", &mib.to_string()]);
    if number > 0 {
        command.args(["-incoming", "defer"]);
    }
    let process = lab.spawn(lab.host(rack, 1), &name, &mut command).unwrap();
    let mut qmp = Qmp::connect(&monitor, LIMIT).unwrap();
    qmp.execute("query-status", json!({})).unwrap();
    (process, qmp)
}

/// A kind of domain: its name, its memory in MiB, what its XML says of that, its devices.
const DOMAINS: [(&str, u64, &str, &str); 3] = [
    (
        "private",
        64,
        "<memoryBacking><source type='memfd'/><access mode='private'/><allocation mode='immediate'/></memoryBacking>",
        "",
    ),
    // Video memory that is as large as main memory.
    ("twin", 64, "", "<video><model type='vga' vram='65536'/></video>"),
    (
        "nodes",
        128,
        "<memoryBacking><source type='memfd'/></memoryBacking><vcpu>2</vcpu><cpu><numa>
         <cell id='0' cpus='0' memory='64' unit='MiB' memAccess='shared'/><cell id='1' cpus='1' memory='64' unit='MiB'/>
         </numa></cpu>",
        "",
    ),
];

fn domain(lab: &Lab, (name, mib, memory, devices): (&str, u64, &str, &str)) -> String {
    format!(
            "<domain type='qemu' xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'><name>{name}</name>
             <memory unit='MiB'>{mib}</memory>{memory}<os><type machine='pc-q35-7.2'>hvm</type></os>
             <features><acpi/></features><devices><emulator>{}</emulator>{devices}</devices>
             <qemu:commandline><qemu:env name='{MARK}' value='{}'/></qemu:commandline></domain>",
            libvirt::QEMU.binary().display(),
            lab.prefix()
        )
}

fn pid_of(host: &Libvirt<'_>, name: &str) -> u32 {
    host.pid_of(name).unwrap().as_raw_nonzero().get().cast_unsigned()
}

#[test]
fn domains_arrive_with_their_memory_however_it_is_laid_out() {
    let Some(lab) = libvirt_lab(1) else { return };
    let [here, there] = two_libvirts(&lab);
    let site = Site::up(&lab, Settings::with_libvirt()).unwrap();
    for kind @ (name, ..) in DOMAINS {
        here.start_xml(name, &domain(&lab, kind)).unwrap();
        for (n, block) in Ram::all(pid_of(&here, name), 64 << 20).unwrap().iter().enumerate() {
            use_some(block, &format!("{name}-{n}"));
        }
    }
    site.wait_listed(&DOMAINS.map(|(name, ..)| name)).unwrap();
    for (name, mib, ..) in DOMAINS {
        // What the guest sees in each block.
        let words = |host: &Libvirt<'_>| {
            let read = |at: u64| format!("xp /2gx {}", at + USED_FROM);
            let ask = |at| host.virsh(&["qemu-monitor-command", name, "--hmp", &read(at)]).unwrap();
            (0..mib << 20).step_by(64 << 20).map(ask).collect::<Vec<_>>()
        };
        let before = words(&here);
        assert!(!before.concat().contains("0x0000000000000000"), "{name}: {before:?}");
        migrate(&site, name, "b-1", &["--verify"]);
        assert_eq!(words(&there), before, "{name}");
    }
    assert_eq!(lab.fallbacks(), [""; 0]);
    drop(site);
    drop((here, there));
    lab.down().unwrap();
}

//! The gate at a tap that QEMU cannot filter. The test writes to the tap's queues, as vhost-net does.

use std::io::{BufRead, BufReader};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rackferry_migrator::replication::OutputGate;
use rackferry_test_support::wait_until;
use rackferry_text::causes;
use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio, read, write};
use tokio::time::{sleep, timeout};
use tun_rs::{DeviceBuilder, Layer};

use crate::qemu::{Machine, Qemu};
use crate::runs_here;

const LIMIT: Duration = Duration::from_secs(30);
const GUEST: [u8; 6] = [0x52, 0x54, 0, 0, 0, 1];

pub fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A VM on a persistent tap with two queues, and a neighbour on its bridge.
struct Network {
    tap: &'static str,
    vm: Qemu,
    queues: [OwnedFd; 2],
    neighbour: OwnedFd,
}

impl Network {
    async fn new(tap: &'static str) -> Self {
        let open = |name: &str| {
            let device = DeviceBuilder::default().name(name).layer(Layer::L2).offload(true);
            device.multi_queue(true).build_sync().unwrap().as_fd().try_clone_to_owned().unwrap()
        };
        let neighbour = open(&format!("{tap}-far"));
        ioctl_fionbio(&neighbour, true).unwrap();
        sh(&format!("ip tuntap add {tap} mode tap multi_queue vnet_hdr"));
        let queues = [open(tap), open(tap)];
        sh(&format!(
            "ip link add {tap}-br up type bridge
             for port in {tap} {tap}-far; do ip link set $port master {tap}-br up; done"
        ));
        queues.iter().for_each(|queue| fcntl_setfd(queue, FdFlags::empty()).unwrap());
        let [first, second] = queues.each_ref().map(AsRawFd::as_raw_fd);
        let card = format!("-netdev tap,id=net,fds={first}:{second} -device virtio-net,netdev=net");
        let vm = Machine::default().with("-S").with(&card).start().await;
        let network = Self { tap, vm, queues, neighbour };
        wait_until("the bridge forwards", || network.is_open());
        network
    }

    async fn close(&self) -> OutputGate {
        OutputGate::check(&self.vm.qmp, self.vm.process().0).await.unwrap();
        OutputGate::close(&self.vm.qmp, self.vm.process().0).await.unwrap()
    }

    async fn remove(&self) {
        OutputGate::remove(&self.vm.qmp, self.vm.process().0).await.unwrap();
    }

    fn send(&self, queue: usize, packet: &[u8]) {
        write(&self.queues[queue], packet).unwrap();
    }

    /// The guest's next packet.
    fn received(&self) -> Option<Vec<u8>> {
        let mut packet = vec![0; 1 << 17];
        loop {
            let length = read(&self.neighbour, &mut packet[..]).ok()?;
            if packet[16..22] == GUEST {
                // The header's length is only a hint.
                packet[2..4].fill(0);
                return Some(packet[..length].to_vec());
            }
        }
    }

    /// A packet that nothing holds has crossed the bridge when its write returns.
    fn is_open(&self) -> bool {
        self.send(0, &segments(&[]));
        self.received().is_some()
    }
}

fn settings(tap: &str) -> String {
    sh(&format!("tc qdisc show dev {tap}; tc filter show dev {tap} ingress"))
}

/// TCP over IPv6 after a virtio header, to be segmented and summed by the host.
fn segments(vlan: &[u8]) -> Vec<u8> {
    let header = [1, 4, 0, 0, 0, 4, 54 + vlan.len() as u8, 0, 16, 0];
    let ip = [0x86, 0xdd, 0x60, 0, 0, 0, 0xf0, 0, 6, 64];
    [&header[..], &[2; 6], &GUEST, vlan, &ip, &[0x20; 32], &vec![0x50; 0xf000]].concat()
}

#[tokio::test]
async fn packets_of_each_queue_wait_for_their_checkpoint_and_leave_unchanged() {
    if !runs_here() {
        return;
    }
    let network = Network::new("held").await;
    // Where libvirt polices a tap.
    sh("tc qdisc add dev held ingress
        tc filter add dev held ingress u32 match u32 0 0 action mirred egress mirror dev lo");
    let found = settings(network.tap);
    let mut gate = network.close().await;
    for (queue, packet) in [segments(&[]), segments(&[0x81, 0, 0, 7])].iter().enumerate() {
        gate.cut();
        network.send(queue, packet);
        assert_eq!(gate.release().unwrap(), 0);
        timeout(LIMIT, gate.holds_packets()).await.unwrap();
        gate.cut();
        assert!(network.received().is_none());
        assert_eq!(gate.release().unwrap(), 0);
        let arrives = async {
            loop {
                match network.received() {
                    Some(arrived) => return arrived,
                    None => sleep(LIMIT / 10_000).await,
                }
            }
        };
        let arrived = timeout(LIMIT, arrives).await.unwrap();
        assert!(arrived == *packet, "{} bytes: {:?}", arrived.len(), &arrived[..32]);
    }
    assert!(gate.open().await);
    network.remove().await;
    // Two times 60 segments.
    let policed = sh("tc -s filter show dev held ingress");
    assert!(policed.contains(" 120 pkt"), "{policed}");
    assert_eq!(settings(network.tap), found);
    assert!(network.is_open());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gate_stays_shut_until_it_is_removed_or_its_qemu_is_gone() {
    if !runs_here() {
        return;
    }
    let network = Network::new("left").await;
    let found = settings(network.tap);
    drop(network.close().await);
    wait_until("its devices are gone", || !settings(network.tap).contains("rfgate"));
    OutputGate::remove_abandoned().await.unwrap();
    assert!(!network.is_open());
    network.remove().await;
    assert_eq!(settings(network.tap), found);
    assert!(network.is_open());

    drop(network.close().await);
    drop(network.vm);
    OutputGate::remove_abandoned().await.unwrap();
    assert_eq!(settings(network.tap), found);
}

#[tokio::test]
async fn a_filter_that_others_remove_or_displace_is_an_error() {
    if !runs_here() {
        return;
    }
    let network = Network::new("lost").await;
    let mut gate = network.close().await;
    // The gate has seen its filter, as a rule.
    sleep(LIMIT / 100).await;
    sh("tc qdisc del dev lost ingress; tc qdisc add dev lost ingress
        tc filter add dev lost ingress pref 1 u32 match u32 0 0 flowid :1");
    timeout(LIMIT, gate.holds_packets()).await.unwrap();
    assert!(causes(&gate.release().unwrap_err()).contains("removed the filter of lost"));
    let found = settings(network.tap);
    network.remove().await;
    assert_eq!(settings(network.tap), found);
    let refused = OutputGate::check(&network.vm.qmp, network.vm.process().0).await.unwrap_err();
    assert!(causes(&refused).contains("filter of priority 1"));
}

/// Another program that reads a tap in this way, under this name.
struct Reader(Child);

impl Reader {
    fn start(tap: &str, way: &str, name: &str) -> Self {
        let mut command = Command::new("python3");
        command.args(["-c", include_str!("reader.py"), tap, way, name]);
        let mut reader =
            Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let said = BufReader::new(reader.0.stdout.take().unwrap()).lines().next();
        assert_eq!(said.unwrap().unwrap(), "reading");
        reader
    }
}

impl Drop for Reader {
    /// Waiting closes its input.
    fn drop(&mut self) {
        self.0.wait().unwrap();
    }
}

#[tokio::test]
async fn a_reader_before_the_filter_is_refused_and_ends_a_gate_unless_it_only_observes() {
    if !runs_here() {
        return;
    }
    let network = Network::new("read").await;
    let (qmp, pid) = (&network.vm.qmp, network.vm.process().0);
    let _observer = Reader::start(network.tap, "socket", "tcpdump");
    let _elsewhere = Reader::start("read-far", "socket", "switch");
    let release = sh("uname -r");
    let has_tcx = release.split('.').map_while(|it| it.parse::<u32>().ok()).ge([6, 6]);
    let ways = [("socket", "a packet socket of switch"), ("xdp", "an XDP program")];
    for (way, words) in ways.into_iter().chain(has_tcx.then_some(("tcx", "a TCX program"))) {
        let mut gate = network.close().await;
        // The gate has had its first look, as a rule.
        sleep(LIMIT / 100).await;
        let _reader = Reader::start(network.tap, way, "switch");
        timeout(LIMIT, gate.holds_packets()).await.unwrap();
        let ended = gate.release().unwrap_err();
        network.remove().await;
        for error in [
            ended,
            OutputGate::check(qmp, pid).await.unwrap_err(),
            OutputGate::check_process(pid).await.unwrap_err(),
            OutputGate::close(qmp, pid).await.err().unwrap(),
        ] {
            assert!(causes(&error).contains(words), "{}", causes(&error));
        }
    }
}

#[tokio::test]
async fn a_later_filter_of_the_same_priority_ends_a_gate_and_outlives_it() {
    if !runs_here() {
        return;
    }
    let network = Network::new("same").await;
    let mut gate = network.close().await;
    sh("tc filter add dev same ingress pref 1 protocol all bpf bytecode '1,6 0 0 0' flowid 5:5");
    timeout(LIMIT, gate.holds_packets()).await.unwrap();
    assert!(causes(&gate.release().unwrap_err()).contains("filter of priority 1"));
    network.remove().await;
    assert!(settings(network.tap).contains("flowid 5:5") && network.is_open());
}

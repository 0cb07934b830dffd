//! How much full protection slows a compiler and a key-value server down.

use std::time::Duration;

use rackferry_agent_core::epochs::Pacer;
use rackferry_migrator::replication::{OutputGate, Primary};
use rackferry_model::protection::{DEFAULT_BUDGET_PERCENT, ProtectionMode};
use rackferry_tests::image;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::linux::Console;
use crate::pair::{Hosts, complete};
use crate::qemu::Machine;
use crate::runs_here;

const CLIENTS: u64 = 50;
const SERVES_FOR: Duration = Duration::from_secs(5);

struct Guest {
    console: Console,
    builds: usize,
    clients: Vec<TcpStream>,
}

impl Guest {
    /// Seconds for a build, and for a request.
    async fn measure(&mut self) -> [f64; 2] {
        let began = Instant::now();
        self.builds += 1;
        self.console.0.write_all(b"\n").await.unwrap();
        self.console.expect("RF BUILT", self.builds).await;
        let (build, began) = (began.elapsed(), Instant::now());
        let clients = self.clients.iter_mut().zip(0..).map(async |(client, number)| {
            let mut count = 0;
            while began.elapsed() < SERVES_FOR {
                set(client, (count * CLIENTS + number) % 10_000).await;
                count += 1;
            }
            count
        });
        let count: u64 = futures::future::join_all(clients).await.iter().sum();
        [build.as_secs_f64(), began.elapsed().as_secs_f64() / count as f64]
    }
}

async fn set(client: &mut TcpStream, key: u64) {
    let mut answer = [0; 5];
    client.write_all(format!("SET {key} {key:0100}\r\n").as_bytes()).await.unwrap();
    client.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"+OK\r\n");
}

/// Epochs of one length, or else as an agent paces them. Returns the share of pauses.
async fn checkpoints(
    primary: &mut Primary,
    gate: &mut OutputGate,
    length: Option<Duration>,
    stop: &CancellationToken,
) -> f64 {
    let (mut pacer, mut paused, first) = (Pacer::default(), Duration::ZERO, Instant::now());
    while !stop.is_cancelled() {
        let began = Instant::now();
        let pause = complete(primary.epoch(async { gate.cut() }).await).pause;
        assert_eq!(gate.release().unwrap(), 0);
        paused += pause;
        let paced = pacer
            .next(Duration::ZERO, pause, ProtectionMode::Full, DEFAULT_BUDGET_PERCENT)
            .into_inner();
        let (least, most) = length.map_or(paced, |length| (length, length));
        sleep_until(began + least).await;
        tokio::select! {
            () = gate.holds_packets() => {}
            () = sleep_until(began + most) => {}
        }
    }
    paused.div_duration_f64(first.elapsed())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement; needs `cargo xtask setup --lab-b`"]
async fn the_slow_down_of_workloads() {
    let [kernel, initrd] = [image::lab_b_kernel(), image::workloads_guest()];
    if !runs_here() || !initrd.exists() {
        return rackferry_test_support::skip("run `cargo xtask setup --lab-b` first");
    }
    let mut machine = Machine { mib: 384, ..Machine::default() }.with(&format!(
        "-kernel {} -initrd {} -netdev user,id=net,restrict=on,ipv6=off,hostfwd=tcp:127.0.0.1:0-:6379
         -device virtio-net-pci,netdev=net -append",
        kernel.display(),
        initrd.display(),
    ));
    machine.more.push("console=ttyS0 quiet no_timer_check mitigations=off".into());
    let vm = machine.start().await;
    let mut guest = Guest { console: Console::of(&vm).await, builds: 0, clients: Vec::new() };
    guest.console.expect("Ready to accept", 1).await;
    let forwarded = vm.human("info usernet").await;
    let port = forwarded.split_whitespace().skip_while(|word| *word != "127.0.0.1").nth(1).unwrap();
    for key in 0..CLIENTS {
        let mut client = TcpStream::connect(format!("127.0.0.1:{port}")).await.unwrap();
        set(&mut client, key).await;
        guest.clients.push(client);
    }
    // The emulator translates the code first.
    guest.measure().await;
    let alone = guest.measure().await;
    println!(
        "unprotected: a build takes {:.1} s; {:.0} requests per second",
        alone[0],
        1.0 / alone[1]
    );
    let (mut primary, _standby) = Hosts::new().protect(&vm, &machine).await.unwrap();
    let mut gate = OutputGate::close(&vm.qmp, vm.process().0).await.unwrap();
    for length in [Some(50), Some(100), Some(200), None].map(|ms| ms.map(Duration::from_millis)) {
        let stop = CancellationToken::new();
        let measure = async {
            let _stops = stop.drop_guard_ref();
            guest.measure().await
        };
        let (times, paused) =
            tokio::join!(measure, checkpoints(&mut primary, &mut gate, length, &stop));
        let [build, request] = [0, 1].map(|at| times[at] / alone[at]);
        let length = length.map_or("adaptive".into(), |length| format!("{length:?}"));
        println!(
            "{length}: a build takes {build:.2} times as long, requests {request:.1}; paused {:.1} %",
            paused * 100.0
        );
    }
}

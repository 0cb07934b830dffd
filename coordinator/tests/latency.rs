//! Latency of durable answers: `cargo xtask bench figures from_hello_to_welcome_of_one`.
//! `COORDINATOR` in the environment names another binary to compare with.

use std::time::{Duration, Instant};

use crate::common::{Agent, Coordinator, coordinators::Site, free_port};
use rackferry_proto::v1::connect_response as down;

/// Hellos one after the other; each makes a record of a host.
const ONE_BY_ONE: usize = 300;
/// Hellos at a time.
const AT_A_TIME: usize = 64;

#[tokio::test]
#[ignore = "a measurement"]
async fn from_hello_to_welcome_of_one() {
    let dir = tempfile::tempdir().unwrap();
    let coordinator = Coordinator::start(dir.path(), free_port()).await;
    let mut times = Vec::new();
    // A rack of its own each, so that no other agent has to be told of it.
    for n in 0..ONE_BY_ONE {
        times.push(welcome(coordinator.port, format!("one-{n}")).await);
    }
    times.sort();
    println!(
        "one by one: median {:?}, 99th {:?}",
        times[ONE_BY_ONE / 2],
        times[ONE_BY_ONE * 99 / 100]
    );
    let begin = Instant::now();
    let many: Vec<_> = (0..AT_A_TIME)
        .map(|n| tokio::spawn(welcome(coordinator.port, format!("many-{n}"))))
        .collect();
    for one in many {
        one.await.unwrap();
    }
    println!("{AT_A_TIME} at a time: {:?}", begin.elapsed());
}

/// Three on one machine: they share its disk and its cores.
#[tokio::test]
#[ignore = "a measurement"]
async fn from_hello_to_welcome_of_three() {
    let mut site = Site::start(3, "").await;
    let ports = site.ports.clone();
    let leader = leader(&ports).await;
    let mut times = Vec::new();
    for n in 0..ONE_BY_ONE {
        times.push(welcome(ports[leader], format!("one-{n}")).await);
    }
    times.sort();
    println!(
        "three, one by one: median {:?}, 99th {:?}",
        times[ONE_BY_ONE / 2],
        times[ONE_BY_ONE * 99 / 100]
    );
    let begin = Instant::now();
    site.kill(leader);
    let others: Vec<u16> = ports.iter().copied().filter(|&port| port != ports[leader]).collect();
    let next = self::leader(&others).await;
    welcome(others[next], "after".to_owned()).await;
    println!("three, from the leader's death to the next answer: {:?}", begin.elapsed());
}

/// The one that answers.
async fn leader(ports: &[u16]) -> usize {
    loop {
        for (n, &port) in ports.iter().enumerate() {
            let channel = crate::common::channel(port).await;
            if Agent::over(channel, "probe", "probe", vec![]).await.is_ok() {
                return n;
            }
        }
    }
}

async fn welcome(port: u16, host: String) -> Duration {
    let channel = crate::common::channel(port).await;
    let begin = Instant::now();
    let mut agent = Agent::over(channel, &host, &host, vec![]).await.unwrap();
    assert!(matches!(agent.hear_any().await, down::Message::Welcome(_)));
    begin.elapsed()
}

//! Checks that this host's agent reaches those of targets, with packets as long as those of pages.
//! Firewalls, and paths with a smaller MTU than the hosts', would otherwise show only when a VM
//! moves.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use rackferry_migrator::conn::ConnError;
use rackferry_migrator_protocol::frame::Role;
use rackferry_proto::v1::{self, FindingCode};
use rackferry_tls::Tls;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

use super::blocks;
use crate::peer::{Address, CallError, Dialer};

/// A target that was reached is not called again for so long: many VMs are checked at a time.
const FRESH: Duration = Duration::from_secs(30);
/// One that was not is: somebody may have mended it, and checks again.
const FRESH_IF_BAD: Duration = Duration::from_secs(2);
/// Targets called at a time.
const AT_A_TIME: usize = 64;
/// What is not known by then is left out: the coordinator waits for the rest of the check.
const PATIENCE: Duration = Duration::from_secs(15);
/// Longer than the packets of any network, several times.
const LONG: usize = 60_000;

/// When the call ended, and what was found.
type Answer = Arc<OnceCell<(Instant, Option<v1::Finding>)>>;

/// Targets, and what was found when they were called.
#[derive(Debug, Default)]
pub struct Reach {
    known: Mutex<HashMap<v1::TargetAddr, Answer>>,
}

impl Reach {
    /// What keeps this host from these targets; none of those that it reaches.
    pub async fn findings(
        &self,
        targets: Vec<v1::TargetAddr>,
        tls: Option<&Tls>,
    ) -> Vec<v1::TargetCheck> {
        let deadline = Instant::now() + PATIENCE;
        let calls = targets.into_iter().map(async |target| {
            let answer = self.answer(&target);
            let call = async || {
                let found = call(&target, tls).await;
                (Instant::now(), found)
            };
            let (_, found) = timeout_at(deadline, answer.get_or_init(call)).await.ok()?;
            let found = found.clone()?;
            Some(v1::TargetCheck { host: target.host, findings: vec![found] })
        });
        stream::iter(calls).buffered(AT_A_TIME).filter_map(std::future::ready).collect().await
    }

    fn answer(&self, target: &v1::TargetAddr) -> Answer {
        let mut known = self.known.lock();
        known.retain(|_, answer| match answer.get() {
            Some((at, found)) => at.elapsed() < if found.is_some() { FRESH_IF_BAD } else { FRESH },
            // The target is being called.
            None => Arc::strong_count(answer) > 1,
        });
        known.entry(target.clone()).or_default().clone()
    }
}

async fn call(target: &v1::TargetAddr, tls: Option<&Tls>) -> Option<v1::Finding> {
    let v1::TargetAddr { host, page_addr } = target;
    let why = greet(target, LONG, tls).await.err()?;
    let cause = format!("the VM's host cannot reach the agent of {host} at {page_addr}: {why}");
    let network = |cause, fix| Some(blocks(FindingCode::Network, cause, fix));
    match why {
        CallError::Conn(ConnError::Greeting(_)) if greet(target, 1, tls).await.is_ok() => network(
            format!(
                "long packets from the VM's host to {host} ({page_addr}) are lost: the MTU of the path is smaller than the hosts'"
            ),
            "raise the MTU of the switches between them, or lower that of the hosts",
        ),
        CallError::Conn(ConnError::Tls(_) | ConnError::Stranger(_)) => {
            network(cause, "check the certificates of both agents, and the address (advertise)")
        }
        _ => network(cause, "open that port for all agents, and check the address (advertise)"),
    }
}

/// Sends a greeting of a migration that there is not, so long: who has read it hangs up.
async fn greet(target: &v1::TargetAddr, length: usize, tls: Option<&Tls>) -> Result<(), CallError> {
    let role = Role::Session {
        session: 0,
        generation: 0,
        migration_id: "-".repeat(length),
        asks: false,
        deltas: false,
        similar: false,
    };
    let to = Address { host: &target.host, page_addr: &target.page_addr };
    let dialer = Dialer { tls, ..Dialer::default() };
    match dialer.call(to, role).await {
        Err(CallError::Conn(error)) if error.is_hang_up() => Ok(()),
        call => call.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use rackferry_migrator_protocol::frame::HEADER_LEN;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    /// An agent that has read so much hangs up; it gets no more than `most` bytes.
    async fn played(most: usize) -> v1::TargetAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let page_addr = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let mut lost = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut head = [0; HEADER_LEN];
                stream.read_exact(&mut head).await.unwrap();
                let length = u32::from_le_bytes(head[8..12].try_into().unwrap()) as usize;
                if length > most {
                    lost.push(stream);
                } else {
                    let mut payload = vec![0; length];
                    stream.read_exact(&mut payload).await.unwrap();
                }
            }
        });
        v1::TargetAddr { host: "b-1".to_owned(), page_addr }
    }

    async fn found(target: v1::TargetAddr) -> Option<String> {
        found_by(&Reach::default(), target).await
    }

    async fn found_by(reach: &Reach, target: v1::TargetAddr) -> Option<String> {
        let mut found = reach.findings(vec![target], None).await;
        found.pop().map(|mut check| check.findings.remove(0).cause)
    }

    #[tokio::test]
    async fn an_agent_that_reads_long_packets_is_reached() {
        assert_eq!(found(played(usize::MAX).await).await, None);
    }

    #[tokio::test]
    async fn a_path_that_loses_long_packets_is_told_from_a_closed_port() {
        let cause = found(played(1400).await).await.unwrap();
        assert!(cause.contains("MTU"), "{cause}");
        let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let target = v1::TargetAddr { host: "b-1".to_owned(), page_addr: closed.to_string() };
        let cause = found(target).await.unwrap();
        assert!(cause.contains("refused"), "{cause}");
    }

    #[tokio::test]
    async fn a_target_that_was_mended_is_called_again_soon() {
        let target = played(usize::MAX).await;
        let closed = v1::TargetAddr { page_addr: "127.0.0.1:1".to_owned(), ..target.clone() };
        let reach = Reach::default();
        assert!(found_by(&reach, closed.clone()).await.is_some());
        // As if its port had been closed a moment ago.
        let bad = reach.known.lock().remove(&closed).unwrap();
        reach.known.lock().insert(target.clone(), bad);
        assert!(
            found_by(&reach, target.clone()).await.is_some(),
            "the same for all VMs of a check"
        );
        tokio::time::sleep(FRESH_IF_BAD).await;
        assert_eq!(found_by(&reach, target).await, None);
    }

    #[tokio::test]
    async fn targets_are_called_once_for_many_vms() {
        let reach = Reach::default();
        let target = played(usize::MAX).await;
        let first = reach.answer(&target);
        assert!(Arc::ptr_eq(&first, &reach.answer(&target)));
    }
}

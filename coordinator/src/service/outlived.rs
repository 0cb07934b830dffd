//! Tells whether a host has outlived its agent (decision 138).
//!
//! A host without power closes no connection and acknowledges nothing. So an agent that has closed its
//! stream has ended first, and a silent one whose kernel acknowledges our ping is frozen.

use std::collections::HashMap;
use std::future::pending;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use procfs::ProcError;
use procfs::process::Process;
use rackferry_proto::v1::Farewell;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::KEEPALIVE;

/// Agents report every 2 s. The stream of a host that dies or is cut off times out much later.
const CLOSED_WITHIN: Duration = Duration::from_secs(5);
const LOOKED_EVERY: Duration = Duration::from_secs(1);
/// The ping follows the agent's last frame, not its last message, so the first looks may precede it.
const LOOKS: u32 = 4;
/// The kernel's table has a line for each agent, and all of them may fall silent at once. So one
/// reading serves every look for this long.
const SHARED_FOR: Duration = Duration::from_millis(250);

/// For each host with connections to this one, the most bytes that it has not acknowledged on one.
type Queues = HashMap<IpAddr, u32>;

/// Judges an agent whose stream is over, after this `silence`.
pub fn is_outlived(farewell: Option<Farewell>, silence: Duration, is_frozen: bool) -> bool {
    farewell.map_or(silence < CLOSED_WITHIN || is_frozen, |said| !said.host_shuts_down)
}

/// Runs while the agent at this address is silent, and notes if it is frozen. Cancel safe.
pub async fn watch(agent: Option<IpAddr>, is_frozen: &mut bool) -> ! {
    let Some(agent) = agent else { pending().await };
    sleep(KEEPALIVE).await;
    let mut looks = 0;
    while looks < LOOKS {
        sleep(LOOKED_EVERY).await;
        match has_acknowledged_all(agent).await {
            Ok(true) => looks += 1,
            Ok(false) => looks = 0,
            Err(error) => {
                tracing::warn!(%agent, %error, "cannot tell a frozen agent from a dead host");
                pending::<!>().await;
            }
        }
    }
    *is_frozen = true;
    pending().await
}

/// Whether a host has connections to this one, and has received all that was sent on them.
async fn has_acknowledged_all(host: IpAddr) -> anyhow::Result<bool> {
    static LAST: Mutex<Option<(Instant, Queues)>> = Mutex::const_new(None);
    let mut last = LAST.lock().await;
    let reading = match last.take().filter(|(at, _)| at.elapsed() < SHARED_FOR) {
        Some(reading) => reading,
        None => {
            let queues = spawn_blocking(read_queues).await??;
            (Instant::now(), queues)
        }
    };
    let (_, queues) = last.insert(reading);
    Ok(queues.get(&host) == Some(&0))
}

/// Blocks.
fn read_queues() -> anyhow::Result<Queues> {
    let own = Process::myself()?;
    let of_ipv6 = match own.tcp6() {
        Err(ProcError::NotFound(_)) => Vec::new(),
        sockets => sockets?,
    };
    let mut queues = Queues::new();
    for socket in own.tcp()?.into_iter().chain(of_ipv6) {
        let most = queues.entry(socket.remote_address.ip()).or_default();
        *most = socket.tx_queue.max(*most);
    }
    Ok(queues)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_host_has_outlived_an_agent_that_has_closed_its_stream_or_is_frozen() {
        for (case, host_shuts_down, seconds, is_frozen, expected) in [
            ("a power cut", None, 15, false, false),
            ("a shutdown", Some(true), 0, false, false),
            ("a crash of the agent", None, 2, false, true),
            ("a stopped agent", Some(false), 0, false, true),
            ("a frozen agent", None, 15, true, true),
        ] {
            let farewell = host_shuts_down.map(|host_shuts_down| Farewell { host_shuts_down });
            let silence = Duration::from_secs(seconds);
            assert_eq!(is_outlived(farewell, silence, is_frozen), expected, "{case}");
        }
    }

    #[tokio::test]
    async fn bytes_that_a_host_has_not_acknowledged_are_seen() {
        // No other test has a connection to this address.
        let listener = TcpListener::bind("127.0.71.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut stream = TcpStream::connect(address).unwrap();
        assert!(has_acknowledged_all(address.ip()).await.unwrap());
        stream.set_nonblocking(true).unwrap();
        while stream.write_all(&[0; 4096]).is_ok() {}
        sleep(SHARED_FOR).await;
        assert!(!has_acknowledged_all(address.ip()).await.unwrap());
        assert!(
            !has_acknowledged_all([127, 0, 71, 2].into()).await.unwrap(),
            "it has no connection"
        );
    }
}

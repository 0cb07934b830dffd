//! Tells whether a host has outlived its agent (decision 138).
//!
//! A host without power closes no connection and acknowledges nothing. So an agent that has closed its
//! stream has ended first, and a silent one whose kernel acknowledges our ping is frozen.

use std::convert::Infallible;
use std::future::pending;
use std::net::IpAddr;
use std::time::Duration;

use procfs::process::Process;
use rackferry_proto::v1::Farewell;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::KEEPALIVE;

/// Agents report every 2 s. The stream of a host that dies or is cut off times out much later.
const CLOSED_WITHIN: Duration = Duration::from_secs(5);
const LOOKED_EVERY: Duration = Duration::from_secs(1);
/// The ping follows the agent's last frame, not its last message, so the first looks may precede it.
const LOOKS: u32 = 4;

/// Judges an agent whose stream is over, after this `silence`.
pub fn is_outlived(farewell: Option<Farewell>, silence: Duration, is_frozen: bool) -> bool {
    farewell.map_or(silence < CLOSED_WITHIN || is_frozen, |said| !said.host_shuts_down)
}

/// Runs while the agent at this address is silent, and notes if it is frozen. Cancel safe.
pub async fn watch(agent: Option<IpAddr>, is_frozen: &mut bool) -> Infallible {
    let Some(agent) = agent else { return pending().await };
    sleep(KEEPALIVE).await;
    let mut looks = 0;
    while looks < LOOKS {
        sleep(LOOKED_EVERY).await;
        let found = spawn_blocking(move || has_acknowledged_all(agent)).await;
        match found.map_err(anyhow::Error::from).flatten() {
            Ok(true) => looks += 1,
            Ok(false) => looks = 0,
            Err(error) => {
                tracing::warn!(%agent, %error, "cannot tell a frozen agent from a dead host");
                return pending().await;
            }
        }
    }
    *is_frozen = true;
    pending().await
}

/// Whether a host has connections to this one, and has received all that was sent on them. Blocks.
fn has_acknowledged_all(host: IpAddr) -> anyhow::Result<bool> {
    let own = Process::myself()?;
    let sockets = if host.is_ipv4() { own.tcp()? } else { own.tcp6()? };
    let to_host = sockets.iter().filter(|it| it.remote_address.ip() == host);
    Ok(to_host.map(|it| it.tx_queue).max() == Some(0))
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

    #[test]
    fn bytes_that_a_host_has_not_acknowledged_are_seen() {
        // No other test has a connection to this address.
        let listener = TcpListener::bind("127.0.71.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut stream = TcpStream::connect(address).unwrap();
        assert!(has_acknowledged_all(address.ip()).unwrap());
        stream.set_nonblocking(true).unwrap();
        while stream.write_all(&[0; 4096]).is_ok() {}
        assert!(!has_acknowledged_all(address.ip()).unwrap());
        assert!(!has_acknowledged_all([127, 0, 71, 2].into()).unwrap(), "it has no connection");
    }
}

//! DSCP marks of packets, for networks that queue by them.

use std::io;

use serde::{Deserialize, Deserializer, de};
use socket2::{SockRef, Socket};
use tokio::net::TcpStream;

/// Differentiated Services Code Points (RFC 2474) of what leaves this host with its VMs; 0 marks
/// nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Dscp {
    /// While the VM runs.
    #[serde(deserialize_with = "code_point")]
    pub pages: u8,
    /// While it is stopped, and its clients wait for it.
    #[serde(deserialize_with = "code_point")]
    pub stopped: u8,
}

pub fn code_point<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u8, D::Error> {
    let code_point = u8::deserialize(deserializer)?;
    if code_point < 64 {
        Ok(code_point)
    } else {
        Err(de::Error::custom(format!("{code_point} is not a DSCP: write 0 to 63")))
    }
}

/// Marks the packets of one connection.
#[derive(Debug)]
pub struct Marks {
    /// Another descriptor of the connection's socket; none if nothing is marked.
    socket: Option<Socket>,
    dscp: Dscp,
}

impl Marks {
    /// The VM that leaves by this connection runs.
    pub fn of(connection: &TcpStream, dscp: Dscp) -> io::Result<Self> {
        if dscp == Dscp::default() {
            return Ok(Self { socket: None, dscp });
        }
        let socket = SockRef::from(connection).try_clone()?;
        mark(&socket, dscp.pages)?;
        Ok(Self { socket: Some(socket), dscp })
    }

    /// The VM is stopped from now on. A mark that cannot be set costs time at most.
    pub fn stopped(&self) {
        let _ = self.socket.as_ref().map(|socket| mark(socket, self.dscp.stopped));
    }
}

/// The kernel derives the socket's priority in the host's own queues from it.
fn mark(socket: &Socket, dscp: u8) -> io::Result<()> {
    let class = u32::from(dscp) << 2;
    if socket.local_addr()?.is_ipv6() {
        socket.set_tclass_v6(class)
    } else {
        socket.set_tos_v4(class)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[test]
    fn what_is_no_code_point_is_refused() {
        let read = |text| serde_json::from_str::<Dscp>(text);
        assert_eq!(read(r#"{"pages": 63}"#).unwrap(), Dscp { pages: 63, stopped: 0 });
        let error = read(r#"{"stopped": 64}"#).unwrap_err().to_string();
        assert!(error.contains("64 is not a DSCP"), "{error}");
    }

    #[tokio::test]
    async fn packets_of_stopped_vms_have_a_mark_of_their_own() {
        for (address, is_v6) in [("127.0.0.1:0", false), ("[::1]:0", true)] {
            let listener = match TcpListener::bind(address).await {
                Err(_) if is_v6 => continue,
                listener => listener.unwrap(),
            };
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let marked = || {
                let socket = SockRef::from(&stream);
                if is_v6 { socket.tclass_v6().unwrap() } else { socket.tos_v4().unwrap() }
            };
            let marks = Marks::of(&stream, Dscp { pages: 8, stopped: 46 }).unwrap();
            assert_eq!(marked(), 8 << 2);
            marks.stopped();
            assert_eq!(marked(), 46 << 2);
        }
    }
}

//! Samples the link under a connection. The kernel's figures depend little on when the agents and
//! QEMUs get a core.

use std::io;
use std::net::{SocketAddr, TcpStream};

use socket2::SockRef;

use super::bypass::{FREE_UNSENT_BYTES, Sample};
use crate::conn::UNSENT_MAX;
use crate::tcp_diag::{Delivery, TcpDiag};

/// Fewer bytes show the link's delay, not its rate.
const SAMPLE_BYTES: u64 = 32 << 10;
/// More than a receiver leaves unacknowledged by itself.
const BACKLOG_BYTES: u32 = 192 << 10;
/// The rates of a full link differ by less than this factor.
const STEADY: f64 = 1.5;

pub(super) struct Gauge {
    socket: TcpStream,
    ends: (SocketAddr, SocketAddr),
    diag: TcpDiag,
    acked_bytes: u64,
    rate: f64,
    is_free: bool,
}

impl Gauge {
    pub fn new(socket: TcpStream) -> io::Result<Self> {
        let ends = (socket.local_addr()?, socket.peer_addr()?);
        Ok(Self { socket, ends, diag: TcpDiag::open()?, acked_bytes: 0, rate: 0.0, is_free: false })
    }

    /// Also sizes the socket's queue for a link that `is_free`, or not.
    pub fn sample(&mut self, is_free: bool) -> io::Result<Option<Sample>> {
        if std::mem::replace(&mut self.is_free, is_free) != is_free {
            let unsent = if is_free { FREE_UNSENT_BYTES } else { UNSENT_MAX };
            SockRef::from(&self.socket).set_tcp_notsent_lowat(unsent)?;
        }
        let Delivery { acked_bytes, unacked_bytes, round_trip, mut rate, mut is_app_limited } =
            self.diag.delivery(self.ends.0, self.ends.1)?;
        let bytes = acked_bytes.saturating_sub(self.acked_bytes);
        if bytes < SAMPLE_BYTES {
            return Ok(None);
        }
        // While the sender limits it, the kernel keeps its highest rate, even if the link has filled.
        let of_backlog = f64::from(unacked_bytes) / round_trip.as_secs_f64();
        if is_app_limited && unacked_bytes >= BACKLOG_BYTES && of_backlog < rate {
            rate = of_backlog;
            is_app_limited = false;
        }
        let before = std::mem::replace(&mut self.rate, rate);
        let is_steady =
            !is_app_limited && rate != before && (before / STEADY..before * STEADY).contains(&rate);
        let is_first = std::mem::replace(&mut self.acked_bytes, acked_bytes) == 0;
        Ok(Some(Sample { bytes, rate, is_app_limited, is_steady, is_first }))
    }
}

//! Samples the link under a connection.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::time::Instant;

use socket2::SockRef;

use super::bypass::{FREE_UNSENT_BYTES, Sample};
use crate::conn::UNSENT_MAX;
use crate::tcp_diag::{Delivery, TcpDiag};

/// Fewer bytes show the link's delay, not its rate.
const SAMPLE_BYTES: u64 = 32 << 10;
/// Several bursts of a shaper.
const SUSTAINED_BYTES: u64 = 1 << 20;

pub(super) struct Gauge {
    socket: TcpStream,
    ends: (SocketAddr, SocketAddr),
    diag: TcpDiag,
    acked_bytes: u64,
    /// When so many bytes were acknowledged.
    history: VecDeque<(Instant, u64)>,
    is_free: bool,
}

impl Gauge {
    pub fn new(socket: TcpStream) -> io::Result<Self> {
        let ends = (socket.local_addr()?, socket.peer_addr()?);
        Ok(Self {
            socket,
            ends,
            diag: TcpDiag::open()?,
            acked_bytes: 0,
            history: VecDeque::new(),
            is_free: false,
        })
    }

    /// Also sizes the socket's queue for a link that `is_free`, or not.
    pub fn sample(&mut self, is_free: bool) -> io::Result<Option<Sample>> {
        if std::mem::replace(&mut self.is_free, is_free) != is_free {
            let unsent = if is_free { FREE_UNSENT_BYTES } else { UNSENT_MAX };
            SockRef::from(&self.socket).set_tcp_notsent_lowat(unsent)?;
        }
        let Delivery { acked_bytes, rate, is_app_limited } =
            self.diag.delivery(self.ends.0, self.ends.1)?;
        let bytes = acked_bytes.saturating_sub(self.acked_bytes);
        if bytes < SAMPLE_BYTES {
            return Ok(None);
        }
        let is_old = |(_, then): &&(Instant, u64)| acked_bytes - then >= SUSTAINED_BYTES;
        while self.history.get(1).filter(is_old).is_some() {
            self.history.pop_front();
        }
        let oldest = self.history.front().filter(is_old);
        let sustained =
            oldest.map(|(at, then)| (acked_bytes - then) as f64 / at.elapsed().as_secs_f64());
        self.history.push_back((Instant::now(), acked_bytes));
        // While the sender limits it, the kernel keeps the rate of its best burst.
        let full = (!is_app_limited).then_some(rate);
        let is_first = std::mem::replace(&mut self.acked_bytes, acked_bytes) == 0;
        Ok(Some(Sample { bytes, full, sustained, is_first }))
    }
}

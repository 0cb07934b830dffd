//! The carrier's sockets towards QEMUs.

use std::io;
use std::net::{IpAddr, SocketAddr};

use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::rules::MARK;
use crate::vm::foreign::UNPACED;

/// What waits in sockets is part of the downtime, and hides from QEMU how slowly it is read.
pub(super) const UNSENT_BYTES: u32 = 32 << 10;
const UNREAD_BYTES: u32 = 64 << 10;
/// With loopback's own segments so small a window would wait for delayed acknowledgements.
const SEGMENT_BYTES: u32 = 16 << 10;

fn socket(ip: IpAddr) -> io::Result<TcpSocket> {
    let socket = if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_nodelay(true).map(|()| socket)
}

pub(super) fn listen(loopback: IpAddr) -> io::Result<TcpListener> {
    let socket = socket(loopback)?;
    socket.set_recv_buffer_size(UNREAD_BYTES)?;
    SockRef::from(&socket).set_tcp_mss(SEGMENT_BYTES)?;
    socket.bind((loopback, 0).into())?;
    socket.listen(256)
}

/// Where a diverted connection was going; none if it was not diverted.
pub(super) fn destination(stream: &TcpStream) -> Option<SocketAddr> {
    let socket = SockRef::from(stream);
    let original = if stream.local_addr().ok()?.is_ipv4() {
        socket.original_dst_v4()
    } else {
        socket.original_dst_v6()
    };
    let original = original.ok()?.as_socket()?;
    (!original.ip().is_loopback()).then(|| SocketAddr::new(original.ip(), original.port()))
}

/// A connection that is not diverted.
pub(super) async fn connect(to: SocketAddr) -> io::Result<TcpStream> {
    connect_by(socket(to.ip())?, to).await
}

/// Like [`connect`], to a QEMU of this host.
pub(super) async fn connect_here(to: SocketAddr) -> io::Result<TcpStream> {
    let socket = socket(to.ip())?;
    SockRef::from(&socket).set_tcp_congestion(UNPACED)?;
    connect_by(socket, to).await
}

async fn connect_by(socket: TcpSocket, to: SocketAddr) -> io::Result<TcpStream> {
    SockRef::from(&socket).set_mark(MARK)?;
    SockRef::from(&socket).set_tcp_notsent_lowat(4 * UNSENT_BYTES)?;
    socket.connect(to).await
}

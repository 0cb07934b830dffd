//! What the kernel knows of TCP sockets, by `sock_diag(7)`. Reading `/proc/net/tcp` takes
//! milliseconds, even if it is empty.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};

use nix::libc;
use socket2::{Domain, Socket, Type};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_INFO: u16 = 2;
/// Sets of states.
const LISTENING: u32 = 1 << 10;
const CONNECTED: u32 = 0xfff & !LISTENING;
/// Size of `nlmsghdr`.
const HEADER: usize = 16;
/// The length of `inet_diag_msg`, which attributes follow.
const MESSAGE: usize = 72;
/// The kernel fits the parts of a list to this.
const DATAGRAM: usize = 8 << 10;

/// From `tcp_info`.
#[derive(Clone, Copy, Debug)]
pub struct Delivery {
    pub acked_bytes: u64,
    /// Bytes per second, by the latest acknowledgements.
    pub rate: f64,
    /// The sender had too little to fill the link.
    pub is_app_limited: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpSocket {
    pub local: IpAddr,
    pub peer: IpAddr,
    pub uid: u32,
    /// 0 if it was closed.
    pub inode: u64,
}

#[derive(Clone, Copy, Debug)]
pub enum Port {
    ListeningOn(u16),
    ConnectedTo(u16),
}

#[derive(Debug)]
pub struct TcpDiag(Socket);

impl TcpDiag {
    pub fn open() -> io::Result<Self> {
        let protocol = Some(libc::NETLINK_SOCK_DIAG.into());
        // The kernel answers within the calls.
        Socket::new(libc::AF_NETLINK.into(), Type::DGRAM.nonblocking(), protocol).map(Self)
    }

    pub fn delivery(&self, local: SocketAddr, peer: SocketAddr) -> io::Result<Delivery> {
        self.ask(0, u32::MAX, [local, peer])?;
        let mut datagram = [0; DATAGRAM];
        let len = (&self.0).read(&mut datagram)?;
        let (message, _) = message(&datagram[..len])?.ok_or(io::ErrorKind::NotFound)?;
        let mut at = MESSAGE;
        while u16::from_ne_bytes(field(message, at + 2)?) != INET_DIAG_INFO {
            at += usize::from(u16::from_ne_bytes(field(message, at)?)).max(4).next_multiple_of(4);
        }
        let info = &message[at + 4..];
        Ok(Delivery {
            acked_bytes: u64::from_ne_bytes(field(info, 120)?),
            rate: u64::from_ne_bytes(field(info, 160)?) as f64,
            is_app_limited: info[7] & 1 == 1,
        })
    }

    pub fn sockets(&self, port: Port) -> io::Result<Vec<TcpSocket>> {
        let (states, ports) = match port {
            Port::ListeningOn(port) => (LISTENING, [port, 0]),
            Port::ConnectedTo(port) => (CONNECTED, [0, port]),
        };
        let mut found = Vec::new();
        let mut datagram = [0; DATAGRAM];
        'families: for any in [IpAddr::from([0_u8; 4]), IpAddr::from([0_u8; 16])] {
            self.ask(libc::NLM_F_DUMP, states, ports.map(|port| SocketAddr::new(any, port)))?;
            loop {
                let len = (&self.0).read(&mut datagram)?;
                let mut rest = &datagram[..len];
                while !rest.is_empty() {
                    let Some((one, more)) = message(rest)? else { continue 'families };
                    let address = |at| match any {
                        IpAddr::V4(_) => field::<4>(one, at).map(IpAddr::from),
                        IpAddr::V6(_) => field::<16>(one, at).map(IpAddr::from),
                    };
                    found.push(TcpSocket {
                        local: address(8)?,
                        peer: address(24)?,
                        uid: u32::from_ne_bytes(field(one, 64)?),
                        inode: u32::from_ne_bytes(field(one, 68)?).into(),
                    });
                    rest = more;
                }
            }
        }
        Ok(found)
    }

    /// Sends an `inet_diag_req_v2`.
    fn ask(&self, flags: i32, states: u32, ends: [SocketAddr; 2]) -> io::Result<()> {
        let family = i32::from(Domain::for_address(ends[0])) as u8;
        let mut request = (HEADER as u32 + 56).to_ne_bytes().to_vec();
        request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
        request.extend(((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes());
        request.resize(HEADER, 0);
        request.extend([family, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_INFO - 1), 0]);
        request.extend(states.to_ne_bytes());
        request.extend(ends.iter().flat_map(|end| end.port().to_be_bytes()));
        for end in ends {
            request.extend(match end.ip() {
                IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
                IpAddr::V6(ip) => ip.octets(),
            });
        }
        // Any interface, and no cookie.
        request.extend([0, u32::MAX, u32::MAX].into_iter().flat_map(u32::to_ne_bytes));
        self.0.send(&request).map(drop)
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> io::Result<[u8; N]> {
    let field = bytes.get(at..).and_then(|rest| rest.first_chunk());
    field.copied().ok_or_else(|| io::Error::other("the kernel's answer is too short"))
}

/// The payload of the first message, and what follows it. None at the end of a list.
fn message(bytes: &[u8]) -> io::Result<Option<(&[u8], &[u8])>> {
    if u16::from_ne_bytes(field(bytes, 4)?) != SOCK_DIAG_BY_FAMILY {
        return match i32::from_ne_bytes(field(bytes, HEADER)?) {
            0 => Ok(None),
            code => Err(io::Error::from_raw_os_error(-code)),
        };
    }
    let len = u32::from_ne_bytes(field(bytes, 0)?) as usize;
    let payload = bytes.get(HEADER..len).ok_or(io::ErrorKind::InvalidData)?;
    Ok(Some((payload, &bytes[len..])))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn it_finds_a_listener_and_what_a_connection_has_delivered() {
        let diag = TcpDiag::open().unwrap();
        let old = TcpListener::bind("127.0.0.1:0").unwrap();
        for listener in [old].into_iter().chain(TcpListener::bind("[::1]:0")) {
            let to = listener.local_addr().unwrap();
            let inode = rustix::fs::fstat(&listener).unwrap().st_ino;
            let listeners = diag.sockets(Port::ListeningOn(to.port())).unwrap();
            assert!(listeners.iter().any(|it| it.local == to.ip() && it.inode == inode));
            assert_eq!(diag.sockets(Port::ListeningOn(1)).unwrap(), []);
            let mut near = TcpStream::connect(to).unwrap();
            let mut far = listener.accept().unwrap().0;
            let inode = rustix::fs::fstat(&near).unwrap().st_ino;
            let uid = rustix::process::geteuid().as_raw();
            let caller = TcpSocket { local: to.ip(), peer: to.ip(), uid, inode };
            assert!(diag.sockets(Port::ConnectedTo(to.port())).unwrap().contains(&caller));
            assert_eq!(diag.sockets(Port::ConnectedTo(1)).unwrap(), []);
            near.write_all(&[0; 999]).unwrap();
            far.read_exact(&mut [0; 999]).unwrap();
            far.write_all(&[0]).unwrap();
            near.read_exact(&mut [0]).unwrap();
            // With the SYN.
            assert_eq!(diag.delivery(near.local_addr().unwrap(), to).unwrap().acked_bytes, 1000);
        }
    }
}

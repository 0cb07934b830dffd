//! QEMUs that a manager runs in this host's network, found by their sockets. All of it blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{OwnedFd, RawFd};
use std::time::Duration;

use procfs::net::{TcpNetEntry, TcpState};
use procfs::{ProcError, ProcResult};
use rackferry_migrator::memory::{GuestMemory, ProcessMemory};
use rackferry_migrator::tcp_diag::{Port, TcpDiag, TcpSocket};
use rackferry_model::name::is_received_name;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use uuid::Uuid;

use super::manager::unmanaged::{are_apart, as_vm, is_qemu, name, runs_no_guest};
use crate::host::process::Process;
use crate::host::storage::disk_identity::place;
use crate::host::storage::open_files::{self, FileKey, OpenFile};

/// For loopback, where the timers of BBR only cost time. Every kernel has it, for every user.
pub const UNPACED: &[u8] = b"reno";
const PROBE: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct ForeignQemu {
    /// Its VM's name at the coordinator: the UUID if it is Nova's.
    pub name: String,
    /// Empty if it has none.
    pub uuid: String,
    /// Who runs it without this host's libvirt, if that is known.
    pub manager: Option<&'static str>,
    /// A libvirt has started it.
    pub is_domain: bool,
    is_here: bool,
    was_incoming: bool,
    process: Process,
    pidfd: OwnedFd,
}

impl ForeignQemu {
    pub fn all() -> ProcResult<Vec<Self>> {
        Ok(Self::of_all_networks()?.into_iter().filter(Self::is_here).collect())
    }

    /// Those that have a UUID, by which their manager names them.
    pub fn by_uuid() -> io::Result<BTreeMap<String, Self>> {
        let all = Self::all().map_err(io::Error::other)?.into_iter();
        let named = all.filter(|it| Uuid::parse_str(&it.uuid).is_ok());
        Ok(named.map(|it| (it.uuid.clone(), it)).collect())
    }

    pub fn of_all_networks() -> ProcResult<Vec<Self>> {
        // Processes end at any time.
        Ok(Process::all()?.into_iter().filter_map(Self::of).collect())
    }

    fn of(process: Process) -> Option<Self> {
        let pid = is_qemu(&process.program_name()).then_some(process.pid())?;
        let pidfd = pidfd_open(Pid::from_raw(pid.cast_signed())?, PidfdFlags::empty()).ok()?;
        let arguments = process.arguments().ok()?;
        let is_here = !are_apart(&process.network().ok(), &Process::own().network().ok());
        let uuid =
            arguments.value("uuid").and_then(|it| Some(Uuid::parse_str(&it).ok()?.to_string()));
        let is_of_nova = arguments.mention(",product=OpenStack");
        let own = name(pid, &arguments);
        let name = uuid
            .clone()
            .filter(|_| is_of_nova)
            .or_else(|| as_vm(&own, uuid.as_deref()))
            .unwrap_or(own);
        let name = if is_received_name(&name) { name } else { format!("QEMU {pid}") };
        let uuid = uuid.unwrap_or_default();
        let was_incoming = arguments.value("incoming").is_some();
        (!runs_no_guest(&arguments)).then_some(Self {
            name,
            uuid,
            manager: super::foreign_managers::of_command(&arguments),
            is_domain: arguments.iter().any(|it| it.starts_with(b"socket,id=charmonitor,")),
            is_here,
            was_incoming,
            process,
            pidfd,
        })
    }

    /// The target of a migration that listens at this address.
    pub fn listening(at: SocketAddr) -> ProcResult<Option<Self>> {
        let listens =
            |it: &TcpSocket| it.local.is_unspecified() || it.local.to_canonical() == at.ip();
        let sockets = sockets(Port::ListeningOn(at.port()))?;
        let inodes = sockets.into_iter().filter(listens).map(|it| it.inode).collect();
        Ok(Self::all()?
            .into_iter()
            .find(|qemu| qemu.was_incoming && !qemu.descriptors(&inodes).is_empty()))
    }

    /// QEMU runs in this network namespace.
    pub fn is_here(&self) -> bool {
        self.is_here
    }

    pub fn swapped_bytes(&self) -> ProcResult<u64> {
        Ok(self.process.status()?.vmswap.unwrap_or(0) << 10)
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// The image files that it writes, and that no other host reaches. QEMU locks images, but no file
    /// that holds a guest's memory. Their links in `/proc` also lead into a container.
    pub fn local_images(&self) -> io::Result<Vec<OpenFile>> {
        let mut images: Vec<OpenFile> = Vec::new();
        for file in open_files::of_process(self.pid())? {
            let is_image =
                file.is_written && file.is_locked && matches!(file.key, FileKey::File { .. });
            let is_new = images.iter().all(|known| known.name != file.name);
            if is_image && is_new && !place(&file.link)?.is_shared() {
                images.push(file);
            }
        }
        Ok(images)
    }

    fn descriptors(&self, inodes: &BTreeSet<u64>) -> Vec<RawFd> {
        let all = self.process.descriptors().into_iter().flatten();
        all.filter(|it| it.socket().is_some_and(|inode| inodes.contains(&inode)))
            .map(|it| it.number)
            .collect()
    }

    /// Its sockets to this address then take only so many unsent bytes. They also probe their peer:
    /// the last packet of a dead agent can be lost, and a paused QEMU would wait for ever.
    pub fn tune_sockets(&self, callers: &Callers, bytes: u32) -> io::Result<()> {
        self.descriptors(&callers.all).into_iter().try_for_each(|number| {
            let socket = pidfd_getfd(&self.pidfd, number, PidfdGetfdFlags::empty())?;
            let socket = socket2::SockRef::from(&socket);
            let probes = socket2::TcpKeepalive::new().with_time(PROBE).with_interval(PROBE);
            socket.set_tcp_keepalive(&probes)?;
            socket.set_tcp_congestion(UNPACED)?;
            socket.set_tcp_notsent_lowat(bytes)
        })
    }

    pub fn memory(&self) -> anyhow::Result<GuestMemory> {
        Ok(GuestMemory::Process(ProcessMemory::open_all(self.pid(), self.pidfd.try_clone()?)?))
    }

    pub async fn ended(&self) -> io::Result<()> {
        rackferry_migrator::socket::readable(self.pidfd.try_clone()?)?.readable().await.map(drop)
    }
}

/// The sockets that are connected to an address. Their own ports identify nothing: NAT may rewrite
/// them.
#[derive(Debug)]
pub struct Callers {
    all: BTreeSet<u64>,
    unprivileged: BTreeSet<u64>,
}

impl Callers {
    pub fn to(address: SocketAddr) -> ProcResult<Self> {
        let mut sockets = sockets(Port::ConnectedTo(address.port()))?;
        sockets.retain(|it| it.inode != 0 && it.peer.to_canonical() == address.ip());
        let unprivileged = sockets.iter().filter(|it| it.uid != 0).map(|it| it.inode).collect();
        Ok(Self { all: sockets.iter().map(|it| it.inode).collect(), unprivileged })
    }

    /// None while libvirt has not handed its connection over.
    pub fn qemu(&self) -> ProcResult<Option<ForeignQemu>> {
        Ok(ForeignQemu::all()?.into_iter().find(|qemu| !qemu.descriptors(&self.all).is_empty()))
    }

    /// Each is root's, or belongs to the QEMU with this UUID.
    pub fn are_of(&self, uuid: &str) -> ProcResult<bool> {
        let has_all = |qemu: ForeignQemu| {
            qemu.uuid == uuid
                && qemu.descriptors(&self.unprivileged).len() >= self.unprivileged.len()
        };
        Ok(!self.all.is_empty()
            && (self.unprivileged.is_empty() || self.qemu()?.is_some_and(has_all)))
    }
}

fn sockets(port: Port) -> ProcResult<Vec<TcpSocket>> {
    // A kernel without `tcp_diag` gives the same answer more slowly. The carrier reports that lack.
    if let Ok(all) = TcpDiag::open().and_then(|diag| diag.sockets(port)) {
        return Ok(all);
    }
    let mut all = procfs::net::tcp()?;
    match procfs::net::tcp6() {
        Err(ProcError::NotFound(_)) => {}
        more => all.extend(more?),
    }
    all.retain(|it| match port {
        Port::ListeningOn(port) => it.state == TcpState::Listen && it.local_address.port() == port,
        Port::ConnectedTo(port) => it.remote_address.port() == port,
    });
    let socket = |it: &TcpNetEntry| TcpSocket {
        local: it.local_address.ip(),
        peer: it.remote_address.ip(),
        uid: it.uid,
        inode: it.inode,
    };
    Ok(all.iter().map(socket).collect())
}

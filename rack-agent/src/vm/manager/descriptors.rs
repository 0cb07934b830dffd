//! File descriptors for QEMU: its user has no access to the host's files, so the agent opens them
//! after checking the host's policy. QEMU finds each under the number that it has here; the numbers
//! go into its arguments.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::try_join_all;
use rackferry_migrator::memory::MemoryFile;
use rustix::fs::{MemfdFlags, Mode, OFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tracing::warn;
use tun_rs::{DeviceBuilder, Layer};

use crate::disks::unfinished;
use crate::host::own_path;
use crate::host::storage::Storage;
use crate::host::storage::image::{Base, is_qcow2, relative_base};
use crate::host::storage::shared::SharedFile;
use crate::policy::{Policy, folder_beneath, open_beneath};
use crate::spec::{Boot, Descriptors, Disk, DiskFormat, Firmware, OpenDisk, Serial, VmSpec};
use crate::vm::state_dir::at;
use crate::vm::{VmDir, VmError};

/// Longest kernel or initrd that is copied.
const COPY_BYTES_MAX: u64 = 1 << 30;
/// Opening, and copying, may take longer than a look at storage: the policy has looked at the same
/// files before.
const OPEN_LIMIT: Duration = Duration::from_secs(10);

/// The descriptors, and their numbers; they are open until this is dropped.
#[derive(Debug, Default)]
pub(super) struct Opened {
    pub(super) numbers: Descriptors,
    pub(super) all: Vec<OwnedFd>,
}

impl Opened {
    /// Opens everything that a QEMU of this spec needs. Storage may not answer: within its limits.
    /// Tap devices that are not there are made for a VM that starts: one that arrives would lose
    /// its network. A backup `arrives` with its copies of shared images. Cancel safe.
    pub(super) async fn of(
        spec: &VmSpec,
        dir: &VmDir,
        memory: Option<&MemoryFile>,
        log: &File,
        storage: &Storage,
        policy: &Policy,
        arrives: Option<&[SharedFile]>,
    ) -> Result<Self, VmError> {
        let (incoming, shared) = (arrives.is_some(), arrives.unwrap_or_default());
        let copied = &dir.copies().disks();
        let opening = Opening { vm: spec.name(), storage, policy, incoming, copied, shared };
        let mut opened = Self::default();
        let qmp = dir.qmp_socket();
        opened.numbers.qmp = opened.keep(bind(&qmp).map_err(at(&qmp))?);
        if let Some(memory) = memory.map(MemoryFile::proc_path) {
            // Opened anew: flags of the agent's own descriptor are not QEMU's to set.
            let again = File::options().read(true).write(true).open(&memory);
            opened.numbers.memory = Some(opened.keep(again.map_err(at(&memory))?));
        }
        opened.numbers.log = opened.keep(log.try_clone().map_err(at(dir.path()))?);
        if let Some(serial) = opening.serial(spec.serial(), dir.path()).await? {
            opened.numbers.serial = Some(opened.keep(serial));
        }
        if spec.has_group_port() {
            let socket = dir.group_socket();
            opened.numbers.group = Some(opened.keep(bind(&socket).map_err(at(&socket))?));
        }
        if let Some(Boot { kernel, initrd, .. }) = spec.boot_files() {
            let kernel = opened.keep(opening.readable(kernel).await?);
            let initrd = match initrd {
                Some(initrd) => Some(opened.keep(opening.readable(initrd).await?)),
                None => None,
            };
            opened.numbers.boot = Some((kernel, initrd));
        }
        for firmware in spec.firmware() {
            let file = opened.keep(opening.firmware(&firmware).await?);
            opened.numbers.firmware.push(file);
        }
        let policy = policy.for_firmware();
        let firmware = Opening { policy: &policy, ..opening };
        let flash = spec.flash().iter().map(|disk| match disk.readonly {
            true => firmware.disk(disk),
            false => opening.disk(disk),
        });
        opened.numbers.flash = opened.keep_disks(try_join_all(flash).await?);
        let disks = spec.disks().iter().map(|disk| opening.disk(disk));
        opened.numbers.disks = opened.keep_disks(try_join_all(disks).await?);
        for nic in spec.nics() {
            let queues = opening.tap(&nic.tap, *nic.queues.get_ref(), !incoming)?;
            let queues = queues.into_iter().map(|queue| opened.keep(queue)).collect();
            opened.numbers.taps.push(queues);
        }
        Ok(opened)
    }

    fn keep_disks(&mut self, disks: Vec<DiskFiles>) -> Vec<OpenDisk> {
        let mut keep = |disk: DiskFiles| {
            let read = self.keep(disk.read);
            let write = disk.write.map(|fd| self.keep(fd));
            OpenDisk {
                read,
                write,
                is_device: disk.is_device,
                discards: disk.discards,
                base: disk.base,
            }
        };
        disks.into_iter().map(&mut keep).collect()
    }

    fn keep(&mut self, fd: impl Into<OwnedFd>) -> RawFd {
        let fd = fd.into();
        let number = fd.as_raw_fd();
        self.all.push(fd);
        number
    }
}

/// Files that a spec names are opened by the host's policy. Folders of firmware, and files of most
/// further arguments, are not: QEMU opens them, as a user without rights.
struct Opening<'a> {
    vm: &'a str,
    storage: &'a Storage,
    policy: &'a Policy,
    incoming: bool,
    /// Disks whose images do not have their names yet.
    copied: &'a [PathBuf],
    shared: &'a [SharedFile],
}

struct DiskFiles {
    read: File,
    write: Option<File>,
    is_device: bool,
    discards: bool,
    base: Option<Base>,
}

impl Opening<'_> {
    async fn ask<T: Send + 'static>(
        &self,
        path: &Path,
        call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, VmError> {
        let asked = self.storage.ask_within(OPEN_LIMIT, path, call).await;
        asked.map_err(|source| VmError::Open {
            name: self.vm.to_owned(),
            path: path.to_owned(),
            source,
        })
    }

    async fn disk(&self, disk: &Disk) -> Result<DiskFiles, VmError> {
        let writable = !disk.readonly;
        let policy = self.policy.clone();
        let is_chained = disk.format() == DiskFormat::Qcow2;
        // One that arrives runs with it already.
        let may_be_mistaken = disk.format.is_none() && !self.incoming;
        let is_copied = self.copied.contains(&disk.path);
        // Else the mirror of QEMU 10.0 fills the holes.
        let discards = is_copied && disk.format() == DiskFormat::Raw;
        let copy = self.shared.iter().find(|it| it.path == disk.path).map(SharedFile::copy_path);
        let open = move |path: &Path| {
            let open = |flags| policy.open(copy.as_deref().unwrap_or(path), flags, Mode::empty());
            let read = open(OFlags::RDONLY)?;
            let write = writable.then(|| open(OFlags::RDWR)).transpose()?;
            let is_device = read.metadata()?.file_type().is_block_device();
            if may_be_mistaken && is_qcow2(&read)? {
                let why = "it is a qcow2 image: add format = \"qcow2\" to this disk in the spec (or \"raw\", if the guest is to \
                           see the image itself)";
                return Err(io::Error::new(io::ErrorKind::InvalidData, why));
            }
            let base = if is_chained { relative_base(&read, path)? } else { None };
            Ok(DiskFiles { read, write, is_device, discards, base })
        };
        let path = if is_copied { unfinished(&disk.path) } else { disk.path.clone() };
        self.ask(&path, open).await
    }

    async fn serial(&self, serial: &Serial, dir: &Path) -> Result<Option<OwnedFd>, VmError> {
        let (Serial::File(path) | Serial::Unix(path)) = serial else { return Ok(None) };
        // A relative path lies in the VM's own folder, part of which is QEMU's user's to write to.
        let own = path.is_relative().then(|| (dir.to_owned(), path.clone()));
        let policy = self.policy.clone();
        let whole = dir.join(path);
        if let Serial::Unix(_) = serial {
            let bind = move |whole: &Path| {
                let (folder, name) = match own {
                    Some((dir, path)) => folder_beneath(&dir, &path)?,
                    None => policy.open_folder(whole)?,
                };
                // By the folder that was looked at: no link replaces, or makes, a socket elsewhere.
                bind(&own_path(folder.as_raw_fd()).join(name))
            };
            return self.ask(&whole, bind).await.map(Some);
        }
        let open = move |whole: &Path| {
            // Appending keeps what another QEMU of this VM has written.
            let flags = OFlags::CREATE | OFlags::APPEND | OFlags::WRONLY;
            let mode = Mode::RUSR | Mode::WUSR;
            match own {
                Some((dir, path)) => open_beneath(&dir, &path, flags, mode),
                None => policy.open(whole, flags, mode),
            }
        };
        Ok(Some(self.ask(&whole, open).await?.into()))
    }

    /// Flash is opened again, by the number of its descriptor: whether QEMU's user may write to it,
    /// the kernel says.
    async fn firmware(&self, firmware: &Firmware<'_>) -> Result<File, VmError> {
        let policy = self.policy.for_firmware();
        if !firmware.is_flash {
            return Opening { policy: &policy, ..*self }.readable(&firmware.path).await;
        }
        let open = move |path: &Path| policy.open(path, OFlags::PATH, Mode::empty());
        self.ask(&firmware.path, open).await
    }

    /// A file that QEMU opens again, by the number of its descriptor: the kernel then asks whether
    /// QEMU's user may read it.
    async fn readable(&self, path: &Path) -> Result<File, VmError> {
        let policy = self.policy.clone();
        self.ask(path, move |path| {
            let file = policy.open(path, OFlags::RDONLY, Mode::empty())?;
            let others_read = file.metadata()?.mode() & 0o004 != 0;
            if others_read { Ok(file) } else { copied(file) }
        })
        .await
    }

    fn tap(&self, name: &str, queues: u16, make: bool) -> Result<Vec<OwnedFd>, VmError> {
        open_tap(name, queues, make).map_err(|source| VmError::Tap {
            name: self.vm.to_owned(),
            tap: name.to_owned(),
            source,
        })
    }
}

/// Copies a file into memory that any user may read who is given it.
fn copied(file: File) -> io::Result<File> {
    let bytes = file.metadata()?.len();
    if bytes > COPY_BYTES_MAX {
        let why = format!(
            "only root can read it, and with {bytes} bytes it is too large to copy: chmod o+r"
        );
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    let memfd = memfd_create("rackferry-boot", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    let mut copy = File::from(memfd);
    io::copy(&mut io::Read::take(file, COPY_BYTES_MAX), &mut copy)?;
    fcntl_add_seals(
        &copy,
        SealFlags::SHRINK | SealFlags::GROW | SealFlags::WRITE | SealFlags::SEAL,
    )?;
    Ok(copy)
}

/// A socket with this name on which QEMU will listen. One that an earlier QEMU has left is
/// replaced.
fn bind(path: &Path) -> io::Result<OwnedFd> {
    if fs::symlink_metadata(path).is_ok_and(|about| about.file_type().is_socket()) {
        fs::remove_file(path)?;
    }
    let family = AddressFamily::UNIX;
    let kind = SocketType::STREAM;
    let socket = rustix::net::socket_with(family, kind, SocketFlags::CLOEXEC, None)?;
    rustix::net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket)
}

/// Opens a tap device as QEMU itself would: with headers that tell of offloads, which a VM that
/// arrives may want. Its owner and the device's state stay as they are. One that the kernel makes
/// ends with the VM.
fn open_tap(name: &str, queues: u16, make: bool) -> io::Result<Vec<OwnedFd>> {
    use rustix::net::{netdevice, socket};
    let any = socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    let has_queues = match netdevice::name_to_index(&any, name) {
        Err(rustix::io::Errno::NODEV) if make => {
            warn!(
                tap = name,
                "the tap device did not exist and was created; it is not connected to a network yet"
            );
            queues > 1
        }
        // The kernel takes a device only as it was made.
        found => found.map_err(io::Error::from).and_then(|_| has_queues(name))?,
    };
    if queues > 1 && !has_queues {
        let why = format!("it has one queue, not {queues}: create it with `multi_queue`");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    let open = |_| {
        let device = DeviceBuilder::default().name(name).layer(Layer::L2).offload(true);
        device.multi_queue(has_queues).build_sync()?.as_fd().try_clone_to_owned()
    };
    (0..queues).map(open).collect()
}

/// Whether a tap device was made for several queues.
fn has_queues(name: &str) -> io::Result<bool> {
    const IFF_MULTI_QUEUE: u32 = 0x100;
    let flags = fs::read_to_string(format!("/sys/class/net/{name}/tun_flags"))?;
    let flags = u32::from_str_radix(flags.trim().trim_start_matches("0x"), 16);
    Ok(flags.map_err(io::Error::other)? & IFF_MULTI_QUEUE != 0)
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[tokio::test]
    async fn what_root_alone_may_read_is_copied_and_the_rest_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("vmlinuz");
        fs::write(&path, "kernel").unwrap();
        let storage = Storage::default();
        let policy = Policy { paths: vec![folder.path().to_owned()], ..Policy::default() };
        let opening = Opening {
            vm: "web",
            storage: &storage,
            policy: &policy,
            incoming: false,
            copied: &[],
            shared: &[],
        };
        for (mode, is_copied) in [(0o644, false), (0o600, true), (0o640, true)] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let file = opening.readable(&path).await.unwrap();
            let is_other = file.metadata().unwrap().ino() != fs::metadata(&path).unwrap().ino();
            assert_eq!(is_other, is_copied, "{mode:o}");
            let mut content = String::new();
            let again = File::open(own_path(file.as_raw_fd()));
            again.unwrap().read_to_string(&mut content).unwrap();
            assert_eq!(content, "kernel");
            assert!(file.metadata().unwrap().mode() & 0o004 != 0, "others may read it");
        }
        let absent = opening.readable(&folder.path().join("absent")).await.unwrap_err();
        assert!(absent.to_string().contains("absent"), "{absent}");
    }

    #[tokio::test]
    async fn a_qcow2_image_is_not_taken_for_plain_bytes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web.img");
        fs::write(&path, b"QFI\xfb and more").unwrap();
        let storage = Storage::default();
        let policy = Policy { paths: vec![folder.path().to_owned()], ..Policy::default() };
        for (format, incoming, opens) in [
            (None, false, false),
            (None, true, true),
            (Some(DiskFormat::Raw), false, true),
            (Some(DiskFormat::Qcow2), false, true),
        ] {
            let opening = Opening {
                vm: "web",
                storage: &storage,
                policy: &policy,
                incoming,
                copied: &[],
                shared: &[],
            };
            let disk = Disk { path: path.clone(), format, readonly: true };
            let opened = opening.disk(&disk).await;
            assert_eq!(opened.is_ok(), opens, "{format:?}, arriving: {incoming}");
        }
    }

    #[tokio::test]
    async fn a_serial_port_is_not_made_where_a_link_leads() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let (own, shared, others) = (root.join("own"), root.join("shared"), root.join("others"));
        for folder in [&own, &shared, &others] {
            fs::create_dir(folder).unwrap();
        }
        let _monitor = UnixListener::bind(others.join("qmp.sock")).unwrap();
        for folder in [&own, &shared] {
            symlink(&others, folder.join("link")).unwrap();
            symlink(others.join("new"), folder.join("new")).unwrap();
        }
        let storage = Storage::default();
        let policy = Policy { paths: vec![shared.clone()], ..Policy::default() };
        let opening = Opening {
            vm: "web",
            storage: &storage,
            policy: &policy,
            incoming: false,
            copied: &[],
            shared: &[],
        };
        for folder in [Path::new(""), &shared] {
            for bad in
                [Serial::Unix(folder.join("link/qmp.sock")), Serial::File(folder.join("new"))]
            {
                opening.serial(&bad, &own).await.unwrap_err();
            }
            let port = folder.join("port.sock");
            // The second replaces the first.
            for _ in 0..2 {
                let socket = opening.serial(&Serial::Unix(port.clone()), &own).await.unwrap();
                rustix::net::listen(socket.unwrap(), 1).unwrap();
                assert!(own.join(&port).exists());
            }
            let log = Serial::File(folder.join("port.log"));
            opening.serial(&log, &own).await.unwrap();
        }
        UnixStream::connect(others.join("qmp.sock")).expect("another's socket is as it was");
        assert!(!others.join("new").exists());
    }

    #[test]
    fn a_socket_is_replaced_and_nothing_else_is() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("qmp.sock");
        drop(bind(&path).unwrap());
        bind(&path).unwrap();
        let file = folder.path().join("file");
        fs::write(&file, "mine").unwrap();
        bind(&file).unwrap_err();
        assert_eq!(fs::read_to_string(&file).unwrap(), "mine");
    }

    #[test]
    fn a_tap_that_is_not_there_is_not_made_for_a_vm_that_arrives() {
        let error = open_tap("rf-no-such-tap", 1, false).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::NODEV.raw_os_error()), "{error}");
    }
}

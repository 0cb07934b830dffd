//! A QEMU, and views of its memory and disk that use no code of the replication.

use std::fs::{self, File, Permissions};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::time::Duration;

use rackferry_migrator::qmp::Qmp;
use rackferry_test_support::Daemon;
use rackferry_tests::image;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::OnceCell;

pub const MIB: u64 = 1 << 20;
pub const PAGE: u64 = 4096;
/// For an emulated host, too.
pub const LIMIT: Duration = Duration::from_secs(400);
pub const NOBODY: u32 = 65_534;

/// Without a kernel it stays in its firmware, and the test writes for it.
#[derive(Clone, Debug)]
pub struct Machine {
    pub qemu: image::Qemu,
    pub accel: &'static str,
    pub mib: u64,
    pub disk_mib: u64,
    /// Its disk has `O_DIRECT`.
    pub is_direct: bool,
    /// Its disk has `discard=unmap`.
    pub discards: bool,
    /// `ram` or `memfd`.
    pub backend: &'static str,
    pub more: Vec<String>,
}

impl Default for Machine {
    fn default() -> Self {
        let (qemu, more) = (image::Qemu::V10_0, Vec::new());
        Self {
            qemu,
            accel: "tcg",
            mib: 64,
            disk_mib: 4,
            is_direct: false,
            discards: false,
            backend: "ram",
            more,
        }
    }
}

impl Machine {
    pub fn with(mut self, arguments: &str) -> Self {
        self.more.extend(arguments.split_whitespace().map(String::from));
        self
    }

    pub async fn start(&self) -> Qemu {
        let Self { qemu, accel, mib, backend, .. } = self;
        let folder = tempfile::tempdir().unwrap();
        let disk = File::create(folder.path().join("disk")).unwrap();
        disk.set_len(self.disk_mib * MIB).unwrap();
        disk.set_permissions(Permissions::from_mode(0o666)).unwrap();
        std::os::unix::fs::chown(folder.path(), Some(NOBODY), None).unwrap();
        let has_nodes = self.more.iter().any(|it| it == "-numa");
        let main = if has_nodes { "" } else { ",memory-backend=pc.ram" };
        let direct = if self.is_direct { ",cache.direct=on,file.aio=native" } else { "" };
        let discard = if self.discards { ",discard=unmap" } else { "" };
        // As libvirt opens it.
        let file = "file.filename=disk,file.auto-read-only=on";
        let arguments = format!(
            "-machine pc-q35-7.2{main} -accel {accel}
             -m {mib} -object memory-backend-{backend},id=pc.ram,size={mib}M
             -sandbox on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny
             -serial unix:serial,server=on,wait=off
             -qtest unix:qtest,server=on,wait=off -qtest-log none
             -blockdev raw,node-name=data,file.driver=file,{file}{direct}{discard}
             -device virtio-blk-pci,id=data,drive=data,addr=10"
        );
        let mut command = qemu.command("qmp".as_ref());
        command.args(arguments.split_whitespace()).args(&self.more).current_dir(folder.path());
        // Only root may open KVM here, or lock so much memory.
        if *accel != "kvm" && !self.more.iter().any(|it| it == "mem-lock=on") {
            command.uid(NOBODY).gid(NOBODY);
        }
        let child = Daemon::spawn(&mut command);
        let qmp = Qmp::connect_within(folder.path().join("qmp"), LIMIT / 8).await.unwrap();
        Qemu { child, folder, qmp: qmp.within(LIMIT), bytes: mib * MIB, address: OnceCell::new() }
    }
}

/// While this lives, the host makes huge pages on demand.
pub struct HugePages {
    before: Vec<u8>,
}

impl HugePages {
    const SURPLUS: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB/nr_overcommit_hugepages";

    pub fn allow() -> Self {
        let before = std::fs::read(Self::SURPLUS).unwrap();
        std::fs::write(Self::SURPLUS, "256").unwrap();
        Self { before }
    }
}

impl Drop for HugePages {
    fn drop(&mut self) {
        std::fs::write(Self::SURPLUS, &self.before).unwrap();
    }
}

pub struct Qemu {
    child: Daemon,
    folder: TempDir,
    pub qmp: Qmp,
    pub bytes: u64,
    /// The address of main memory. A quick pause cannot ask for it.
    address: OnceCell<u64>,
}

/// Main memory and the writable disk.
#[derive(Default)]
pub struct Contents(Vec<u8>, Vec<u8>);

impl Qemu {
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn proc(&self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.child.id()).into()
    }

    pub fn process(&self) -> (u32, OwnedFd) {
        let child = &self.child;
        (child.id(), pidfd_open(Pid::from_child(child), PidfdFlags::empty()).unwrap())
    }

    pub fn signal(&self, signal: Signal) {
        pidfd_send_signal(self.process().1, signal).unwrap();
    }

    pub async fn human(&self, command: &str) -> String {
        self.qmp.human(command).await.unwrap()
    }

    /// Runs commands of QEMU's test protocol, which acts like a device. Returns the last answer.
    pub async fn qtest(&self, commands: impl IntoIterator<Item = String>) -> String {
        let mut socket = BufReader::new(UnixStream::connect(self.path("qtest")).await.unwrap());
        let mut answer = String::new();
        for some in Vec::from_iter(commands).chunks(100) {
            socket.write_all((some.join("\n") + "\n").as_bytes()).await.unwrap();
            for _ in some {
                answer.clear();
                socket.read_line(&mut answer).await.unwrap();
                assert!(answer.starts_with("OK"), "{answer}");
            }
        }
        answer
    }

    /// Gives pages contents that differ from each other, and from those of other rounds.
    pub async fn write(&self, pages: impl IntoIterator<Item = u64>, round: u64) {
        let command = |page| format!("writeq {} {}", page * PAGE, round << 32 | page);
        self.qtest(pages.into_iter().map(command)).await;
    }

    /// `how` are options of `qemu-io`'s `write`.
    pub async fn write_disk(&self, how: &str) {
        let command = format!("qemu-io -d data/virtio-backend \"write -q {how}\"");
        assert_eq!(self.human(&command).await, "");
    }

    async fn memory(&self) -> (File, u64) {
        let ask = || async {
            let answer = self.human("gpa2hva 0x100000").await;
            u64::from_str_radix(answer.trim().rsplit("0x").next().unwrap(), 16).unwrap()
        };
        let address = self.address.get_or_init(ask).await;
        (File::open(self.proc("mem")).unwrap(), address - MIB)
    }

    pub async fn copy(&self, Contents(memory, disk): &mut Contents) {
        if memory.is_empty() {
            *memory = vec![0; self.bytes as usize];
        }
        let (file, start) = self.memory().await;
        file.read_exact_at(memory, start).unwrap();
        *disk = fs::read(self.path("disk")).unwrap();
    }

    /// The numbers of pages that differ, in memory and on disk.
    pub async fn differences(&self, Contents(memory, disk): &Contents) -> (usize, usize) {
        let count = |file: File, start: u64, wanted: &[u8]| {
            let mut found = vec![0; 64 * PAGE as usize];
            let parts = (start..).step_by(found.len()).zip(wanted.chunks(found.len()));
            let differing = parts.map(|(at, wanted)| {
                file.read_exact_at(&mut found, at).unwrap();
                let pages = found.chunks(PAGE as usize).zip(wanted.chunks(PAGE as usize));
                pages.filter(|(found, wanted)| found != wanted).count()
            });
            differing.sum()
        };
        let (file, start) = self.memory().await;
        (count(file, start, memory), count(File::open(self.path("disk")).unwrap(), 0, disk))
    }
}

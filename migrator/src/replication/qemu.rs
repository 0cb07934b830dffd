//! The QEMU of a protected VM: whether it can be protected, its pauses and its device state.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use rackferry_migrator_protocol::stream::synthetic;
use rackferry_userfault::{DEVICE, Userfault};
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::task::spawn_blocking;
use tracing::info;

use super::error::ReplicationError::{self, Changed, Refused};
use super::error::{Result, cannot, unfit};
use super::layout::{self, Layout, RamBlock};
use super::quick_pause::Saved;
use super::tracker::Tracker;
use crate::limits::DEVICE_STATE_BYTES;
use crate::memory::ProcessMemory;
use crate::process::Process;
use crate::qmp::{LentFile, Qmp, QmpError, RunState};

/// Nobody migrates a VM within this, so a shorter pause ends without asking QEMU for its state.
const SHORT_PAUSE: Duration = Duration::from_secs(1);
/// Parts of type names. These devices write guest memory past QEMU's page tables, or have state
/// that a checkpoint lacks.
const UNSUPPORTED: [&str; 10] = [
    "vfio",
    "vhost-user",
    "vhost-scsi",
    "vdpa",
    "ivshmem",
    "nvdimm",
    "virtio-pmem",
    "virtio-mem",
    "virtio-9p",
    "passthrough",
];
/// A write to a larger page would cost too much.
const HUGE_PAGE: u64 = 2 << 20;
pub(super) const SAVE: &str = "save the state of the devices";

/// What the backup's QEMU must have too.
#[derive(Debug)]
pub(super) struct Hardware {
    pid: u32,
    blocks: Vec<RamBlock>,
    devices: Vec<(String, String)>,
    /// Devices and sizes of the writable disks.
    disks: Vec<(String, u64)>,
}

impl Hardware {
    /// Refuses a VM that cannot be protected. Changes nothing.
    pub async fn check(qmp: &Qmp, pid: u32) -> Result<Self> {
        if !can_pause(qmp).await? {
            return Err(unfit("it is not running", "resume it"));
        }
        let hardware = Self::of(qmp, pid).await?;
        let network = qmp.human("info network").await? + &qmp.human("info tpm").await?;
        let backends =
            network.split([',', ' ', '\r', '\n']).filter_map(|it| it.strip_prefix("type="));
        let kinds =
            Vec::from_iter(hardware.devices.iter().map(|(_, kind)| &**kind).chain(backends));
        let page_bytes = hardware.blocks.iter().map(|block| block.page_bytes).max().unwrap_or(0);
        let refusal = unsupported(&kinds, page_bytes).into_iter().next();
        refusal.map_or(Ok(hardware), Err)
    }

    async fn of(qmp: &Qmp, pid: u32) -> Result<Self> {
        let blocks = layout::parse(&qmp.human("info ramblock").await?);
        let blocks = blocks.ok_or_else(|| Refused("QEMU does not list its RAM blocks".into()))?;
        let mut devices = qmp.peripherals().await?;
        devices.sort();
        let disks = qmp.writable_disks().await?;
        if let Some(name) = disks.iter().flat_map(|disk| &disk.snapshots).next() {
            return Err(unfit(
                format!("a failover would lose the internal snapshot {name:?} of its disk"),
                "shut it down, and delete that: qemu-img snapshot -d",
            ));
        }
        let disks = disks.into_iter().map(|it| (it.device, it.bytes));
        Ok(Self { pid, blocks, devices, disks: disks.collect() })
    }

    pub async fn is_unchanged(&self, qmp: &Qmp) -> Result<()> {
        match Self::of(qmp, self.pid).await? {
            now if now.devices != self.devices => Err(Changed("devices")),
            now if now.disks != self.disks => Err(Changed("disks")),
            now if now.blocks != self.blocks => Err(Changed("memory")),
            _ => Ok(()),
        }
    }

    pub fn has_huge_pages(&self) -> bool {
        self.blocks.iter().any(|block| block.page_bytes == HUGE_PAGE)
    }

    pub fn has_tpm(&self) -> bool {
        self.devices.iter().any(|(_, kind)| kind.contains("tpm"))
    }

    /// The size of QEMU's address space, which a new RAM block changes. Needs no command.
    pub fn mapped(&self) -> Result<String> {
        let sizes = Process::of(self.pid).text("statm");
        Ok(sizes.map_err(cannot("read QEMU's size"))?.split(' ').take(1).collect())
    }

    /// The start of the backup's migration stream.
    pub fn opening(&self, machine: &str) -> Vec<u8> {
        let blocks: Vec<_> = self.blocks.iter().map(|block| (&*block.name, block.used)).collect();
        synthetic::opening(machine, &blocks)
    }

    pub async fn track(&self, qmp: &Qmp, pidfd: OwnedFd) -> Result<Tracker> {
        let pid = self.pid;
        super::ksm::exclude(qmp, pid, &pidfd).await?;
        let blocks = self.blocks.clone();
        let process = pidfd.try_clone().map_err(cannot("open QEMU's process"))?;
        let (memory, layout) = blocking(move || {
            let page_bytes = blocks.iter().map(|block| block.page_bytes);
            let blocks = layout::locate(pid, &blocks).map_err(cannot("find QEMU's RAM blocks"))?;
            Ok((
                ProcessMemory::open_blocks(pid, process, &blocks)?,
                Layout::new(&blocks, page_bytes),
            ))
        })
        .await?;
        let device =
            File::open(DEVICE).map_err(cannot("open /dev/userfaultfd (Linux 6.1, root)"))?;
        let (device, what) = match qmp.lend(device.into()).await {
            Err(error @ QmpError::Refused { .. }) => {
                info!(%error, "QEMU is confined, and gets no {DEVICE}");
                (None, "create a userfaultfd in QEMU (needs sysctl vm.unprivileged_userfaultfd=1)")
            }
            lent => (Some(lent?), "create a userfaultfd in QEMU by ptrace"),
        };
        let create = move || Userfault::of_process(pid, pidfd.as_fd(), device.map(|it| it.fd));
        let faults = blocking(move || create().map_err(cannot(what))).await;
        if let Some(device) = device {
            qmp.take_back(device).await?;
        }
        blocking(move || Tracker::start(faults?, layout, memory)).await
    }
}

/// By QEMU's types of a VM's devices, and its largest pages.
pub(super) fn unsupported(kinds: &[&str], page_bytes: u64) -> Vec<ReplicationError> {
    let kinds = kinds.iter().filter(|kind| UNSUPPORTED.iter().any(|part| kind.contains(part)));
    let devices = kinds
        .map(|kind| unfit(format!("checkpoints do not cover its {kind}"), "remove that device"));
    let pages = || unfit("it uses huge pages of 1 GiB", "give it pages of 2 MiB");
    devices.chain((page_bytes > HUGE_PAGE).then(pages)).collect()
}

/// What would keep [`Hardware::track`] from working on this host.
pub(super) fn untrackable(pid: u32) -> Vec<ReplicationError> {
    // A kernel without a feature has no file for it.
    let says =
        |path: &str, end: &str| fs::read_to_string(path).is_ok_and(|it| it.trim().ends_with(end));
    let label = Process::of(pid).text("attr/current").unwrap_or_default();
    let has_device = cfg!(target_arch = "x86_64") && File::open(DEVICE).is_ok();
    let lacks = [
        (
            !has_device,
            "its agent cannot use /dev/userfaultfd",
            "run it as root on x86-64, with Linux 6.1 or later",
        ),
        (
            says("/proc/sys/kernel/yama/ptrace_scope", "3"),
            "its host forbids ptrace",
            "boot it with sysctl kernel.yama.ptrace_scope=2",
        ),
        (
            label.starts_with("libvirt-")
                && label.contains("(enforce)")
                && says("/proc/sys/vm/unprivileged_userfaultfd", "0"),
            "AppArmor denies its QEMU /dev/userfaultfd",
            "sysctl vm.unprivileged_userfaultfd=1",
        ),
    ];
    let lacks =
        lacks.into_iter().filter(|(is_so, ..)| *is_so).map(|(_, cause, fix)| unfit(cause, fix));
    let kernel = has_device.then(|| super::kernel::check(pid)).and_then(Result::err);
    lacks.chain(kernel).chain(super::ksm::check(pid).err()).collect()
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(work).await.map_err(cannot("complete a task"))?
}

/// False if others have paused the VM. An error if saving its devices could crash it.
pub(super) async fn can_pause(qmp: &Qmp) -> Result<bool> {
    may_save(qmp).await?;
    let state = qmp.run_state().await?;
    // A quick pause has met a suspended guest, which cannot wake until it is suspended again.
    if state == RunState::SaveVm {
        qmp.cont().await?;
    }
    Ok(state == RunState::Running)
}

/// An error if saving the VM's devices could crash it.
pub(super) async fn may_save(qmp: &Qmp) -> Result<()> {
    let migration = qmp.migration_status().await?;
    if !migration.blocked_reasons.is_empty() {
        return Err(Refused(migration.blocked_reasons.join("; ")));
    }
    if !migration.status().is_final() {
        return Err(Refused("it is migrating".into()));
    }
    Ok(())
}

/// Does `work` while the VM is paused and its disks are idle. The VM resumes whatever fails, and
/// also if this future is dropped, unless it may have migrated.
pub(super) async fn paused<T>(qmp: &Qmp, work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut guard = ResumeOnDrop(Some(qmp.clone()));
    let began = Instant::now();
    let done = async {
        qmp.stop().await?;
        work.await
    }
    .await;
    if began.elapsed() < SHORT_PAUSE || !has_migrated(qmp).await? {
        qmp.cont().await?;
    }
    guard.0 = None;
    done
}

/// Whether somebody has sent the paused VM to another host, so that this copy must not run.
async fn has_migrated(qmp: &Qmp) -> Result<bool, QmpError> {
    Ok(qmp.run_state().await?.is_migration())
}

struct ResumeOnDrop(Option<Qmp>);

impl Drop for ResumeOnDrop {
    fn drop(&mut self) {
        if let Some(qmp) = &self.0 {
            qmp.resume_later();
        }
    }
}

/// A memfd that QEMU saves its devices to.
#[derive(Debug)]
pub(super) struct StateFile {
    reader: File,
    /// Shares its position with QEMU's descriptor.
    writer: File,
    pub lent: LentFile,
}

impl StateFile {
    pub async fn new(qmp: &Qmp) -> Result<Self> {
        let open = || {
            let reader = File::from(memfd_create("rackferry.devices", MemfdFlags::CLOEXEC)?);
            let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
            let writer = File::options().write(true).open(path)?;
            io::Result::Ok((reader, writer.try_clone()?, writer))
        };
        let (reader, qemus, writer) = open().map_err(cannot(SAVE))?;
        Ok(Self { reader, writer, lent: qmp.lend(qemus.into()).await? })
    }

    /// Pauses the VM, saves its devices and does `work`. It resumes unless it `stays` paused.
    pub async fn pause<T>(
        &mut self,
        qmp: &Qmp,
        stays: bool,
        work: impl Future<Output = Result<T>>,
    ) -> Result<Saved<T>> {
        let in_pause = async {
            // A device may have been plugged in while the disks drained.
            may_save(qmp).await?;
            // Before the work: it may write guest memory.
            qmp.save_devices(self.lent).await?;
            let done = work.await?;
            // libvirt shows the pause, so `virsh resume` may have ended it.
            Ok((done, qmp.run_state().await? == RunState::Paused))
        };
        let (done, was_held) = if stays {
            qmp.stop().await?;
            in_pause.await?
        } else {
            paused(qmp, in_pause).await?
        };
        Ok(Saved { state: self.take()?, done, was_held })
    }

    /// What QEMU has saved. Empties the file.
    fn take(&mut self) -> Result<Vec<u8>> {
        let mut take = || {
            let mut saved = Vec::new();
            (&self.reader).take(DEVICE_STATE_BYTES as u64).read_to_end(&mut saved)?;
            self.reader.rewind()?;
            self.writer.rewind()?;
            self.writer.set_len(0)?;
            io::Result::Ok(saved)
        };
        take().map_err(cannot(SAVE))
    }
}

/// What QEMU has saved, as the end of a migration stream.
pub(super) fn closing(saved: &[u8]) -> Result<Vec<u8>> {
    let closing = synthetic::closing(saved).filter(|_| saved.len() < DEVICE_STATE_BYTES);
    let why = "it is too large, or has an unknown format";
    closing.ok_or_else(|| cannot(SAVE)(io::Error::other(why)))
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::qmp::tests::Monitor;

    /// The monitor fails the test at any command but the expected one.
    #[tokio::test]
    async fn a_long_pause_ends_only_when_qemu_says_that_the_vm_has_not_migrated() {
        for (status, resumes) in [("paused", true), ("postmigrate", false)] {
            let (qmp, mut monitor) = Monitor::connected().await;
            let work = async {
                sleep(SHORT_PAUSE).await;
                Ok(())
            };
            let qemu = async {
                monitor.answer("stop", "{}").await;
                monitor.answer("query-status", "\"no state\"").await;
            };
            let (ended, ()) = tokio::join!(paused(&qmp, work), qemu);
            ended.unwrap_err();
            monitor.answer("query-status", &format!(r#"{{"status": "{status}"}}"#)).await;
            if resumes {
                monitor.answer("cont", "{}").await;
            }
            for _ in 0..2 {
                let (stopped, ()) = tokio::join!(qmp.stop(), monitor.answer("stop", "{}"));
                stopped.unwrap();
            }
        }
    }
}

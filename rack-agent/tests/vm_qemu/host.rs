//! A host for tests: a manager in a folder of its own; every QEMU in it is killed at the end.

use std::collections::HashSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rackferry_agent::host::user::QemuUids;
use rackferry_agent::policy::Policy;
use rackferry_agent::spec::{Qemu, VmSpec};
use rackferry_agent::vm::{Adoption, ManagerConfig, Vm, VmManager, VmState};
use rackferry_migrator::memory::{GuestMemory, Preallocate};
use rackferry_test_support::Daemon;
use rustix::process::Signal;

use crate::answers::answered;
use crate::qemus::start;

pub struct Host {
    pub vms: VmManager,
    config: ManagerConfig,
    folder: tempfile::TempDir,
    foreign: Vec<Daemon>,
}

pub fn spec(name: &str, more: &str) -> VmSpec {
    VmSpec::parse(&format!("name = '{name}'\nmemory = '64MiB'\n{more}\n")).unwrap()
}

/// Fills some guest memory with content that differs from page to page.
pub fn guest_pages(memory: &GuestMemory) {
    for page in 8000..9000u64 {
        let mut content = [0; 4096];
        content.chunks_mut(8).for_each(|word| word.copy_from_slice(&(page * 77).to_le_bytes()));
        memory.write_page(page, &content).unwrap();
    }
}

/// The state of a VM whose QEMU answers.
pub async fn state_of(vm: &Vm) -> VmState {
    answered(async || vm.run_state().await, |state| *state == VmState::Unknown).await
}

pub async fn eventually(check: impl Fn() -> bool) -> bool {
    for _ in 0..400 {
        if check() {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    false
}

impl Host {
    pub async fn open(qemu: &Qemu, memory_ceiling_bytes: u64) -> Self {
        Self::open_as(qemu, memory_ceiling_bytes, QemuUids::default()).await
    }

    /// With QEMUs that run as these users.
    pub async fn open_as(qemu: &Qemu, memory_ceiling_bytes: u64, qemu_uids: QemuUids) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let policy = format!(
            "extra_args = ['-device no-such-device', '-object secret']\npaths = ['{}']",
            std::env::temp_dir().display()
        );
        let config = ManagerConfig {
            state_dir: folder.path().to_owned(),
            memory_ceiling_bytes,
            qemu: qemu.clone(),
            preallocate: Some(Preallocate::Reserve),
            policy: Policy::parse(&policy).unwrap(),
            qemu_uids,
            devices: Default::default(),
        };
        let (vms, adoption) = VmManager::open(config.clone()).await.unwrap();
        assert!(adoption.adopted.is_empty());
        Self { vms, config, folder, foreign: Vec::new() }
    }

    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// Drops the manager, as the end of the agent would.
    pub async fn close(&mut self) {
        let elsewhere = tempfile::tempdir().unwrap();
        let config =
            ManagerConfig { state_dir: elsewhere.path().to_owned(), ..self.config.clone() };
        self.vms = VmManager::open(config).await.unwrap().0;
    }

    pub async fn reopen(&mut self) -> Adoption {
        let mut limit = 100;
        loop {
            match VmManager::open(self.config.clone()).await {
                Ok((vms, adoption)) => {
                    self.vms = vms;
                    return adoption;
                }
                // A task of the old manager may take a moment to end.
                Err(error) if limit == 0 => panic!("{error}"),
                Err(_) => limit -= 1,
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// From the next opening on.
    pub fn set_uids(&mut self, qemu_uids: QemuUids) {
        self.config.qemu_uids = qemu_uids;
    }

    /// From the next opening on.
    pub fn set_policy(&mut self, policy: Policy) {
        self.config.policy = policy;
    }

    /// From the next opening on.
    pub fn set_devices(&mut self, settings: &str) {
        self.config.devices = toml::from_str(settings).unwrap();
    }

    pub fn kill_9(&self, pid: u32) {
        self.signal(pid, Signal::KILL);
    }

    pub fn signal(&self, pid: u32, signal: Signal) {
        assert!(self.pids().contains(&pid), "{pid} is none of this host's");
        let pid = rustix::process::Pid::from_raw(pid.try_into().unwrap()).unwrap();
        rustix::process::kill_process(pid, signal).unwrap();
    }

    /// Starts a QEMU outside of Rackferry, with two sockets and a free port for a device.
    pub async fn foreign_qemu(&mut self, qemu: &Qemu, socket: &Path) -> u32 {
        let machine = "-machine q35,accel=tcg -m 64 -smp 4,sockets=2,cores=1,threads=2 \
                       -device pcie-root-port,id=free";
        let (process, _) = start(qemu, socket, |command| command.args(machine.split(' '))).await;
        let pid = process.id();
        self.foreign.push(process);
        pid
    }

    /// Processes and folders that belong to this host.
    pub fn leftovers(&self) -> Vec<String> {
        let folders = fs::read_dir(self.path().join("vms")).unwrap().flatten();
        let folders = folders.map(|entry| entry.path().display().to_string());
        folders.chain(self.pids().into_iter().map(|pid| format!("process {pid}"))).collect()
    }

    /// Live processes with this host's folder in their command line, other than this one.
    fn pids(&self) -> HashSet<u32> {
        let folder = self.path().as_os_str().as_encoded_bytes();
        let entries = fs::read_dir("/proc").unwrap().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter(|pid| {
            let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            *pid != std::process::id() && command.windows(folder.len()).any(|w| w == folder)
        })
        .collect()
    }
}

/// Gives a monitor an order, as its operator may.
pub fn order(monitor: &Path, command: &str) {
    let mut stream = UnixStream::connect(monitor).unwrap();
    let lines = BufReader::new(stream.try_clone().unwrap()).lines();
    write!(stream, "{{\"execute\": \"qmp_capabilities\"}}\n{command}\n").unwrap();
    let answers = lines.map_while(Result::ok).filter(|line| !line.contains("\"QMP\""));
    let answers: Vec<_> = answers.filter(|line| !line.contains("\"event\"")).take(2).collect();
    assert!(answers.iter().all(|answer| answer.contains("return")), "{answers:?}");
}

impl Drop for Host {
    fn drop(&mut self) {
        self.foreign.clear();
        for pid in self.pids() {
            if let Some(pid) = pid.try_into().ok().and_then(rustix::process::Pid::from_raw) {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
        }
    }
}

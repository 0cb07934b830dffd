//! The names in use on this host, each with its VM, what is reserved for it, and its lock.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rackferry_agent_core::Facts;
use tokio::sync::{OwnedMutexGuard, watch};

use crate::host::devices::key;
use crate::vm::{Act, LocalRole, Vm, VmSummary};

#[derive(Debug, Default)]
pub struct Table {
    /// Held for look-ups only, never while waiting.
    entries: Mutex<HashMap<String, Entry>>,
    /// Rises with every change worth a report.
    pub changes: watch::Sender<u64>,
}

/// A name in use.
#[derive(Debug, Default)]
pub struct Entry {
    /// Held by the task that starts or ends a VM of this name.
    busy: Arc<tokio::sync::Mutex<()>>,
    pub vm: Option<Arc<Vm>>,
    /// Left by an earlier agent. Its QEMU does not answer: it may run, so it must not be taken for
    /// gone. Or it is dead, and only its folder is there.
    pub left: Option<VmSummary>,
    /// Bytes promised to the VM, from before it is started.
    pub reserved: u64,
    /// The uid of its QEMU, from before it is started.
    pub uid: Option<u32>,
    /// Devices of this host that it has, from before it is started.
    pub devices: Vec<String>,
}

/// A name that was taken, so that no other task does anything to its VM.
#[derive(Debug)]
pub enum Taken {
    Vm(Arc<Vm>),
    /// What an earlier agent left: it is dead, or its QEMU does not answer.
    Left(Box<VmSummary>),
}

impl Taken {
    pub async fn facts(&self) -> Facts {
        match self {
            Self::Vm(vm) => vm.facts().await,
            Self::Left(left) => super::left::facts(left),
        }
    }
}

impl Entry {
    fn standing(&self) -> Option<LocalRole> {
        let left = self.left.as_ref().map(|left| left.standing);
        self.vm.as_ref().map(|vm| vm.status().standing).or(left)
    }

    pub fn counted_bytes(&self) -> u64 {
        if self.is_dead() { 0 } else { self.reserved }
    }

    pub fn is_dead(&self) -> bool {
        self.vm.as_ref().is_some_and(|vm| vm.is_dead())
    }
}

impl Table {
    pub fn lock(&self) -> MutexGuard<'_, HashMap<String, Entry>> {
        self.entries.lock()
    }

    pub fn get(&self, name: &str) -> Option<Arc<Vm>> {
        self.lock().get(name)?.vm.clone()
    }

    pub fn all(&self) -> Vec<Arc<Vm>> {
        self.lock().values().filter_map(|entry| entry.vm.clone()).collect()
    }

    pub fn standing(&self, name: &str) -> Option<LocalRole> {
        self.lock().get(name)?.standing()
    }

    /// Logs that grow with what QEMUs write.
    pub fn logs(&self) -> Vec<PathBuf> {
        let table = self.lock();
        let vms = table.values().filter_map(|entry| entry.vm.as_ref());
        vms.flat_map(|vm| [Some(vm.dir().log()), vm.spec().serial_log(vm.dir().path())])
            .flatten()
            .collect()
    }

    /// Devices that VMs have, or are to have.
    pub fn used_devices(&self) -> BTreeSet<String> {
        used_devices(&self.lock())
    }

    pub fn insert(&self, name: &str, vm: Arc<Vm>) {
        let mut table = self.lock();
        let entry = table.entry(name.to_owned()).or_default();
        let status = vm.status();
        entry.reserved = vm.spec().needed_bytes();
        entry.uid = status.uid;
        entry.devices = status.devices;
        entry.vm = Some(vm);
        entry.left = None;
        drop(table);
        self.changed();
    }

    pub fn changed(&self) {
        self.changes.send_modify(|count| *count = count.wrapping_add(1));
    }

    pub async fn busy(&self, name: &str) -> OwnedMutexGuard<()> {
        let busy = Arc::clone(&self.lock().entry(name.to_owned()).or_default().busy);
        busy.lock_owned().await
    }

    /// The VM, once no other task starts or ends it.
    pub async fn take(&self, name: &str) -> Option<(OwnedMutexGuard<()>, Taken)> {
        if !self.lock().contains_key(name) {
            return None;
        }
        let busy = self.busy(name).await;
        if let Some(left) = self.left(name) {
            return Some((busy, Taken::Left(Box::new(left))));
        }
        match self.get(name) {
            Some(vm) => Some((busy, Taken::Vm(vm))),
            None => {
                self.forget_unused(name, busy);
                None
            }
        }
    }

    /// Gives back what was reserved for a VM that has not come. What is left of a dead one of its
    /// name stays.
    pub fn vacate(&self, name: &str) {
        if let Some(entry) = self.lock().get_mut(name) {
            (entry.reserved, entry.uid, entry.devices) = (0, None, Vec::new());
        }
        self.changed();
    }

    /// Drops a name that no VM and no task uses.
    pub fn forget_unused(&self, name: &str, busy: OwnedMutexGuard<()>) {
        let mut table = self.lock();
        drop(busy);
        let unused = |entry: &Entry| {
            let empty = entry.vm.is_none() && entry.left.is_none() && entry.reserved == 0;
            empty && Arc::strong_count(&entry.busy) == 1
        };
        if table.get(name).is_some_and(unused) {
            table.remove(name);
        }
    }

    pub fn left(&self, name: &str) -> Option<VmSummary> {
        self.lock().get(name)?.left.clone()
    }

    pub fn concerned(&self, act: &Act) -> Option<String> {
        let table = self.lock();
        let concerned = |(name, entry): (&String, &Entry)| {
            act.concerns(name, &entry.standing()?).then(|| name.clone())
        };
        table.iter().find_map(concerned)
    }
}

/// Devices that VMs have, or are to have.
pub fn used_devices(table: &HashMap<String, Entry>) -> BTreeSet<String> {
    let living = table.values().filter(|entry| !entry.is_dead());
    living.flat_map(|entry| entry.devices.iter().map(|device| key(device))).collect()
}

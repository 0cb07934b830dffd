//! Which devices of this host are free: those of the agent's settings, and the functions of
//! libvirt's networks.

use rackferry_libvirt::functions::Pool;
use rackferry_model::control::Devices;

use super::table::Entry;
use crate::host::devices::cards::Function;
use crate::host::devices::{HostDevices, NoDevice};
use crate::spec::VmSpec;
use crate::vm::{Side, Toolstack, VmManager};

/// The functions that a domain needs, and whether it is on its way here.
fn needs(entry: &Entry) -> Option<(Devices, bool)> {
    // A VM with devices of the agent's settings has them from the start.
    if !entry.devices.is_empty() {
        return None;
    }
    let (kinds, mark) = match (&entry.vm, &entry.left) {
        (Some(vm), _) => (vm.spec().device_kinds(), vm.status().standing.mark),
        (None, Some(left)) => (left.devices.clone(), left.standing.mark),
        (None, None) => return None,
    };
    Some((kinds, mark.is_some_and(|mark| mark.side == Side::Target)))
}

impl VmManager {
    /// How many devices of each kind are free.
    #[must_use]
    pub fn free_devices(&self) -> Devices {
        let mut free = self.devices().free(&self.supervisor.table.used_devices());
        free.extend(self.pools().into_iter().map(|(pool, free)| (pool.name, free)));
        free
    }

    /// libvirt's pools, and how many functions of each are free. libvirt counts neither those that
    /// are detached for a move nor those of domains that arrive.
    fn pools(&self) -> Vec<(Pool, u32)> {
        let pools = self.supervisor.toolstack.as_deref().map(Toolstack::pools).unwrap_or_default();
        if pools.is_empty() {
            return Vec::new();
        }
        let table = self.supervisor.table.lock();
        let domains: Vec<_> =
            table.values().filter(|one| !one.is_dead()).filter_map(needs).collect();
        let with_free = |pool: Pool| {
            let sum = |only_arriving: bool| -> u32 {
                let counted = domains.iter().filter(|(_, arrives)| *arrives || !only_arriving);
                counted.filter_map(|(kinds, _)| kinds.get(&pool.name)).sum()
            };
            let used = sum(false).max(pool.used.saturating_add(sum(true)));
            let free = (pool.functions.len() as u32).saturating_sub(used);
            (pool, free)
        };
        pools.into_iter().map(with_free).collect()
    }

    /// Every PCI device that VMs can have. Of a pool only the number of free ones is known: its
    /// last ones stand for them.
    #[must_use]
    pub(crate) fn functions(&self) -> Vec<Function> {
        let mut all = self.devices().functions(&self.supervisor.table.used_devices());
        for (Pool { name, functions, .. }, free) in self.pools() {
            let each = functions.into_iter().rev().zip(0..);
            all.extend(each.map(|(address, n)| Function {
                kind: name.clone(),
                address,
                is_free: n < free,
            }));
        }
        all
    }

    /// Why a VM could not have devices of the agent's settings now.
    pub fn lacks_devices(&self, spec: &VmSpec) -> Result<(), NoDevice> {
        let kinds = spec.devices().iter().map(|device| device.kind.get_ref().as_str());
        self.devices().choose(kinds, &self.supervisor.table.used_devices()).map(drop)
    }

    /// Why a VM could not have functions of libvirt's pools now.
    pub(crate) fn lacks_functions(&self, spec: &VmSpec) -> Result<(), NoDevice> {
        let pools = self.pools();
        for (kind, needed) in spec.device_kinds() {
            match pools.iter().find(|(pool, _)| pool.name == kind) {
                None => return Err(NoDevice::NoPool(kind)),
                Some((pool, free)) if *free < needed => {
                    return Err(NoDevice::InUse { kind, count: pool.functions.len() });
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// The devices of the agent's settings.
    #[must_use]
    pub fn devices(&self) -> &HostDevices {
        &self.supervisor.config.devices
    }
}

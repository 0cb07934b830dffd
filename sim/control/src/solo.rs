//! The coordinator of the small worlds: the production fleet, over a log that loses nothing.

use std::collections::BTreeMap;

use rackferry_fleet::{
    BootId, Change, Effect, Fleet, Hello, Key, Limits, Moment, Record, RunState, VmName, VmReport,
    log_version,
};

use crate::Bug;

pub const VM_BYTES: u64 = 1 << 30;

#[derive(Default)]
pub struct Log(BTreeMap<Key, Record>);

impl Log {
    pub fn get(&self, key: &Key) -> Option<&Record> {
        self.0.get(key)
    }

    /// Applies the writes among these effects, and returns them.
    pub fn commit<'a>(&mut self, effects: &'a [Effect]) -> Vec<&'a Change> {
        let mut all = Vec::new();
        for effect in effects {
            if let Effect::Persist(changes) = effect {
                all.extend(changes);
            }
        }
        for change in &all {
            match change {
                Change::Put(record) => self.0.insert(record.key(), record.clone()),
                Change::Remove(key) => self.0.remove(key),
            };
        }
        all
    }

    /// Keeps what a restore of the coordinators does.
    pub fn restore(&mut self) {
        self.0.retain(|_, record| !matches!(record, Record::Vm(_) | Record::Protection(_)));
        for record in self.0.values_mut() {
            match record {
                Record::Numbers(numbers) => numbers.jump(numbers.incarnation + 1),
                Record::Host(host) => host.recovery = None,
                _ => {}
            }
        }
    }

    /// The fleet of a new leader.
    #[cfg_attr(
        not(feature = "planted-bugs"),
        expect(unused_variables, reason = "no bug is planted")
    )]
    pub fn elect(&self, limits: Limits, now: Moment, bug: Option<Bug>) -> Fleet {
        let mut fleet = Fleet::new(limits, self.0.values().cloned(), now);
        fleet.set_log_version(log_version::LATEST);
        #[cfg(feature = "planted-bugs")]
        bug.and_then(Bug::in_fleet).into_iter().for_each(|bug| fleet.plant(bug));
        fleet
    }
}

/// The first letter of a host's name is its rack.
pub fn hello(host: &str, vms: Vec<VmReport>) -> Hello {
    Hello {
        host: host.into(),
        rack: host[..1].into(),
        page_addr: String::new(),
        memory_bytes: 8 * VM_BYTES,
        agent_version: String::new(),
        dedup_domains: false,
        boot: BootId::new("boot"),
        installation: None,
        vms,
    }
}

pub fn vm_report(name: VmName, run_state: RunState) -> VmReport {
    VmReport {
        name,
        memory_bytes: VM_BYTES,
        run_state,
        migration: None,
        qemu_version: String::new(),
        machine_type: String::new(),
        spec_toml: "spec".into(),
        copied_disk_bytes: 0,
        may_have_run: true,
        destroyed: false,
        powered_off: false,
        cpu_properties: [].into(),
        devices: Default::default(),
        migrating_devices: 0,
        uuid: None,
        moves_paused: false,
        post_copy: None,
    }
}

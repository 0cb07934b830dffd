//! Racks and their hosts.

use std::{net::IpAddr, sync::Arc};

use rackferry_model::storage::NetworkStorage;
use rackferry_text::unit;

use super::{Check, Kind};
use crate::{
    Host, Rack,
    file::{self, Defaults, File, Text},
};

/// The most processors of a host.
const CPUS_LIMIT: u32 = 8192;
/// Folders of a rack's storage, and bytes of each: every view of the rack repeats them.
const FOLDERS_LIMIT: usize = 32;
const PATH_LIMIT: usize = 512;

impl Check {
    pub(super) fn racks(&mut self, file: &File) -> Vec<Rack> {
        let mut racks = Vec::new();
        for rack in &file.racks {
            let mut hosts = Vec::new();
            for host in &rack.hosts {
                let template = self.template(host, &hosts, &racks);
                hosts.extend(self.hosts(host, template.as_ref(), &file.defaults));
            }
            let storage = self.storage(&rack.storage);
            racks.push(Rack { name: rack.name.value.clone(), hosts, storage });
        }
        racks
    }

    fn storage(&mut self, folders: &[Text]) -> Vec<String> {
        if let Some(extra) = folders.get(FOLDERS_LIMIT) {
            let what = format!("a rack has more than {FOLDERS_LIMIT} folders of storage");
            self.found(extra, what, "name a folder that contains them");
        }
        for folder in folders {
            let path = &folder.value;
            if path.len() > PATH_LIMIT {
                let what = format!("the path has more than {PATH_LIMIT} bytes");
                self.found(folder, what, "name a folder that contains it");
            } else if !NetworkStorage::is_entry(path)
                && (!path.starts_with('/') || path.split('/').any(|part| part == ".."))
            {
                let what = format!("{path:?} is not an absolute path without `..`");
                let fix = "write where the hosts mount it, such as /mnt/vms; or else rbd:POOL, \
                           iscsi://PORTAL or nbd://SERVER";
                self.found(folder, what, fix);
            }
        }
        folders.iter().map(|folder| folder.value.clone()).collect()
    }

    /// The host that another one is like; it must be listed before.
    fn template(&mut self, host: &file::Host, rack: &[Host], before: &[Rack]) -> Option<Host> {
        let name = host.template.as_ref()?;
        let known = rack.iter().chain(before.iter().flat_map(|rack| &rack.hosts));
        let found = known.into_iter().find(|host| host.name == name.value).cloned();
        if found.is_none() {
            let what = format!("there is no host {} before this one", name.value);
            self.found(
                name,
                what,
                "put the template before the hosts that use it, or correct its name",
            );
        }
        found
    }

    /// Every host of a line.
    fn hosts(
        &mut self,
        line: &file::Host,
        template: Option<&Host>,
        defaults: &Defaults,
    ) -> Vec<Host> {
        let like = self.like(line, template, defaults);
        let names = self.names(&line.name, Kind::Place);
        let addrs = self.addresses(line.addr.as_ref(), names.len());
        let mig_addrs = self.addresses(line.mig_addr.as_ref(), names.len());
        let each = names.into_iter().enumerate().map(|(index, name)| Host {
            name,
            addr: addrs.get(index).copied(),
            mig_addr: mig_addrs.get(index).copied(),
            ..like.clone()
        });
        each.collect()
    }

    /// What all hosts of a line have in common: what it says, else its template, else the defaults.
    fn like(&mut self, line: &file::Host, template: Option<&Host>, defaults: &Defaults) -> Host {
        let nic = line.nic.as_ref();
        let nic = nic.or(defaults.nic.as_ref().filter(|_| template.is_none()));
        let headroom = line.mem_headroom.as_ref();
        let headroom = headroom.or(defaults.mem_headroom.as_ref().filter(|_| template.is_none()));
        let mut labels =
            template.map_or_else(|| vec![self.default_labels.clone()], |t| t.labels.clone());
        if !line.labels.is_empty() {
            labels.push(Arc::new(line.labels.clone()));
        }
        let cpus = line.cpus.as_ref().map(|cpus| self.within(cpus, 1, CPUS_LIMIT, "cpus"));
        Host {
            name: String::new(),
            addr: None,
            mig_addr: None,
            mem: self.read_some(line.mem.as_ref(), unit::size).or(template.and_then(|t| t.mem)),
            cpus: cpus.or(template.and_then(|t| t.cpus)),
            hugepages_2m: line.hugepages_2m.or(template.map(|t| t.hugepages_2m)).unwrap_or(0),
            hugepages_1g: line.hugepages_1g.or(template.map(|t| t.hugepages_1g)).unwrap_or(0),
            nic: self.read_some(nic, unit::link_rate).or(template.and_then(|t| t.nic)),
            mem_headroom: self
                .read_some(headroom, unit::percent)
                .or(template.and_then(|t| t.mem_headroom)),
            labels,
        }
    }

    /// One address for each host of a line; none if it says nothing.
    fn addresses(&mut self, text: Option<&Text>, hosts: usize) -> Vec<IpAddr> {
        let Some(text) = text else { return Vec::new() };
        let each = self.range(text, Kind::Address);
        if each.len() != hosts && !each.is_empty() && hosts > 0 {
            let what = format!("{} addresses for {hosts} hosts", each.len());
            let advice =
                "write a range with one address per host, like 10.12.0.[2-20], or leave it out";
            self.found(text, what, advice);
        }
        let mut addresses = Vec::new();
        for one in each {
            let Ok(address) = one.parse::<IpAddr>() else {
                let what = format!("{one:?} is not an IP address");
                self.found(text, what, "write it like 10.12.0.1 or fd00::1");
                return Vec::new();
            };
            self.unique(text, address.to_string(), Kind::Address);
            addresses.push(address);
        }
        addresses
    }
}

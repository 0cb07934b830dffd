//! The site of a scenario: an inventory file, or identical racks.

use rackferry_inventory::{Host, Inventory, Link, Rack};
use rackferry_text::unit;
use toml::Spanned;

use super::{
    super::file::{self, File, Text},
    Check,
};

/// Hosts of a site at most: what an inventory may have.
const HOSTS_LIMIT: u64 = 100_000;

impl Check<'_> {
    /// The inventory that is named or described.
    pub(super) fn site(
        &mut self,
        file: &File,
        open: &dyn Fn(&str) -> Result<String, String>,
    ) -> Inventory {
        match (&file.inventory, &file.site) {
            (Some(name), None) => {
                let read = open(name.get_ref()).and_then(|text| {
                    rackferry_inventory::read(name.get_ref(), &text).map_err(|e| e.to_string())
                });
                match read {
                    Ok(site) => self.complete(name, site),
                    Err(why) => {
                        let what = format!("the inventory cannot be read: {why}");
                        self.found(name, &what, "the path is relative to the scenario");
                        Inventory::default()
                    }
                }
            }
            (None, Some(site)) => self.generate(site),
            _ => {
                let advice = "write either inventory = \"FILE\" or [site]";
                self.found(&file.empty, "the scenario needs one site", advice);
                Inventory::default()
            }
        }
    }

    /// An inventory says of every host what is needed here.
    fn complete(&mut self, at: &Text, site: Inventory) -> Inventory {
        if let Some(host) = site.hosts().find(|host| host.mem.is_none() || host.nic.is_none()) {
            let what = format!("host {} has no mem or no nic in the inventory", host.name);
            self.found(at, &what, "add them there, or under defaults and templates");
        }
        site
    }

    /// Equal racks, each joined to every spine.
    fn generate(&mut self, site: &Spanned<file::Site>) -> Inventory {
        let described = site.get_ref();
        let racks = self.number(Some(&described.racks), 2, 2, 10_000);
        let hosts = self.number(Some(&described.hosts), 1, 1, 1_000);
        let spines = self.number(described.spines.as_ref(), 2, 1, 64);
        let nic = self.value(Some(&described.nic), 1, unit::link_rate).max(1);
        let memory = self.value(Some(&described.memory), 1, unit::size);
        let (below, above) = described.oversubscription.get_ref().0;
        let below = u64::from(below);
        let above = u64::from(above);
        if below > 1_000 * above {
            let at = &described.oversubscription;
            self.found(at, "that is out of range", "write a ratio of at most 1000:1");
        }
        if racks * hosts > HOSTS_LIMIT {
            let what = format!("the site has {} hosts", racks * hosts);
            self.found(site, &what, &format!("describe at most {HOSTS_LIMIT}"));
            return Inventory::default();
        }
        let rate = (nic * hosts * above / below / spines).max(1);
        let host = |rack: u64, host: u64| Host {
            name: format!("r{rack:02}-h{host:02}"),
            mem: Some(memory),
            nic: Some(nic),
            ..Host::default()
        };
        let link = |rack: u64, spine: u64| Link {
            name: format!("r{rack:02}-s{spine}"),
            a: format!("r{rack:02}"),
            b: format!("s{spine}"),
            rate,
            cost: 1,
            compress_always: false,
        };
        Inventory {
            racks: (1..=racks)
                .map(|rack| Rack {
                    name: format!("r{rack:02}"),
                    hosts: (1..=hosts).map(|number| host(rack, number)).collect(),
                    storage: Vec::new(),
                })
                .collect(),
            spines: (1..=spines).map(|spine| format!("s{spine}")).collect(),
            links: (1..=racks)
                .flat_map(|rack| (1..=spines).map(move |spine| link(rack, spine)))
                .collect(),
            ..Inventory::default()
        }
    }
}

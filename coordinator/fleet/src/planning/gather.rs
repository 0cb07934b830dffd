//! Groups VMs of one source host on one target host where that costs nothing.

use std::collections::BTreeMap;

use rackferry_model::{HostName, RackName};

use super::survey::Survey;
use crate::placement::Demand;

impl Survey {
    /// Lets VMs that leave the same host go to the same host: there each finds what the others have
    /// brought, and of pages that resemble theirs only what differs crosses. `hosts` has one for
    /// each VM that moves. VMs swap hosts only with those of equal memory on their way to the same
    /// rack that the same hosts can run; those of groups, or with devices, not at all.
    pub fn gather(&self, hosts: &mut [HostName]) {
        let racks: BTreeMap<&HostName, &RackName> =
            self.rooms.iter().map(|(rack, room)| (&room.host, rack)).collect();
        let mut alike: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (number, one) in self.leaving.iter().enumerate() {
            let Demand { group, devices, avoid, rules, memory_bytes, .. } = &one.demand;
            if group.is_none() && rules.quota.is_none() && devices.is_empty() {
                let barred = Vec::from_iter(rules.barred.keys());
                let kind = (racks.get(&hosts[number]), memory_bytes, avoid, barred);
                alike.entry(kind).or_default().push(number);
            }
        }
        for mut vms in alike.into_values() {
            let mut places: Vec<HostName> = vms.iter().map(|vm| hosts[*vm].clone()).collect();
            places.sort();
            vms.sort_by_key(|vm| &self.leaving[*vm].source);
            vms.into_iter().zip(places).for_each(|(vm, place)| hosts[vm] = place);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crate::{
        HostName, Leaving, Limits, Manner, MoveOptions, Survey, USUAL_PRIORITY,
        placement::{Demand, Room},
    };

    fn survey(vms: &[(&str, &str, u64, Option<&str>)]) -> Survey {
        let leaving = vms.iter().map(|(vm, source, memory_bytes, group)| Leaving {
            disk_bytes: 0,
            demand: Demand {
                vm: (*vm).into(),
                memory_bytes: *memory_bytes,
                group: group.map(str::to_owned),
                avoid: Default::default(),
                devices: Default::default(),
                rules: Default::default(),
            },
            source: (*source).into(),
            rack: "a".into(),
            manner: Manner {
                policies: vec![],
                priority: USUAL_PRIORITY,
                options: MoveOptions::default(),
            },
        });
        let room = |host: &str| Room {
            host: host.into(),
            free_bytes: 99,
            groups: BTreeMap::new(),
            devices: BTreeMap::new(),
            placed: Default::default(),
        };
        let rooms = [("b", "b1"), ("b", "b2"), ("c", "c1")];
        Survey {
            cores: 0,
            compressed: Default::default(),
            failovers: Vec::new(),
            prepared: Default::default(),
            leaving: leaving.collect(),
            rooms: rooms.map(|(rack, host)| (rack.into(), room(host))).into(),
            residents: BTreeMap::new(),
            left_out: Vec::new(),
            routes: BTreeMap::new(),
            lanes: BTreeMap::new(),
            limits: Limits::default(),
        }
    }

    fn gathered(survey: &Survey, hosts: &[&str]) -> Vec<String> {
        let mut hosts: Vec<HostName> = hosts.iter().map(|host| (*host).into()).collect();
        survey.gather(&mut hosts);
        hosts.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn vms_of_a_host_stay_together() {
        let vms =
            ["v1", "v2", "v3", "v4"].map(|vm| (vm, if vm < "v3" { "a1" } else { "a2" }, 4, None));
        assert_eq!(gathered(&survey(&vms), &["b1", "b2", "b1", "b2"]), ["b1", "b1", "b2", "b2"]);
    }

    #[test]
    fn no_host_gets_more_memory_no_rack_another_vm_and_groups_stay_apart() {
        let vms = [
            ("v1", "a1", 4, None),
            ("v2", "a1", 8, None),
            ("v3", "a1", 4, None),
            ("v4", "a2", 4, None),
            ("v5", "a1", 4, Some("db")),
            ("v6", "a1", 4, Some("db")),
        ];
        let hosts = ["b1", "b2", "c1", "b2", "b1", "b2"];
        assert_eq!(gathered(&survey(&vms), &hosts), hosts);
    }
}

//! Rack information for agents: neighbours and open crossings.

use std::sync::Arc;

use crate::{Fleet, HostName, Member, Order, RackName};

impl Fleet {
    /// Tells agents of their neighbours where these have changed.
    pub(crate) fn show_racks(&mut self) {
        for host in self.store.take_receivers_changed() {
            let rack = self.store.hosts().get(&host).map(|record| record.rack.clone());
            self.ownership.racks_due.extend(rack);
        }
        let due = std::mem::take(&mut self.ownership.racks_due);
        if due.is_empty() {
            return;
        }
        for rack in due {
            self.show_rack(&rack);
        }
        // The neighbours of a target are told that it receives before it is told to prepare.
        self.outbox.orders.sort_by_key(|(_, order)| match order {
            Order::Welcome(_) => 0,
            Order::RackView { .. } => 1,
            _ => 2,
        });
    }

    /// Tells every agent of a rack which neighbours it has, which of them VMs are on their way to,
    /// and what they still claim for.
    fn show_rack(&mut self, rack: &RackName) {
        let hosts = self.store.index().hosts_of_rack(rack);
        let members: Arc<[Member]> = hosts.filter_map(|host| self.member(host)).collect();
        if members.is_empty() {
            return;
        }
        let epoch = self.store.next_epoch();
        let open: Arc<[_]> = self.store.index().open_crossings().collect();
        for member in members.iter() {
            let (members, open) = (members.clone(), open.clone());
            let order = Order::RackView { epoch, members, open };
            self.tell(&member.host, order);
        }
    }

    /// A host as others are told of it, if its agent is connected.
    pub(crate) fn member(&self, host: &HostName) -> Option<Member> {
        let record = self.store.hosts().get(host)?;
        let agent = self.ownership.agents.get(host)?;
        let receives = self.store.index().begun_to(host).next().is_some();
        let page_addr = agent.page_addr.clone();
        Some(Member { id: record.id, host: host.clone(), page_addr, receives })
    }
}

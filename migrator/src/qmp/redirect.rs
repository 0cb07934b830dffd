//! QMP commands that lead a guest's outgoing packets through sockets.

use std::os::fd::OwnedFd;

use serde::Deserialize;
use serde_json::json;

use super::hardware::Child;
use super::{Qmp, QmpError};

/// The names of our filters and sockets begin with this.
const GATE: &str = "rackferry-gate";

#[derive(Deserialize)]
struct Chardev {
    label: String,
}

/// One queue of a network back end.
#[derive(Debug)]
pub struct Netdev {
    pub id: String,
    pub(crate) about: String,
}

impl Netdev {
    /// Such as `type`, and a tap's `fd` or `ifname`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.about.split(',').find_map(|it| it.strip_prefix(key)?.strip_prefix('='))
    }
}

impl Qmp {
    /// The VM's network back ends, once per queue.
    pub async fn netdevs(&self) -> Result<Vec<Netdev>, QmpError> {
        Ok(netdevs(&self.human("info network").await?))
    }

    /// QEMU writes the guest's packets to `out`, and sends on what it reads from `back`. Each
    /// follows its length, 4 bytes in network order. Without a reader they are dropped.
    pub async fn redirect(
        &self,
        netdev: &str,
        out: OwnedFd,
        back: OwnedFd,
    ) -> Result<(), QmpError> {
        let [id, outdev, indev] = ["filter", "out", "in"].map(|it| format!("{GATE}-{it}-{netdev}"));
        for (id, socket) in [(&outdev, out), (&indev, back)] {
            self.give(GATE, socket).await?;
            let data = json!({"addr": {"type": "fd", "data": {"str": GATE}}, "server": false});
            let backend = json!({"type": "socket", "data": data});
            self.execute("chardev-add", json!({"id": id, "backend": backend})).await?;
        }
        let filter = json!({
            "qom-type": "filter-redirector", "id": id, "netdev": netdev,
            "queue": "rx", "outdev": outdev, "indev": indev,
        });
        self.execute("object-add", filter).await
    }

    /// Removes all redirections, also those that a killed agent has left.
    pub async fn end_redirections(&self) -> Result<(), QmpError> {
        let objects: Vec<Child> = self.call("qom-list", json!({"path": "/objects"})).await?;
        for id in objects.into_iter().map(|it| it.name).filter(|id| id.starts_with(GATE)) {
            self.execute("object-del", json!({"id": id})).await?;
        }
        let sockets: Vec<Chardev> = self.query("query-chardev").await?;
        for id in sockets.into_iter().map(|it| it.label).filter(|id| id.starts_with(GATE)) {
            self.execute("chardev-remove", json!({"id": id})).await?;
        }
        Ok(())
    }
}

fn netdevs(network: &str) -> Vec<Netdev> {
    let clients = network.lines().filter_map(|line| line.split_once(": index="));
    let back_ends = clients.filter(|(_, about)| !about.contains(",type=nic,"));
    let netdev = |(before, about): (&str, &str)| {
        Some(Netdev { id: before.rsplit(' ').next()?.to_owned(), about: about.to_owned() })
    };
    back_ends.filter_map(netdev).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn back_ends_are_found_behind_cards_and_hubs() {
        let network = "hub 0\r\n \\ hub0port1: user.0: index=0,type=user,net=10.0.2.0\r\n\
            nic0: index=0,type=nic,model=virtio-net-pci\r\n \\ net0: index=0,type=tap,fd=9\r\n\
            filters:\r\n  - dump: type=filter-dump\r\n";
        let netdevs = super::netdevs(network);
        let found: Vec<_> = netdevs.iter().map(|it| (&*it.id, it.get("fd"))).collect();
        assert_eq!(found, [("user.0", None), ("net0", Some("9"))]);
    }
}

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

impl Qmp {
    /// The ids of the VM's network back ends, once per queue.
    pub async fn netdevs(&self) -> Result<Vec<String>, QmpError> {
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

fn netdevs(network: &str) -> Vec<String> {
    let clients = network.lines().filter_map(|line| line.split_once(": index="));
    let back_ends = clients.filter(|(_, about)| !about.contains(",type=nic,"));
    back_ends.filter_map(|(before, _)| Some(before.rsplit(' ').next()?.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn back_ends_are_found_behind_cards_and_hubs() {
        let network = "hub 0\r\n \\ hub0port1: user.0: index=0,type=user,net=10.0.2.0\r\n\
            nic0: index=0,type=nic,model=virtio-net-pci\r\n \\ net0: index=0,type=tap,fd=9\r\n\
            filters:\r\n  - dump: type=filter-dump\r\n";
        assert_eq!(super::netdevs(network), ["user.0", "net0"]);
    }
}

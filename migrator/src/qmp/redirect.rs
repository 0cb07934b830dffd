//! QMP commands that lead a guest's outgoing packets through sockets.

use std::os::fd::OwnedFd;

use qapi::qmp::{
    ChardevBackend, ChardevSocket, ChardevSocketWrapper, FilterRedirectorProperties,
    NetFilterDirection, NetfilterProperties, ObjectOptions, chardev_add, chardev_remove,
    object_add, object_del, query_chardev,
};
use serde::Deserialize;

use super::give::given_socket;
use super::{Command, Qmp, QmpError};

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
    /// A property of the back end, such as `type`, and a tap's `fd` or `ifname`.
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
            self.execute(add_given_socket(id)).await?;
        }
        self.execute(add_filter(id, netdev, outdev, indev)).await
    }

    /// Removes all redirections, also those that a killed agent has left.
    pub async fn end_redirections(&self) -> Result<(), QmpError> {
        let objects = self.children("/objects").await?;
        for id in objects.into_iter().map(|it| it.name).filter(|id| id.starts_with(GATE)) {
            self.execute(object_del { id }).await?;
        }
        let sockets: Vec<Chardev> = self.call(query_chardev {}).await?;
        for id in sockets.into_iter().map(|it| it.label).filter(|id| id.starts_with(GATE)) {
            self.execute(chardev_remove { id }).await?;
        }
        Ok(())
    }
}

/// Makes a character device of the socket that QEMU was given last.
fn add_given_socket(id: &str) -> Command {
    let data = ChardevSocket {
        addr: given_socket(GATE),
        server: Some(false),
        base: Default::default(),
        nodelay: None,
        reconnect: None,
        telnet: None,
        tls_authz: None,
        tls_creds: None,
        tn3270: None,
        wait: None,
        websocket: None,
    };
    chardev_add { id: id.into(), backend: ChardevBackend::socket(ChardevSocketWrapper { data }) }
        .into()
}

/// Leads what a back end receives from its guest through two character devices.
fn add_filter(id: String, netdev: &str, outdev: String, indev: String) -> Command {
    let base = NetfilterProperties {
        netdev: netdev.into(),
        queue: Some(NetFilterDirection::rx),
        insert: None,
        position: None,
        status: None,
    };
    let filter_redirector = FilterRedirectorProperties {
        base,
        outdev: Some(outdev),
        indev: Some(indev),
        vnet_hdr_support: None,
    };
    object_add(ObjectOptions::filter_redirector { id, filter_redirector }).into()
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

//! Why a domain cannot move, although libvirt may allow it.

use super::elements::Domain;
use super::metadata::namespaces_of_metadata;

/// Managers that have a database of their own, by the namespace of their metadata: their domain
/// would be started a second time where it came from.
const MANAGERS: [(&str, &str); 4] = [
    ("openstack.org/xmlns/libvirt/nova", "OpenStack"),
    ("kubevirt.io", "KubeVirt"),
    ("ovirt.org/vm", "oVirt"),
    ("opennebula.org/xmlns/libvirt", "OpenNebula"),
];

/// Why a domain cannot move.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause}: {remedy}")]
pub struct Obstacle {
    pub cause: String,
    /// What its operator can do.
    pub remedy: &'static str,
}

/// Something that ties a domain to its host, so that it can neither move nor be protected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tie {
    pub cause: String,
    /// The domain can move, but only by its manager.
    pub is_manager: bool,
    remedy: &'static str,
    /// The remedy for a domain that is to be protected, not moved.
    to_protect: &'static str,
}

impl Tie {
    /// A tie with one remedy for both purposes.
    #[must_use]
    pub fn new(cause: impl Into<String>, remedy: &'static str) -> Self {
        Self { cause: cause.into(), is_manager: false, remedy, to_protect: remedy }
    }

    fn or_to_protect(self, to_protect: &'static str) -> Self {
        Self { to_protect, ..self }
    }

    #[must_use]
    pub fn against_move(self) -> Obstacle {
        Obstacle { cause: self.cause, remedy: self.remedy }
    }

    #[must_use]
    pub fn against_protection(self) -> Obstacle {
        Obstacle { cause: self.cause, remedy: self.to_protect }
    }
}

pub(super) fn obstacles(domain: &Domain, xml: &str) -> Vec<Tie> {
    let devices = &domain.devices;
    let has_host_tpm = devices.tpm.iter().any(|tpm| tpm.backend.kind != "emulator");
    let mut sources = devices.disk.iter().filter_map(|disk| disk.source.as_ref());
    let has_function = devices.interface.iter().any(|interface| interface.kind == "hostdev");
    let mut teams = devices.interface.iter().filter_map(|interface| interface.teaming.as_ref());
    let has = [
        has_function.then(|| {
            Tie::new(
                "it has a virtual function by its PCI address, which is another one on other hosts",
                "name a network with <forward mode='hostdev'> instead: <interface type='network'>",
            )
            .or_to_protect("give it a virtio interface instead")
        }),
        teams.any(|team| team.kind == "transient").then(|| {
            Tie::new(
                "QEMU would attach the virtual function of this host again after a reboot",
                "remove <teaming type='transient'>; the virtio interface keeps its <teaming type='persistent'/>",
            )
        }),
        // libvirt would delete the state with the definition, also on shared storage.
        (!has_host_tpm && devices.tpm.iter().any(|tpm| tpm.backend.source.is_some())).then(|| {
            Tie::new(
                "the state of its TPM is not in libvirt's own folder",
                "move it with virsh migrate --live",
            )
            .or_to_protect(
                "shut it down, move that state to /var/lib/libvirt/swtpm, and remove its <source>",
            )
        }),
        has_host_tpm.then(|| {
            Tie::new("it has the TPM of its host", "shut it down and give it an emulated TPM")
        }),
        sources.any(|source| source.mode == "direct").then(|| {
            Tie::new(
                "QEMU reaches a volume of a storage pool by iSCSI, and the pool may be another one on other hosts",
                "shut it down, and give its disk mode='host' or type='network': virsh edit",
            )
        }),
        (!devices.hostdev.is_empty()).then(|| {
            Tie::new("it has a device of its host", "unplug that for the move: virsh detach-device")
                .or_to_protect("unplug that: virsh detach-device")
        }),
        (!devices.filesystem.is_empty()).then(|| {
            Tie::new(
                "it has a folder of its host",
                "shut it down and remove that folder, or start it on the other host",
            )
            .or_to_protect("shut it down and remove that folder")
        }),
        domain.launch_security.is_some().then(|| {
            Tie::new("it has encrypted memory", "shut it down, and start it on the other host")
                .or_to_protect("shut it down, and remove its <launchSecurity>")
        }),
    ];
    let namespaces = namespaces_of_metadata(xml);
    let is_of = |namespace: &String, mark: &str| {
        let rest = namespace.split_once("://").and_then(|(_, name)| name.strip_prefix(mark));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let managed = MANAGERS.iter().filter(|(mark, _)| namespaces.iter().any(|one| is_of(one, mark)));
    let managed = managed.map(|(_, who)| Tie {
        cause: format!("it belongs to {who}, which would start it again where it came from"),
        is_manager: true,
        remedy: "have its manager move it",
        to_protect: "use the high availability of its manager",
    });
    has.into_iter().flatten().chain(managed).collect()
}

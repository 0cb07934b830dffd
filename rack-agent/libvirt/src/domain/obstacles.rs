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

const BY_MANAGER: &str = "have its manager move it";
const BY_VIRSH: &str = "move it with virsh migrate --live";
const UNPLUG: &str = "unplug that for the move: virsh detach-device";
const WITHOUT_FOLDER: &str = "shut it down and remove that folder, or start it on the other host";
const BY_RESTART: &str = "shut it down, and start it on the other host";
const BY_POOL: &str =
    "name a network with <forward mode='hostdev'> instead: <interface type='network'>";

/// Why a domain cannot move.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{cause}: {remedy}")]
pub struct Obstacle {
    pub cause: String,
    /// What its operator can do.
    pub remedy: &'static str,
}

impl Obstacle {
    /// With a remedy for a domain that is to be protected, not moved.
    #[must_use]
    pub fn to_protection(&self) -> Self {
        let remedy = match self.remedy {
            BY_MANAGER => "use the high availability of its manager",
            BY_VIRSH => {
                "shut it down, move that state to /var/lib/libvirt/swtpm, and remove its <source>"
            }
            UNPLUG => "unplug that: virsh detach-device",
            WITHOUT_FOLDER => "shut it down and remove that folder",
            BY_RESTART => "shut it down, and remove its <launchSecurity>",
            BY_POOL => "give it a virtio interface instead",
            other => other,
        };
        Self { cause: self.cause.clone(), remedy }
    }

    /// The domain can move, but only by its manager.
    #[must_use]
    pub fn is_manager(&self) -> bool {
        self.remedy == BY_MANAGER
    }
}

pub(super) fn obstacles(domain: &Domain, xml: &str) -> Vec<Obstacle> {
    let devices = &domain.devices;
    let has_host_tpm = devices.tpm.iter().any(|tpm| tpm.backend.kind != "emulator");
    let mut sources = devices.disk.iter().filter_map(|disk| disk.source.as_ref());
    let has_function = devices.interface.iter().any(|interface| interface.kind == "hostdev");
    let mut teams = devices.interface.iter().filter_map(|interface| interface.teaming.as_ref());
    let has = [
        (
            has_function,
            "it has a virtual function by its PCI address, which is another one on other hosts",
            BY_POOL,
        ),
        (
            teams.any(|team| team.kind == "transient"),
            "QEMU would attach the virtual function of this host again after a reboot",
            "remove <teaming type='transient'>; the virtio interface keeps its <teaming type='persistent'/>",
        ),
        (
            // libvirt would delete it with the definition, also on shared storage.
            !has_host_tpm && devices.tpm.iter().any(|tpm| tpm.backend.source.is_some()),
            "the state of its TPM is not in libvirt's own folder",
            BY_VIRSH,
        ),
        (has_host_tpm, "it has the TPM of its host", "shut it down and give it an emulated TPM"),
        (
            sources.any(|source| source.mode == "direct"),
            "QEMU reaches a volume of a storage pool by iSCSI, and the pool may be another one on other hosts",
            "shut it down, and give its disk mode='host' or type='network': virsh edit",
        ),
        (!devices.hostdev.is_empty(), "it has a device of its host", UNPLUG),
        (!devices.filesystem.is_empty(), "it has a folder of its host", WITHOUT_FOLDER),
        (domain.launch_security.is_some(), "it has encrypted memory", BY_RESTART),
    ];
    let has = has.into_iter().filter(|(has, ..)| *has);
    let has = has.map(|(_, cause, remedy)| Obstacle { cause: cause.to_owned(), remedy });
    let namespaces = namespaces_of_metadata(xml);
    let is_of = |namespace: &String, mark: &str| {
        let rest = namespace.split_once("://").and_then(|(_, name)| name.strip_prefix(mark));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let managed = MANAGERS.iter().filter(|(mark, _)| namespaces.iter().any(|one| is_of(one, mark)));
    let managed = managed.map(|(_, who)| Obstacle {
        cause: format!("it belongs to {who}, which would start it again where it came from"),
        remedy: BY_MANAGER,
    });
    has.chain(managed).collect()
}

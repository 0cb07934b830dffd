//! The settings of the cloud's services. What migrations depend on is left at its default.

use std::path::Path;

use super::installed;
use crate::Host;
use crate::lab::topology::MANAGEMENT;

pub(super) const STATE: &str = "/var/lib/libvirt/nova";
/// Nova's default, and the one for aggregates.
const FILTERS: &str = "ComputeFilter,ComputeCapabilitiesFilter,ImagePropertiesFilter,\
    ServerGroupAntiAffinityFilter,ServerGroupAffinityFilter,AggregateInstanceExtraSpecsFilter";

fn database(section: &str, name: &str) -> String {
    format!("[{section}]\nconnection = mysql+pymysql://root@{MANAGEMENT}/{name}\n")
}

fn client(section: &str, more: &str) -> String {
    format!(
        "[{section}]\nauth_type = password\nauth_url = http://{MANAGEMENT}:5000/v3\nusername = admin\npassword = lab\n\
         project_name = admin\nuser_domain_id = default\nproject_domain_id = default\n{more}\n"
    )
}

fn common(state: &str, more: &str) -> String {
    let at = |path| format!("endpoint_override = http://{MANAGEMENT}:{path}");
    let own = format!(
        "[DEFAULT]\ntransport_url = rabbit://guest:guest@{MANAGEMENT}:5672/\nstate_path = {state}\nuse_stderr = true\n{more}\n\
         [oslo_concurrency]\nlock_path = {state}\n[vnc]\nenabled = false\n[glance]\n{}\n",
        at("9292/image")
    );
    [
        own,
        client("placement", &at("8778")),
        client("neutron", &at("9292/network")),
        client("service_user", ""),
    ]
    .concat()
}

/// By file. Pages are short, so that a few servers need several.
pub(super) fn control(folder: &Path) -> [(&'static str, String); 3] {
    let folder = folder.display().to_string();
    let keys = ["fernet_tokens", "fernet_receipts", "credential"]
        .map(|it| format!("[{it}]\nkey_repository = {folder}/keys\n"));
    let keystone = "[oslo_messaging_notifications]\ndriver = noop\ntransport_url = fake://\n[identity]\npassword_hash_rounds = 4\n";
    let nova = [
        common(&folder, &format!("my_ip = {MANAGEMENT}\nreclaim_instance_interval = 3600")),
        client("keystone_authtoken", "service_type = compute"),
        database("api_database", "api"),
        database("database", "cell1"),
        "[api]\nmax_limit = 3\n[conductor]\nworkers = 1\n[scheduler]\nworkers = 1\n".into(),
        format!("[filter_scheduler]\nenabled_filters = {FILTERS}\n"),
    ];
    [
        ("keystone.conf", database("database", "keystone") + &keys.concat() + keystone),
        (
            "placement.conf",
            database("placement_database", "placement")
                + &client("keystone_authtoken", "service_type = placement"),
        ),
        ("nova.conf", nova.concat()),
    ]
}

/// Nova knows the host with its domain, as at most sites. Its inspection of images takes the
/// guests' kernel for a disk with a broken partition table. The lab's Neutron sends no events.
/// `storage` has further lines for the section `libvirt`.
pub(super) fn compute(host: &Host, file: &Path, native_tls: bool, storage: &str) -> String {
    let own = format!(
        "my_ip = {}\nhost = {}.lab\ncompute_driver = libvirt.LibvirtDriver",
        host.management,
        host.name()
    );
    format!(
        "{}[libvirt]\nvirt_type = qemu\ncpu_mode = none\nlive_migration_inbound_addr = {}\n\
         live_migration_with_native_tls = {native_tls}\n{storage}\
         [compute]\nlive_migration_wait_for_vif_plug = false\n\
         [workarounds]\ndisable_deep_image_inspection = true\n\
         [nova_sys_admin]\nhelper_command = {}/venv/bin/privsep-helper --config-file {}\n",
        common(STATE, &own),
        host.address,
        installed().display(),
        file.display()
    )
}

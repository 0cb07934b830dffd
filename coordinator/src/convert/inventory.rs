//! Conversion of the inventory, links and their limits.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use rackferry_fleet::{
    EvacuationId, Fleet, LaneView, Link, LinkView, Listed, MovePolicy, ProtectPolicy, Record,
    Topology, VmName,
};
use rackferry_inventory::{
    ANTI_AFFINITY, Inventory, JOB, Labels, Mistake, Mistakes, Policy, SUSPEND_GROUP, VmLabels,
};
use rackferry_model::{HostName, dedup_domain, name::RECEIVED_NAME_LIMIT};
use rackferry_proto::{Reason, refuse, v1};
use tonic::Status;

use super::{limit::limit, view::host};

/// Adds what the log lacks to an inventory: the labels, and what an older version has not read
/// from them.
pub fn add_labels(record: &mut Record) {
    let Record::Inventory(known) = record else { return };
    let Ok(inventory) = rackferry_inventory::read("inventory", &known.text) else {
        tracing::warn!("the stored inventory has mistakes, so VMs have no labels: import it again");
        return;
    };
    known.topology.jobs = named(&inventory, JOB);
    known.topology.dedup_domains = labels(&inventory, dedup_domain::LABEL);
    known.topology.labels = all_labels(&inventory);
    known.topology.warnings = warnings(&inventory);
    known.topology.migration_addresses = migration_addresses(&inventory);
}

fn migration_addresses(inventory: &Inventory) -> BTreeMap<HostName, IpAddr> {
    let hosts = inventory.racks.iter().flat_map(|rack| &rack.hosts);
    hosts.filter_map(|host| Some((host.name.as_str().into(), host.mig_addr?))).collect()
}

fn warnings(inventory: &Inventory) -> Vec<(String, String)> {
    let all = Mistakes::new("inventory", inventory.warnings.clone());
    let told = |it: &Mistake| {
        (format!("line {} of the inventory: {}", it.line, it.what), it.advice.clone())
    };
    all.all().iter().map(told).collect()
}

fn all_labels(inventory: &Inventory) -> BTreeMap<VmName, Arc<Labels>> {
    inventory.vms.iter().map(|vm| (vm.name.as_str().into(), vm.labels.clone())).collect()
}

/// An empty label is none.
fn named(inventory: &Inventory, label: &str) -> BTreeMap<VmName, String> {
    let mut values = labels(inventory, label);
    values.retain(|_, value| !value.is_empty());
    values
}

/// The VMs that have a label, each with its value.
fn labels(inventory: &Inventory, label: &str) -> BTreeMap<VmName, String> {
    let labelled = |vm: &VmLabels| Some((vm.name.as_str().into(), vm.labels.get(label)?.clone()));
    inventory.vms.iter().filter_map(labelled).collect()
}

/// Reads a file that is to be imported: its text, what the fleet decides by, and how much it is.
pub fn import(
    message: v1::ImportInventoryRequest,
) -> Result<(String, Topology, v1::InventorySummary), Status> {
    let v1::ImportInventoryRequest { name, text } = message;
    let name =
        if name.is_empty() || name.len() > RECEIVED_NAME_LIMIT { "inventory" } else { &name };
    let inventory = rackferry_inventory::read(name, &text)
        .map_err(|mistakes| refuse(Reason::InvalidInventory, mistakes.to_string()))?;
    Ok((text, topology(&inventory), inventory.summary().into()))
}

fn topology(inventory: &Inventory) -> Topology {
    let racks = inventory.racks.iter().map(|rack| {
        let hosts = rack.hosts.iter().map(|host| host.name.as_str().into());
        (rack.name.as_str().into(), hosts.collect())
    });
    let links = inventory.links.iter().map(|link| Link {
        name: link.name.as_str().into(),
        a: link.a.clone(),
        b: link.b.clone(),
        rate: link.rate,
        cost: link.cost,
    });
    let hosts = inventory.racks.iter().flat_map(|rack| &rack.hosts);
    let headroom = hosts.filter_map(|host| Some((host.name.as_str().into(), host.mem_headroom?)));
    let hosts = inventory.racks.iter().flat_map(|rack| &rack.hosts);
    let cpus = hosts.clone().filter_map(|host| Some((host.name.as_str().into(), host.cpus?)));
    let compressed = inventory.links.iter().filter(|link| link.compress_always);
    let memory = hosts.filter_map(|host| Some((host.name.as_str().into(), host.mem?)));
    let storage = inventory.racks.iter().filter(|rack| !rack.storage.is_empty());
    Topology {
        racks: racks.collect(),
        links: links.collect(),
        headroom: headroom.collect(),
        memory: memory.collect(),
        cpus: cpus.collect(),
        compressed: compressed.map(|link| link.name.as_str().into()).collect(),
        storage: storage.map(|rack| (rack.name.as_str().into(), rack.storage.clone())).collect(),
        groups: labels(inventory, ANTI_AFFINITY),
        labels: all_labels(inventory),
        warnings: warnings(inventory),
        migration_addresses: migration_addresses(inventory),
        jobs: named(inventory, JOB),
        dedup_domains: labels(inventory, dedup_domain::LABEL),
        suspend_groups: named(inventory, SUSPEND_GROUP),
        protected: protected(inventory),
        policies: inventory.policies.iter().map(|one| policy(one, &inventory.vms)).collect(),
    }
}

/// The first of a VM's policies that has the key `protect` applies.
fn protected(inventory: &Inventory) -> BTreeMap<VmName, ProtectPolicy> {
    let policies: Vec<_> = inventory.policies.iter().filter(|it| it.protect.is_some()).collect();
    let of = |vm: &VmLabels| {
        let policy = policies.iter().find(|it| it.is_for(&vm.labels))?;
        let (name, budget_percent) = (policy.name.clone(), policy.budget_percent);
        Some((
            vm.name.as_str().into(),
            ProtectPolicy { name, mode: policy.protect??, budget_percent },
        ))
    };
    inventory.vms.iter().filter_map(of).collect()
}

fn policy(policy: &Policy, vms: &[VmLabels]) -> MovePolicy {
    let matches = |vm: &&VmLabels| policy.is_for(&vm.labels);
    MovePolicy {
        name: policy.name.clone(),
        vms: vms.iter().filter(matches).map(|vm| vm.name.as_str().into()).collect(),
        priority: policy.priority,
        max_downtime_ms: policy.max_downtime_ms,
        disruption: policy.disruption,
        post_copy: policy.post_copy,
    }
}

/// How much is in a file that was imported.
pub fn summary_of(text: &str) -> Option<v1::InventorySummary> {
    rackferry_inventory::read("inventory", text).ok().map(|read| read.summary().into())
}

/// The inventory as it stands, against what agents say; without its summary, for a file takes time
/// to be read.
pub fn inventory(fleet: &Fleet) -> v1::GetInventoryResponse {
    let Some(known) = fleet.inventory() else { return v1::GetInventoryResponse::default() };
    let hosts = fleet.hosts();
    let away = |name: &&rackferry_fleet::HostName| {
        !hosts.iter().any(|host| host.name == **name && host.connection.is_some())
    };
    let racks = known.topology.racks.iter().map(|(name, listed)| v1::InventoryRack {
        name: name.to_string(),
        hosts: listed.iter().map(ToString::to_string).collect(),
        away: listed.iter().filter(away).map(ToString::to_string).collect(),
    });
    let racks = racks.collect();
    let strange = hosts.iter().filter(|host| host.listed != Listed::Yes).cloned();
    v1::GetInventoryResponse {
        text: known.text.clone(),
        imported_unix_ms: fleet.calendar().unix_ms(known.imported),
        summary: None,
        racks,
        links: links(fleet),
        strangers: strange.map(host).collect(),
        import_warnings: Vec::new(),
    }
}

/// Every link with its limit and its use.
pub fn links(fleet: &Fleet) -> Vec<v1::LinkStatus> {
    fleet.links().into_iter().map(link).collect()
}

fn link(view: LinkView) -> v1::LinkStatus {
    let limit = view.limit.map(|of| limit(&view.name, of));
    let [forth, back] = view.lanes.map(|lane| Some(self::lane(lane)));
    let of_evacuation = |(id, bytes_per_second): (EvacuationId, u64)| v1::EvacuationLimit {
        evacuation: id.to_string(),
        bytes_per_second,
    };
    let status = v1::LinkStatus {
        in_force: view.in_force.map(|limit| v1::LimitInForce {
            bytes_per_second: limit.bytes_per_second,
            evacuations: limit.evacuations.iter().map(ToString::to_string).collect(),
        }),
        evacuation_limits: view.evacuation_limits.into_iter().map(of_evacuation).collect(),
        name: view.name.to_string(),
        limit,
        forth,
        back,
        ..v1::LinkStatus::default()
    };
    match view.link {
        None => status,
        Some(Link { a, b, rate, cost, .. }) => {
            v1::LinkStatus { a, b, bytes_per_second: rate, cost, ..status }
        }
    }
}

fn lane(view: LaneView) -> v1::LaneStatus {
    v1::LaneStatus {
        moves: view.moves,
        allotted_bytes_per_second: view.allotted,
        sent_bytes_per_second: Some(view.sent),
    }
}

#[cfg(test)]
mod tests {
    use rackferry_fleet::{InventoryRecord, Moment};

    use super::*;

    #[test]
    fn what_the_fleet_decides_by_is_in_the_topology() {
        let text = "
version: 1
defaults: { mem_headroom: 10% }
racks:
  - name: r1
    hosts: [{ name: h1 }, { name: h2, mem_headroom: 25% }]
vms:
  - { name: 'db-[1-2]', labels: { anti_affinity: db } }
  - { name: web, labels: { tier: front, job: train } }
policies:
  - { name: databases, match: { anti_affinity: db }, max_downtime: 100ms, priority: 10 }
  - { name: front, match: { tier: front, anti_affinity: db }, disruption: none }
";
        let message =
            v1::ImportInventoryRequest { name: "site.yaml".to_owned(), text: text.to_owned() };
        let (_, topology, _) = import(message).unwrap();
        let headroom: Vec<_> = topology.headroom.iter().map(|(h, p)| (h.as_str(), *p)).collect();
        assert_eq!(headroom, [("h1", 10), ("h2", 25)]);
        let groups: Vec<_> =
            topology.groups.iter().map(|(v, g)| (v.to_string(), g.as_str())).collect();
        assert_eq!(groups, [("db-1".to_owned(), "db"), ("db-2".to_owned(), "db")]);
        assert_eq!(topology.jobs, BTreeMap::from([("web".into(), "train".to_owned())]));
        let databases = MovePolicy {
            name: "databases".to_owned(),
            vms: ["db-1".into(), "db-2".into()].into(),
            priority: Some(10),
            max_downtime_ms: Some(100),
            disruption: None,
            post_copy: None,
        };
        assert_eq!(topology.policies[0], databases);
        assert!(topology.policies[1].vms.is_empty(), "web has one of two labels");
    }

    #[test]
    fn only_a_policy_protects_and_its_values_are_checked() {
        let with = |keys: &str| {
            let text = format!(
                "version: 1
vms:
  - {{name: db, labels: {{protect: full}}}}
  - {{name: test, labels: {{protect: full, env: test}}}}
policies:
  - {{name: tests, match: {{env: test}}, protect: none}}
  - {{name: vital, match: {{protect: full}}, {keys}}}
"
            );
            import(v1::ImportInventoryRequest { name: String::new(), text })
        };
        assert!(with("priority: 1").unwrap().1.protected.is_empty());
        let mode = "full".parse().unwrap();
        let vital = ProtectPolicy { name: "vital".into(), mode, budget_percent: Some(20) };
        let protected = with("protect: full, budget: 20%").unwrap().1.protected;
        assert_eq!(protected, BTreeMap::from([("db".into(), vital)]));
        for (keys, advice) in [
            ("protect: true", "use standby, full or none"),
            ("protect: full, budget: 51%", "use 1% to 50%"),
            ("budget: 5%", "add protect"),
        ] {
            let refusal = with(keys).unwrap_err();
            assert!(refusal.message().contains(advice), "{refusal}");
        }
    }

    #[test]
    fn a_group_that_is_too_large_is_refused() {
        let with = |vms| {
            let text = format!(
                "version: 1\nvms: [{{name: 'w[1-{vms}]', labels: {{suspend_group: mpi}}}}]\n"
            );
            import(v1::ImportInventoryRequest { name: String::new(), text })
        };
        assert_eq!(with(256).unwrap().1.suspend_groups.len(), 256);
        assert!(with(257).unwrap_err().message().contains("more than 256 VMs"));
    }

    #[test]
    fn an_inventory_of_an_earlier_version_gets_its_jobs() {
        let text = "version: 1\nvms: [{name: web, labels: {job: train}}]\n".to_owned();
        let (topology, imported) = (Topology::default(), Moment(7));
        let mut record = Record::Inventory(Box::new(InventoryRecord { text, topology, imported }));
        add_labels(&mut record);
        let Record::Inventory(known) = record else { panic!("it is another record") };
        assert_eq!(known.topology.jobs, BTreeMap::from([("web".into(), "train".to_owned())]));
        assert_eq!(known.topology.labels[&"web".into()]["job"], "train");
    }
}

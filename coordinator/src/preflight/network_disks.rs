//! The warnings of network disks that an older agent keeps from being compared. Such an agent says
//! nothing of them, so the coordinator does.

use rackferry_proto::v1::{CheckReport, Finding, FindingCode, NetworkDisk};

use super::warning;

/// An agent that compares network disks returns their list. An older one ignores it.
pub fn not_compared(asked: &[NetworkDisk], answer: &CheckReport) -> Vec<Finding> {
    let warn = |disk: &NetworkDisk| {
        let what = match (disk.image_id.is_empty(), disk.servers.is_empty()) {
            (false, _) => "its network disk",
            (true, false) => "the server of its network disk",
            // Its source has said that no target can compare it.
            (true, true) => return None,
        };
        let cause = format!("{what} {} is not compared: this agent is older", disk.label);
        let fix = "update it, or make sure that this host reaches the same disk, and not a copy";
        Some(warning(FindingCode::File, &cause, fix))
    };
    asked.iter().filter(|_| answer.network_disks.is_empty()).filter_map(warn).collect()
}

/// Names the network disks in a domain's XML if its source has listed none. libvirt writes the
/// protocol of a source first, and its name next.
pub fn unlisted(xml: &str, listed: &[NetworkDisk]) -> Vec<Finding> {
    let warn = |source: &str| {
        let parts = Vec::from_iter(source.splitn(5, ['\'', '"']));
        let label = match parts[..] {
            [_, protocol, " name=", name, ..] => format!("{protocol} {name}"),
            _ => parts.get(1).copied().unwrap_or_default().to_owned(),
        };
        let cause = format!(
            "its network disk ({label}) is not compared: the agent of its host has not listed it"
        );
        let fix =
            "update that agent, or make sure that the target reaches the same disk, and not a copy";
        warning(FindingCode::File, &cause, fix)
    };
    xml.split("<source protocol=").skip(1).filter(|_| listed.is_empty()).map(warn).collect()
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::DiskServer;

    use super::*;

    fn subjects(findings: Vec<Finding>) -> Vec<String> {
        let subject = |it: Finding| it.cause.split(" is not compared").next().unwrap().to_owned();
        findings.into_iter().map(subject).collect()
    }

    #[test]
    fn a_target_that_ignores_the_id_or_the_server_of_a_disk_is_named() {
        let disk = |label: &str| NetworkDisk { label: label.into(), ..Default::default() };
        let asked = [
            NetworkDisk { image_id: "a".into(), ..disk("vda") },
            NetworkDisk { servers: vec![DiskServer::default()], ..disk("vdb") },
            disk("vdc"),
        ];
        let compared = CheckReport { network_disks: asked.to_vec(), ..Default::default() };
        assert_eq!(not_compared(&asked, &compared), []);
        assert_eq!(
            subjects(not_compared(&asked, &CheckReport::default())),
            ["its network disk vda", "the server of its network disk vdb"]
        );
    }

    #[test]
    fn the_disks_that_a_source_has_not_listed_are_named() {
        let xml = "<source file='/a'/><source protocol='rbd' name='vms/db'/>
            <source protocol='nbd'><host name='san'/></source>";
        assert_eq!(unlisted(xml, &[NetworkDisk::default()]), []);
        assert_eq!(
            subjects(unlisted(xml, &[])),
            ["its network disk (rbd vms/db)", "its network disk (nbd)"]
        );
    }
}

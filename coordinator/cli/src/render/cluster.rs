//! Table of coordinators.

use rackferry_model::view::Cluster;

use super::table;

/// The coordinators, the leader, and how far the others are behind.
pub fn status(cluster: &Cluster) -> String {
    let rows = cluster.nodes.iter().map(|node| {
        let behind = match node.matched_index {
            _ if node.silent => "no answer".to_owned(),
            Some(matched) => cluster.last_log_index.saturating_sub(matched).to_string(),
            None => "-".to_owned(),
        };
        vec![node.id.to_string(), node.addr.clone(), node.role.to_string(), behind]
    });
    let table = table(&["id", "address", "role", "behind"], &["id", "behind"], rows);
    let leader = match cluster.leader_id {
        None => "No coordinator is the leader".to_owned(),
        Some(id) => format!("Coordinator {id} leads"),
    };
    format!(
        "{leader}, according to coordinator {}: term {}, log up to {}, applied up to {}, snapshot up to {}.\n\n{table}",
        cluster.node_id,
        cluster.term,
        cluster.last_log_index,
        cluster.applied_index,
        cluster.snapshot_index,
    )
}

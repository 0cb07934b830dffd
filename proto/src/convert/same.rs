//! Conversions between messages and structs of the model that have the same fields.

use rackferry_model::{
    Saving,
    preparation::{HeldFigures, RoundFigures},
    protection::ReplicaFigures,
    sample::Cpus,
    simulation::MovesAtOnce,
    view,
};

use crate::v1;

/// Implements `From` field by field. A field that only one side has does not compile.
macro_rules! same_fields {
    ($($from:path => $to:ty { $($field:ident),* })*) => {$(
        impl From<$from> for $to {
            fn from($from { $($field),* }: $from) -> Self {
                Self { $($field),* }
            }
        }
    )*};
}

same_fields! {
    v1::HostLoad => view::HostLoad { host, memory_before, memory_after, cpus_before, cpus_after }
    v1::Estimate => view::Estimate { expected, low, high }
    v1::LinkForecast => view::LinkForecast { link, bytes, seconds }
    v1::FewerBytes => view::FewerBytes { saved_bytes, more_seconds }
    v1::MovedDefinition => view::MovedDefinition { vm, source_host, target_host, disk_bytes }
    v1::LaneStatus => view::Lane { moves, allotted_bytes_per_second, sent_bytes_per_second }
    v1::EvacuationLimit => view::EvacuationLimit { evacuation, bytes_per_second }
    v1::LimitInForce => view::LimitInForce { bytes_per_second, evacuations }
    v1::InventorySummary => view::Summary { racks, hosts, spines, links, policies, vms }
    view::Summary => v1::InventorySummary { racks, hosts, spines, links, policies, vms }
    v1::InventoryRack => view::Rack { name, hosts, away }
    v1::ServedPart => view::ServedPart { rack, bytes }
    v1::VmMemory => view::VmMemory {
        taken_unix_ms, zero_bytes, duplicate_bytes, distinct_bytes, compressed_bytes, shared_ratio,
        written_bytes_per_minute
    }
    view::PlannedMove => v1::PlannedMove { vm, source_host, target_host, memory_bytes }
    view::Card => v1::Card {
        kind, address, interface, model, driver, firmware, link_up, functions, free, iommu_groups
    }
    Cpus => v1::Cpus { kernel, cores, idle_cores, page_ns, agent_cores }
    ReplicaFigures => v1::ReplicaFigures {
        checkpoints, paused_us, logical_bytes, wire_bytes, send_bytes_per_second
    }
    v1::ReplicaFigures => ReplicaFigures {
        checkpoints, paused_us, logical_bytes, wire_bytes, send_bytes_per_second
    }
    HeldFigures => v1::HeldFigures {
        memory_bytes, disk_bytes, taken_memory_bytes, taken_storage_bytes
    }
    v1::HeldFigures => HeldFigures {
        memory_bytes, disk_bytes, taken_memory_bytes, taken_storage_bytes
    }
    RoundFigures => v1::RoundFigures {
        total_bytes, read_bytes, changed_bytes, skipped_bytes, wire_bytes
    }
    v1::RoundFigures => RoundFigures {
        total_bytes, read_bytes, changed_bytes, skipped_bytes, wire_bytes
    }
    Saving => v1::Saving {
        stock_bytes, memory_wire_bytes, disk_wire_bytes, disk_stock_bytes, deduplication_bytes,
        compression_bytes, storage_bytes
    }
    v1::Saving => Saving {
        stock_bytes, memory_wire_bytes, disk_wire_bytes, disk_stock_bytes, deduplication_bytes,
        compression_bytes, storage_bytes
    }
    v1::MoveLimits => MovesAtOnce {
        moves_total, outgoing_per_host, incoming_per_host, switchovers_total, switchovers_per_host
    }
}

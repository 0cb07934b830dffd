//! Racks.

use insta::assert_snapshot;
use rackferry_proto::v1::{GetRackResponse, ServedPart};

use super::{GIB, view};
use crate::render::{json, rack};

#[test]
fn racks() {
    let part = |rack: &str, bytes| ServedPart { rack: rack.to_owned(), bytes };
    let known = GetRackResponse {
        rack: "r12".to_owned(),
        hosts: 40,
        vms: 2000,
        vm_memory_bytes: 16_000 * GIB,
        vms_known: 1997,
        alone_bytes: 1800 * GIB,
        together_bytes: 450 * GIB,
        elsewhere: vec![part("r13", 300 * GIB), part("r14", 9 * GIB)],
    };
    assert_snapshot!("rack", rack::detail(&view(&known)));
    assert_snapshot!("json_rack", json::done::<rackferry_model::view::RackDetail>(&view(&known)));
    let unknown =
        GetRackResponse { rack: "r12".to_owned(), hosts: 1, vms: 3, ..Default::default() };
    assert_snapshot!("rack_unknown", rack::detail(&view(&unknown)));
}

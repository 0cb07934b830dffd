//! Records as released coordinators wrote them.

use rackferry_fleet::Record;
use serde_json::Value;

/// Whether `now` has every value of `before`.
fn keeps(before: &Value, now: &Value) -> bool {
    match before {
        Value::Object(all) => all.iter().all(|(key, value)| keeps(value, &now[key])),
        Value::Array(all) => all.iter().enumerate().all(|(at, value)| keeps(value, &now[at])),
        _ => before == now,
    }
}

#[test]
fn records_of_jobs_groups_and_devices_open_whole() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released/371c1bc8/records.jsonl");
    let records = std::fs::read_to_string(path).unwrap();
    assert!(records.contains("suspension.v1"));
    for line in records.lines() {
        let now = serde_json::to_value(serde_json::from_str::<Record>(line).unwrap()).unwrap();
        assert!(keeps(&serde_json::from_str(line).unwrap(), &now), "{line}\n{now}");
    }
}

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
fn released_records_open_whole() {
    // With keys of groups, and of the log's versions 8 and 9.
    let releases =
        [("371c1bc8", &["suspension.v1"][..]), ("2383a429", &["\"protected\"", "dedup_domains"])];
    for (commit, keys) in releases {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released");
        let records = std::fs::read_to_string(format!("{folder}/{commit}/records.jsonl")).unwrap();
        assert!(keys.iter().all(|key| records.contains(key)), "{commit}");
        for line in records.lines() {
            let now = serde_json::to_value(serde_json::from_str::<Record>(line).unwrap()).unwrap();
            assert!(keeps(&serde_json::from_str(line).unwrap(), &now), "{line}\n{now}");
        }
    }
}

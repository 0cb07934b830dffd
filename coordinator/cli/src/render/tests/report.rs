//! Reports of evacuations.

use rackferry_model::view::Evacuation;
use rackferry_proto::v1;

use super::{NOW, incomplete, running};
use crate::render::{evacuation, report};

#[test]
fn a_report_is_the_outcome_with_dates() {
    let ended = incomplete().into();
    let text = report::text(&ended, NOW);
    assert!(text.contains(&evacuation::outcome(&ended)), "{text}");
    assert!(text.ends_with("896.0 MiB by deduplication, 64.0 MiB by compression"), "{text}");
    assert!(text.contains("1970-01-01T00:16:40Z") && text.contains("1970-01-01T00:17:55Z"));
    assert!(report::text(&running().into(), NOW).contains("not yet"));
}

#[test]
fn a_report_gives_no_leave_to_cut_the_power() {
    let state = v1::EvacuationState::Done.into();
    let done = Evacuation::from(v1::Evacuation { state, ..incomplete() });
    let advice = format!("Before you switch them off, run: rackferry status {}", done.id);
    for text in [report::text(&done, NOW), report::html(&done, NOW)] {
        assert!(text.contains(&advice), "{text}");
    }
}

#[test]
fn names_and_reasons_stay_text() {
    let mut one = Evacuation::from(incomplete());
    one.sources = vec!["</title><script>".to_owned()];
    one.vms[0].vm = "007".to_owned();
    one.vms[1].vm = "=1+1".to_owned();
    one.vms[1].reason = "<script>, \"ü\"\n;@x".to_owned();
    let html = report::html(&one, NOW);
    assert!(!html.contains("<script") && !html.contains("http"), "{html}");
    let csv = report::csv(&one);
    let rows: Vec<_> =
        csv::Reader::from_reader(csv.as_bytes()).records().map(Result::unwrap).collect();
    assert_eq!([&rows[0][1], &rows[0][10]], ["'007", "42"]);
    assert_eq!([&rows[1][1], &rows[1][5], &rows[1][10]], ["'=1+1", "<script>, \"ü\" ;'@x", ""]);
}

//! Compatibility with released commits; `tests/released/README.md` explains how to add one.

use rackferry_tests::lab::site::Settings;
use rackferry_tests::{released, runs_here};

#[test]
fn what_was_released_keeps_working() {
    if !runs_here("what_was_released_keeps_working") {
        return;
    }
    let commits = released::commits().unwrap();
    assert!(!commits.is_empty());
    for commit in commits {
        let found = released::play(&commit, &Settings::default().programs).unwrap();
        assert!(found.is_empty(), "{}:\n{}", commit.display(), found.join("\n"));
    }
}

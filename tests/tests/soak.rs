//! A short soak.

use rackferry_tests::libvirt;
use rackferry_tests::trials::soak::{self, Options, Tally};

#[test]
fn nothing_is_lost_when_an_operator_acts_among_faults() {
    if !libvirt::is_here("soak") {
        return;
    }
    let mut tally = Tally::default();
    soak::run(&Options { seed: 1, episodes: 2, ..Options::default() }, &mut tally).unwrap();
    println!("{tally}");
    assert_eq!(tally.episodes, 2);
    assert!(tally.steps() >= 8, "too many steps were ruled out");
}

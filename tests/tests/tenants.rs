//! What a VM sends does not depend on the content of another dedup domain.

use clap::ValueEnum;
use rackferry_tests::runs_here;
use rackferry_tests::trials::tenants::{self, Mode, Place};

#[test]
fn only_the_same_dedup_domain_in_the_target_rack_saves_bytes() {
    if runs_here("tenants") {
        tenants::run(&[Mode::Rack], &[Place::Rack]).unwrap();
    }
}

#[test]
#[ignore = "starts 200 VMs"]
fn no_mode_shows_the_content_of_another_dedup_domain() {
    if runs_here("tenants") {
        tenants::run(Mode::value_variants(), Place::value_variants()).unwrap();
    }
}

//! A small number of seeds, for every test run.

use proptest::prelude::*;
use rackferry_simulation::coverage::Coverage;
use rackferry_simulation::{play, replay};

fn checked_coverage(seed: u64) -> Coverage {
    let report = play(seed, None);
    if let Some(violation) = report.violation {
        let trace = replay(seed, None).trace;
        let last = &trace[trace.len().saturating_sub(80)..];
        panic!("seed {seed}: {violation:?}\n{}", last.join("\n"));
    }
    report.coverage
}

fn assert_holds(seed: u64) {
    checked_coverage(seed);
}

/// The source's libvirt dies around the commit, and its agent before libvirt is back.
#[test]
fn seeds_with_a_rare_order_of_faults_hold() {
    [142_197, 227_174, 268_412].into_iter().for_each(assert_holds);
}

/// The only definition of a domain is left on a host that does not own it, or a forgotten one
/// stays.
#[test]
fn an_operator_can_start_a_domain_after_both_hosts_failed() {
    let seeds = [40_751, 48_295, 88_383, 131_679, 143_047, 206_503, 272_951];
    seeds.into_iter().for_each(assert_holds);
}

#[test]
fn a_domain_that_was_resumed_by_hand_on_its_target_migrates_again() {
    assert_holds(99_071);
}

#[test]
fn a_domain_that_died_on_its_target_before_it_ran_is_managed_once_it_is_started() {
    assert_holds(161_799);
}

#[test]
fn a_manager_is_followed_after_it_has_vetoed_somebody_elses_request() {
    assert_holds(15_260);
}

#[test]
fn a_vm_on_a_block_device_is_not_forgotten_when_its_backup_dies_in_taking_over() {
    assert_holds(10_135_236_737_498_886_659);
}

/// The primary is cut off and runs on, and its backup's checkpoint is old.
#[test]
fn an_operator_who_follows_a_refusal_puts_no_second_writer_on_a_block_device() {
    [28_399, 40_807].into_iter().for_each(assert_holds);
}

#[test]
fn no_order_resumes_a_copy_that_a_cut_virsh_migrate_has_left_paused() {
    [223, 551, 559].into_iter().for_each(assert_holds);
}

#[test]
fn a_migration_ends_that_virsh_migrate_has_overtaken() {
    assert_holds(1055);
}

/// `virsh migrate` has brought that VM to the busy target that the move waits for.
#[test]
fn a_queued_move_goes_elsewhere_when_a_vm_of_its_group_is_found_on_its_target() {
    assert_holds(7_005_039);
}

/// The log keeps no history, and the guest powers itself off while it lacks pages.
#[test]
fn a_loan_ends_although_its_migration_is_beyond_the_history() {
    assert_holds(7_014_456);
}

/// The coordinator has given up a migration whose session still calls its target.
#[test]
fn a_vm_never_has_two_sessions_on_its_source() {
    assert_holds(7_024_159);
}

/// `virsh migrate` has brought the domain to a host whose agent still lists a dead copy.
#[test]
fn advice_on_a_dead_copy_spares_a_domain_that_runs_there_by_now() {
    assert_holds(7_038_471);
}

/// Its target is declared dead after the commit, and its silent source has gone on.
#[test]
fn a_member_of_a_group_has_not_ended_while_its_migration_may_be_undone() {
    assert_holds(7_075_538);
}

#[test]
fn guests_that_write_too_fast_keep_no_evacuation_on_hold() {
    assert_holds(7_066_687);
}

/// The source has died after its last word, and the target has resumed the guest behind a cut link.
#[test]
fn advice_on_a_paused_target_spares_one_that_runs_by_now() {
    assert_holds(8_025_415);
}

/// libvirt has not reported yet that the stream has ended.
#[test]
fn a_shutdown_waits_for_a_source_that_has_just_stopped() {
    assert_holds(8_083_751);
}

#[test]
fn a_target_expects_no_source_for_a_copy_that_its_operator_has_removed() {
    assert_holds(14_807);
}

#[test]
fn doctors_advice_ends_a_migration_whose_domain_was_migrated_back_at_once() {
    assert_holds(8_030_422);
}

#[test]
fn the_answer_to_a_repeated_call_may_overtake_the_first_one() {
    assert_holds(8_041_513);
}

#[test]
fn doctors_advice_frees_a_group_whose_member_has_left_its_migration_by_virsh() {
    assert_holds(9_004_318);
}

#[test]
fn a_dead_copy_whose_mark_a_full_disk_has_kept_does_no_harm() {
    assert_holds(9_007_927);
}

/// A later owner is declared dead, so that this source may have the last definition.
#[test]
fn the_dead_source_of_a_complete_move_stays_while_its_domain_is_lost() {
    assert_holds(9_166_759);
}

#[test]
fn an_evacuation_that_a_full_outbox_has_cut_succeeds_when_it_is_repeated() {
    assert_holds(9_169_661);
}

/// The link to the backup has returned just after the coordinators decided on the failover.
#[test]
fn a_checkpoint_that_overtakes_the_order_to_load_lifts_no_bar() {
    [9_200_078, 9_201_977, 9_204_134, 9_206_477].into_iter().for_each(assert_holds);
}

/// `virsh migrate` brings the domain to the host whose copy `doctor` has called dead.
#[test]
fn outdated_advice_ends_no_domain_that_runs_again() {
    [167, 9_439_191].into_iter().for_each(assert_holds);
}

/// Its libvirt has ended the copy, and the source cannot take the VM back before the host is lost.
#[test]
fn a_source_stays_stopped_if_its_target_is_declared_dead_after_the_commit() {
    assert_holds(9_600_177);
}

#[test]
fn a_vm_is_registered_anew_in_the_turn_in_which_its_destroyed_namesake_goes() {
    assert_holds(9_714_711);
}

/// The source's host is lost 31 ms after the target has begun to discard its copy.
#[test]
fn a_source_is_the_last_copy_once_its_target_has_given_up() {
    assert_holds(9_812_063);
}

/// Four suspensions in a row have failed, so the next is due after 17 minutes.
#[test]
fn a_guest_rejoins_its_group_after_a_long_pause() {
    assert_holds(9_411_748);
}

/// The VM has died on its target, and its source has the only copy of its memory.
#[test]
fn a_host_with_the_stopped_copy_of_a_lost_vm_is_not_reported_as_empty() {
    assert_holds(3056);
}

/// The source has died after the commit, and the target runs but does not answer its agent.
#[test]
fn doctor_does_not_say_to_remove_a_target_that_may_run() {
    assert_holds(9559);
}

/// The host has just returned from its recovery, and is to remove its old copy of the domain.
#[test]
fn a_recovered_host_keeps_a_protected_domain_that_virsh_has_migrated_to_it() {
    assert_holds(9418);
}

/// The source of a post-copy is killed as it rolls back, while its loaded target lacks pages.
#[test]
fn a_target_that_lacks_pages_does_not_stand_in_for_its_killed_source() {
    assert_holds(10_194_760);
}

/// A full disk keeps the mark of an arrival, and `virsh migrate` takes the domain away before the
/// next agent reads that mark.
#[test]
fn an_outdated_mark_does_not_let_a_domain_run_that_has_moved_on() {
    assert_holds(10_207_895);
}

/// A guest dies with its host, while a host that is cut off still has the loaded copy of its
/// undone migration.
#[test]
fn a_group_moves_on_without_a_dead_guest_that_has_left_a_copy_behind() {
    assert_holds(10_381_408);
}

/// A domain dies on its source during a migration, and is forgotten while that host is cut off.
#[test]
fn doctor_does_not_send_a_forgotten_domain_to_a_target_where_it_never_ran() {
    assert_holds(10_439_159);
}

#[test]
fn a_seed_is_played_the_same_each_time() {
    for seed in [1, 7, 23] {
        let (once, again) = (replay(seed, None), replay(seed, None));
        assert_eq!(once.trace, again.trace);
        assert_eq!(play(seed, None).coverage.events, once.coverage.events);
    }
}

#[test]
fn the_first_seeds_hold_and_reach_every_phase() {
    let mut sum = Coverage::default();
    (0..200).for_each(|seed| sum.add(&checked_coverage(seed)));
    assert!(sum.commits > 100 && sum.moved > 100, "{sum}");
    assert!(sum.aborts > 0 && sum.refused > 0 && sum.rolled_back > 0, "{sum}");
    assert!(sum.elections > 200 && sum.deposed > 0, "{sum}");
    assert!(sum.phases.contains_key("advised"), "{sum}");
    for phase in [
        "round",
        "suspend",
        "reopen",
        "awaiting slot",
        "switching",
        "committing",
        "stopping",
        "handed over",
        "post-copy",
    ] {
        assert!(sum.phases.get(phase).is_some_and(|count| *count > 20), "{phase}: {sum}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_seed_holds(seed: u64) {
        assert_holds(seed);
    }
}

//! Conversion of what sessions and VMs report to what the rules take and the coordinator is told.

use rackferry_agent_core::{SourceWord, TargetCommand, TargetEnd};
use rackferry_migrator::postcopy::Figures;
use rackferry_migrator::source::{Notice, Progress, SourceReport};
use rackferry_migrator::stats::Totals;
use rackferry_migrator::target::{self, TargetOutcome};
use rackferry_model::control::{self, Activity, SessionEnd, SessionFigures, VmReport};
use rackferry_model::{Counters, Saving, VmName};

use crate::vm::VmSummary;

/// Watchdogs are rarely set to less than this.
const WATCHDOG_US: u64 = 5_000_000;

/// What a post-copy has done to its guest, if that may have outlasted a watchdog.
fn standstill(figures: &Figures) -> Option<String> {
    let time = match figures.longest_wait_us {
        _ if figures.has_missed_waits => "an unknown time".to_owned(),
        us if us >= WATCHDOG_US => format!("{} s", us / 1_000_000),
        _ => return None,
    };
    Some(format!(
        "its guest has waited for a page for {time}; if it has a watchdog, check whether that has reset it"
    ))
}

/// The end of a source session.
pub fn source_end(report: SourceReport, post_copy: Figures) -> SessionEnd {
    let end = SessionEnd::from(report.outcome);
    SessionEnd {
        reason: standstill(&post_copy).unwrap_or(end.reason),
        counters: counters(&report.totals),
        figures: SessionFigures {
            post_copy_pages: post_copy.missing_pages,
            post_copy_wait_ms: post_copy.waited_us / 1000,
            qemu_downtime_ms: report.qemu_downtime_ms.unwrap_or_default() as u32,
            blackout_ms: report.blackout.map_or(0, |b| b.as_millis() as u32),
        },
        memory_digest: report
            .digest
            .map(|digest| blake3::Hash::from(digest).to_string())
            .unwrap_or_default(),
        not_converged: report.not_converged,
        ..end
    }
}

/// What a source session tells, as the agent's rules take it.
pub fn notice(notice: Notice) -> Option<SourceWord> {
    Some(match notice {
        Notice::AskSlot => SourceWord::AskSlot,
        Notice::AskCommit => SourceWord::AskCommit,
        Notice::SourceStopped => SourceWord::Stopped,
        Notice::Progress(p) => SourceWord::Progress(progress(&p)),
        Notice::Postcopy | Notice::NoPostcopy(_) => return None,
    })
}

/// The command of the rules, as a target session takes it.
pub fn target_command(command: &TargetCommand) -> target::Command {
    match command {
        TargetCommand::Resume(_) => target::Command::Resume,
        TargetCommand::Discard(why) => target::Command::Discard(why.clone()),
    }
}

/// How a target session ended.
pub fn target_end(outcome: TargetOutcome) -> TargetEnd {
    match outcome {
        TargetOutcome::Running => TargetEnd::Running,
        TargetOutcome::Discard(why) => TargetEnd::Discard(why),
        TargetOutcome::LeftLoaded => TargetEnd::LeftLoaded,
        TargetOutcome::Stuck(why) => TargetEnd::Stuck(why),
    }
}

/// A VM as the coordinator wants to see it; `cpu_properties` are those of its CPU, as far as they
/// are known.
pub fn vm_report(vm: VmSummary, cpu_properties: &[String], copied_disk_bytes: u64) -> VmReport {
    VmReport {
        name: VmName::new(vm.name),
        memory_bytes: vm.memory_bytes,
        run_state: vm.run_state,
        migration: vm.standing.mark.map(|mark| mark.migration),
        qemu_version: vm.qemu_version,
        machine_type: vm.machine,
        spec_toml: vm.spec_toml.into(),
        copied_disk_bytes,
        may_have_run: vm.may_have_run,
        destroyed: vm.standing.destroyed,
        powered_off: vm.powered_off,
        cpu_properties: cpu_properties.into(),
        devices: vm.devices,
        migrating_devices: vm.migrating_devices,
        uuid: vm.uuid,
        moves_paused: vm.moves_paused,
        post_copy: None,
    }
}

pub fn counters(t: &Totals) -> Counters {
    Counters {
        logical: t.logical_bytes(),
        zero: t.zero_bytes,
        duplicate: t.saved_bytes(),
        raw: t.raw_bytes,
        wire: t.wire_bytes,
        supplied: t.supplied_bytes,
        repeated: t.repeated_bytes,
        forgone: t.forgone_bytes,
        saving: Saving {
            stock_bytes: t.stock_bytes(),
            memory_wire_bytes: t.wire_bytes - t.disk_bytes,
            disk_wire_bytes: t.disk_bytes,
            disk_stock_bytes: t.disk_data_bytes,
            storage_bytes: t.from_images,
            deduplication_bytes: t.deduplication_bytes(),
            compression_bytes: t.compression_bytes,
        },
    }
}

fn progress(p: &Progress) -> control::Progress {
    control::Progress {
        activity: if p.switching { Activity::Switching } else { Activity::Copying },
        pass1_ratio: p.pass1_ratio,
        round: p.round,
        remaining_bytes: p.remaining_bytes,
        dirty_bytes_per_second: p.dirty_rate,
        send_bytes_per_second: p.send_rate,
        counters: counters(&p.totals),
        predicted_stop_ms: p.predicted_stop_ms,
        stop_limit_ms: p.limit_ms,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_or_unknown_wait_of_a_post_copy_is_told() {
        for (longest_wait_us, has_missed_waits, expected) in [
            (4_999_999, false, None),
            (14_200_000, false, Some("14 s")),
            (31_000, true, Some("an unknown time")),
        ] {
            let figures = Figures { longest_wait_us, has_missed_waits, ..Figures::default() };
            let told = standstill(&figures);
            let time =
                told.as_deref().and_then(|it| it.split("a page for ").nth(1)?.split(';').next());
            assert_eq!(time, expected);
        }
    }
}

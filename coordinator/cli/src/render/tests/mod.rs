//! Snapshots of every table, by subject.

mod balance;
mod check;
mod cluster;
mod doctor;
mod evacuation;
mod event;
mod host;
mod json;
mod migration;
mod plan;
mod rack;
mod report;
mod site;
mod vm;

use rackferry_proto::v1;

const GIB: u64 = 1 << 30;

/// When the screens are looked at: 75 s after everything was asked for.
const NOW: u64 = 1_075_000;

fn view<T: Clone, V: From<T>>(message: &T) -> V {
    message.clone().into()
}

fn views<T: Clone, V: From<T>>(messages: &[T]) -> Vec<V> {
    messages.iter().map(view).collect()
}

fn one(vm: &str, phase: v1::Phase) -> v1::Migration {
    v1::Migration {
        id: format!("mig-{vm}"),
        vm: vm.to_owned(),
        evacuation_id: "evac-1".to_owned(),
        source_host: "r1-h1".to_owned(),
        source_rack: "r1".to_owned(),
        target_host: "r2-h1".to_owned(),
        target_rack: "r2".to_owned(),
        memory_bytes: GIB,
        generation: 7,
        attempt: 1,
        phase: phase.into(),
        created_unix_ms: 1_000_000,
        ..v1::Migration::default()
    }
}

fn moved() -> v1::Migration {
    v1::Migration {
        pass1_ratio: 1.0,
        started_unix_ms: 1_001_000,
        ended_unix_ms: 1_013_400,
        blackout_ms: 42,
        qemu_downtime_ms: 35,
        end: v1::MigrationEnd::Moved.into(),
        counters: Some(v1::TransferCounters {
            logical_bytes: 2 * GIB,
            zero_bytes: GIB,
            duplicate_bytes: GIB - (GIB >> 3),
            raw_bytes: GIB >> 3,
            wire_bytes: GIB >> 4,
            supplied_bytes: 4096,
            saving: Some(v1::Saving {
                stock_bytes: GIB + (4 << 20),
                memory_wire_bytes: GIB >> 4,
                disk_wire_bytes: 0,
                disk_stock_bytes: 0,
                storage_bytes: 0,
                deduplication_bytes: GIB - (GIB >> 3),
                compression_bytes: GIB >> 4,
            }),
            ..Default::default()
        }),
        ..one("web-1", v1::Phase::Done)
    }
}

fn copying() -> v1::Migration {
    v1::Migration {
        pass1_ratio: 0.789,
        started_unix_ms: 1_001_000,
        round: 2,
        remaining_bytes: GIB >> 2,
        dirty_bytes_per_second: 93 << 20,
        send_bytes_per_second: 100 << 20,
        ..one("db-3", v1::Phase::Copying)
    }
}

fn queued() -> v1::Migration {
    v1::Migration {
        wait_reason: Some(v1::WaitReason {
            code: v1::WaitCode::TargetBusy.into(),
            detail: "r2-h1".to_owned(),
            limit: 2,
            used: 2,
        }),
        ..one("ci-88", v1::Phase::Queued)
    }
}

fn failed() -> v1::Migration {
    v1::Migration {
        started_unix_ms: 1_001_000,
        ended_unix_ms: 1_002_000,
        reason: "the agent of r2-h1 was restarted".to_owned(),
        end: v1::MigrationEnd::RolledBack.into(),
        ..one("api-12", v1::Phase::RolledBack)
    }
}

fn running() -> v1::Evacuation {
    v1::Evacuation {
        id: "evac-1".to_owned(),
        sources: vec!["r1".to_owned()],
        targets: vec!["r2".to_owned(), "r3".to_owned()],
        state: v1::EvacuationState::Running.into(),
        created_unix_ms: 1_000_000,
        migrations: vec![moved(), copying(), queued(), failed()],
        totals: Some(v1::EvacuationTotals {
            vms: 4,
            queued: 1,
            copying: 1,
            done: 1,
            failed: 1,
            memory_bytes: 4 * GIB,
            memory_done_bytes: GIB,
            counters: moved().counters,
            ..v1::EvacuationTotals::default()
        }),
        ..v1::Evacuation::default()
    }
}

fn incomplete() -> v1::Evacuation {
    let totals = v1::EvacuationTotals {
        vms: 2,
        done: 1,
        failed: 1,
        memory_bytes: 2 * GIB,
        memory_done_bytes: GIB,
        counters: moved().counters,
        ..v1::EvacuationTotals::default()
    };
    v1::Evacuation {
        state: v1::EvacuationState::Incomplete.into(),
        result_code: 4,
        ended_unix_ms: 1_075_000,
        migrations: vec![moved(), failed()],
        totals: Some(totals),
        ..running()
    }
}

#[test]
fn a_result_explains_what_was_sent_beyond_the_bound() {
    let wire_bytes = 150 << 20;
    let repeated_bytes = 10 << 20;
    let forgone_bytes = 40 << 20;
    let counters = rackferry_proto::v1::TransferCounters {
        wire_bytes,
        repeated_bytes,
        forgone_bytes,
        ..Default::default()
    };
    let text = super::transfer::details(&view(&counters));
    assert!(text.contains("1.50 times") && text.contains("MiB  not compressed"), "{text}");
    assert!(!text.contains("duplicates that"), "{text}");
}

#[test]
fn disks_count_as_saved_and_zero_pages_do_not() {
    let shown = |saving| {
        let counters = v1::TransferCounters {
            logical_bytes: 4 * GIB,
            zero_bytes: 4 * GIB - (64 << 20),
            wire_bytes: GIB + (64 << 20),
            saving,
            ..Default::default()
        };
        let totals = Some(v1::EvacuationTotals { counters: Some(counters), ..Default::default() });
        let status = super::evacuation::summary(&view(&v1::Evacuation { totals, ..running() }));
        let counters = view(&counters);
        [super::transfer::summary(&counters), status, super::transfer::details(&counters)]
    };
    let saving = v1::Saving {
        stock_bytes: 73 << 20,
        memory_wire_bytes: 64 << 20,
        disk_wire_bytes: GIB,
        disk_stock_bytes: 5 * GIB,
        storage_bytes: 3 * GIB,
        ..Default::default()
    };
    let [result, status, text] = shown(Some(saving));
    for all in [result, status] {
        assert!(all.contains("5.1 GiB") && all.contains(" 79.0 %"), "{all}");
    }
    assert!(text.contains("stock QEMU would send 5.0 GiB"), "{text}");
    assert!(text.lines().any(|it| it.starts_with("  storage") && it.contains("3.0 GiB")));
    assert!(text.contains(" 12.3 %") && text.contains("9.0 MiB of page headers"), "{text}");
    assert!(text.lines().any(|it| it.starts_with("  disks") && it.contains("1.0 GiB")), "{text}");
    let [uncounted, ..] = shown(Some(v1::Saving { disk_stock_bytes: 0, ..saving }));
    assert!(uncounted.contains("the memory alone") && uncounted.contains(" 12.3 %"), "{uncounted}");
    for of_earlier_agent in shown(None) {
        assert!(!of_earlier_agent.contains('%'), "{of_earlier_agent}");
    }
}

#[test]
fn a_loss_is_shown_unless_no_pages_were_sent() {
    let text = |stock_bytes, wire_bytes| {
        let saving =
            Some(v1::Saving { stock_bytes, memory_wire_bytes: wire_bytes, ..Default::default() });
        super::transfer::summary(&view(&v1::TransferCounters {
            wire_bytes,
            saving,
            ..Default::default()
        }))
    };
    assert!(!text(80, 900).contains('%'));
    assert!(text(2 * GIB, 3 * GIB).contains("-50.0 %"));
}

#[test]
fn a_move_without_a_carrier_is_not_said_to_have_sent_nothing() {
    let mut one: rackferry_model::view::Migration = view(&v1::Migration::default());
    (one.managed, one.phase.0) = (true, Some(rackferry_model::Phase::Done));
    let text = super::migration::outcome(&one) + &super::evacuation::outcome_cells(&one).concat();
    assert!(text.contains("not counted") && !text.contains("0 B"), "{text}");
}

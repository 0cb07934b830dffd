//! Properties of every run.

use rackferry_forecast::Writes;
use rackferry_traffic::{
    run::{Outcome, run},
    scenario::{Fidelity, Placement, Scenario},
    strategy::Strategy,
};

const SMALL: &str = "
version = 1
empty = ['r01']
deadline = '10m'
seeds = 2
[site]
racks = 3
hosts = 3
nic = '10Gbit'
memory = '64GiB'
oversubscription = 3
[[vms]]
name = 'web'
per_host = 3
memory = '256MiB'
images = 2
writes = '2MB'
working_set = '16MiB'
[tenants]
load = '60%'
";

fn scenario(more: &str) -> Scenario {
    let text = format!("{SMALL}{more}");
    Scenario::read("test", &text, &|_| Err("no such file".to_owned())).unwrap()
}

fn outcome(scenario: &Scenario, strategy: &str, seed: u64) -> Outcome {
    let strategies = Strategy::all();
    let strategy = strategies.iter().find(|one| one.name == strategy).unwrap();
    run(scenario, strategy, seed).unwrap()
}

#[test]
fn the_saving_is_counted_against_precopy() {
    let scenario = scenario("");
    let [ours, stock] = ["rackferry", "precopy"].map(|name| outcome(&scenario, name, 7));
    let near = |a: u64, b: u64| a.abs_diff(b) < b / 100;
    assert!(near(stock.saving.stock_bytes, stock.bytes.total()), "{:?}", stock.saving);
    assert_eq!((stock.saving.deduplication_bytes, stock.saving.compression_bytes), (0, 0));
    let saving = ours.saving;
    assert!(saving.deduplication_bytes > 0 && saving.compression_bytes > 0, "{saving:?}");
    let all = ours.bytes.total() + saving.deduplication_bytes + saving.compression_bytes;
    assert!(near(all, saving.stock_bytes), "{saving:?}");
}

#[test]
fn a_preparation_leaves_what_guests_have_written_since_and_helps_no_other_tool() {
    let text = SMALL.replace("seeds = 2", "seeds = 2\nvariety = '0%'\nprepared = '10m'");
    let prepared = Scenario::read("test", &text, &|_| Err(String::new())).unwrap();
    let plain = Scenario { prepared_ns: None, ..prepared.clone() };
    let content = |strategy| [&prepared, &plain].map(|it| outcome(it, strategy, 7).bytes.content);
    let [ours, unprepared] = content("rackferry");
    // Nine working sets of 16 MiB shrink to 40 %.
    assert_eq!(ours >> 20, 57);
    assert!(unprepared > 2 * ours, "{unprepared}");
    let [stock, plain] = content("multifd-zstd");
    assert_eq!(stock, plain);
}

#[test]
fn disks_count_apart_and_stock_qemu_sends_them_raw() {
    let kind = "[[vms]]\nname = 'db'\nper_host = 1\nmemory = '256MiB'\nzstd = '50%'\n";
    let disks = "disk = '4GiB'\ndisk_shared = '50%'\npage_cache = '50%'\n";
    let [with, without] = [disks, ""].map(|disks| Scenario {
        into: vec!["r02".to_owned()],
        ..scenario(&format!("{kind}{disks}"))
    });
    let [stock, plain] = [&with, &without].map(|it| outcome(it, "multifd-zstd", 7));
    assert_eq!((stock.bytes.disks, plain.bytes.disks), (12 << 30, 0));
    assert!(stock.seconds > plain.seconds);
    let [ours, plain] = [&with, &without].map(|it| outcome(it, "rackferry", 7));
    // Half of three times 2 GiB of their own, and of the image's 2 GiB.
    assert!((4096..4150).contains(&(ours.bytes.disks >> 20)), "{:?}", ours.bytes);
    assert!(ours.bytes.content < plain.bytes.content, "page cache has crossed as blocks");
    assert_eq!(ours.saving.disk_stock_bytes, stock.saving.disk_wire_bytes);
    assert!((4 << 30..ours.bytes.total()).contains(&ours.floor.bytes));
}

#[test]
fn the_same_seed_gives_the_same_result() {
    let scenario = scenario("");
    for strategy in Strategy::all() {
        let [one, two, other] =
            [7, 7, 8].map(|seed| format!("{:?}", outcome(&scenario, strategy.name, seed)));
        assert_eq!(one, two, "{}", strategy.name);
        assert_ne!(one, other, "{}", strategy.name);
    }
}

/// Bytes are counted where they are sent, and again on the links: each crosses an uplink and a
/// downlink.
#[test]
fn what_is_sent_is_what_links_carry() {
    for ecmp in ["even", "hashed"] {
        let mut scenario = scenario("");
        scenario.ecmp = if ecmp == "even" {
            rackferry_traffic::scenario::Ecmp::Even
        } else {
            rackferry_traffic::scenario::Ecmp::Hashed
        };
        for strategy in Strategy::all() {
            let outcome = outcome(&scenario, strategy.name, 1);
            assert!(outcome.emptied(), "{}", strategy.name);
            let carried: f64 = outcome.lanes.iter().map(|lane| lane.bytes).sum();
            let sent = 2.0 * outcome.bytes.total() as f64;
            assert!(
                (carried / sent - 1.0).abs() < 1e-3,
                "{} {ecmp}: {carried} {sent}",
                strategy.name
            );
            assert!(outcome.bytes.total() >= outcome.floor.bytes, "{}", strategy.name);
            assert!(outcome.seconds >= outcome.floor.seconds, "{}", strategy.name);
        }
    }
}

#[test]
fn classes_and_pages_come_to_the_same_bytes() {
    let mut scenario = scenario("");
    scenario.vms[0].writes = Writes::default();
    // Every VM of an image has all that its image has.
    scenario.vms[0].mix = scenario.vms[0].mix.with_shared(60);
    let of = |fidelity, strategy| {
        let scenario = Scenario { fidelity, ..scenario.clone() };
        outcome(&scenario, strategy, 3).bytes
    };
    for strategy in ["rackferry", "host-dedup", "precopy"] {
        let [classes, pages] =
            [Fidelity::Classes, Fidelity::Pages].map(|fidelity| of(fidelity, strategy));
        // Compression is applied to each part and cut to whole bytes.
        let near = |a: u64, b: u64| a.abs_diff(b) <= 1000;
        assert!(near(classes.content, pages.content), "{strategy}: {classes:?} {pages:?}");
        assert_eq!(classes.references, pages.references, "{strategy}");
    }
}

#[test]
fn limits_of_links_are_kept() {
    let limited = scenario("[moves]\nlink_limit = '20%'\n");
    let outcome = outcome(&limited, "rackferry", 1);
    for lane in &outcome.lanes {
        assert!(lane.peak <= lane.allowed * 1.0001, "{lane:?}");
        assert!((lane.allowed / lane.rate - 0.2).abs() < 1e-6);
    }
    assert!(outcome.emptied());
}

#[test]
fn tenants_that_come_first_lose_nothing() {
    let busy = SMALL.replace("60%", "90%");
    let read = |text: &str| Scenario::read("test", text, &|_| Err(String::new())).unwrap();
    let alike = outcome(&read(&format!("{busy}connections = 1")), "precopy", 1);
    let first = outcome(&read(&format!("{busy}priority = 'first'")), "precopy", 1);
    assert!(alike.tenants_lost() > 0.0, "the scenario is too easy");
    assert_eq!(first.tenants_lost(), 0.0);
    assert!(first.seconds > alike.seconds);
}

#[test]
fn a_link_that_fails_costs_time_and_no_vm() {
    let whole = outcome(&scenario(""), "precopy", 1);
    let half = outcome(&scenario("").without("r01-s1"), "precopy", 1);
    assert!(half.emptied() && half.seconds > whole.seconds, "{} {}", half.seconds, whole.seconds);
    let down = "[[failures]]\nlink = 'r01-s1'\nat = '1s'\nfor = '20s'\n\
                [[failures]]\nlink = 'r01-s2'\nat = '1s'\nfor = '20s'\n";
    let cut = outcome(&scenario(down), "precopy", 1);
    assert!(cut.emptied() && cut.seconds > whole.seconds + 15.0, "{}", cut.seconds);
    let gone = scenario("").without("r01-s1").without("r01-s2");
    assert_eq!(outcome(&gone, "rackferry", 1).moved, 0);
}

#[test]
fn a_guest_that_writes_faster_than_its_link_is_left_where_it_is() {
    let mut busy = scenario("[moves]\nlink_limit = '1%'\ndisruption = 'none'\n");
    busy.vms[0].writes = Writes { hot_pages: 51_200.0, hot_rate: 500_000.0, cold_rate: 0.0 };
    let outcome = outcome(&busy, "rackferry", 1);
    assert!(outcome.moved < outcome.vms && outcome.gave_up > 0, "{outcome:?}");
}

#[test]
fn vms_that_are_alike_go_to_one_rack() {
    let mut scenario = scenario("");
    scenario.vms[0].mix = scenario.vms[0].mix.with_shared(90);
    let mut by = |placement| {
        scenario.moves.placement = placement;
        let outcome = outcome(&scenario, "rackferry", 1);
        assert!(outcome.emptied(), "{outcome:?}");
        outcome.bytes.content as f64
    };
    let (content, memory) = (by(Placement::Content), by(Placement::Memory));
    // Two images: one to each of the two racks, or both to both.
    assert!(content < memory * 0.8, "{content} {memory}");
}

#[test]
fn weeks_on_a_slow_link_take_few_events() {
    let slow = outcome(&scenario("[moves]\nlink_limit = '1kbit'"), "rackferry", 0);
    assert!(
        slow.floor.seconds > 1e6 && slow.events < 100_000,
        "{} s, {} events",
        slow.floor.seconds,
        slow.events
    );
}

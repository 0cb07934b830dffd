//! The ladder in a closed loop, against the best fixed rung.

mod model;

use model::{Run, World};

use super::*;

const UNLIMITED: f64 = 100_000.0;
/// Four connections, whose both ends share two cores.
const LAB: World = World {
    mbit: UNLIMITED,
    cores: 2.0,
    target_cores: None,
    connections: 4,
    socket: 128e3,
    qemu: 1e3,
};

/// The rate of a run over that of the best fixed rung.
fn over_best(run: &mut Run, seconds: f64) -> f64 {
    let fixed = |rung| {
        let mut run = Run::new(run.world, Some(rung));
        run.rate(0.5);
        run.rate(3.0)
    };
    let best = Rung::ALL.map(fixed).into_iter().fold(0.0, f64::max);
    run.rate(seconds) / best
}

fn settled(world: World) -> Run {
    let mut run = Run::new(world, None);
    run.rate(1.0);
    run
}

#[test]
fn after_a_second_it_is_about_as_fast_as_the_best_fixed_rung() {
    let mut ratios = Vec::new();
    for mbit in [100.0, 300.0, 1000.0, UNLIMITED] {
        for (cores, target_cores) in [(2.0, None), (8.0, Some(8.0)), (32.0, Some(32.0))] {
            for (connections, socket) in [(1, 128e3), (1, 4e6), (4, 128e3), (4, 4e6)] {
                let world = World { mbit, cores, target_cores, connections, socket, ..LAB };
                let mut run = settled(world);
                let ratio = over_best(&mut run, 4.0);
                assert!(ratio > 0.85, "{ratio} in {world:?}");
                ratios.push(ratio);
            }
        }
    }
    let mean = ratios.iter().sum::<f64>() / ratios.len() as f64;
    assert!(mean > 0.97, "{mean} of {ratios:.2?}");
}

#[test]
fn a_mix_beats_both_of_its_rungs() {
    let ratio = over_best(&mut settled(World { mbit: 1000.0, ..LAB }), 4.0);
    assert!(ratio > 1.05, "{ratio}");
}

#[test]
fn a_busy_target_gets_nothing_to_unpack() {
    for socket in [128e3, 4e6] {
        let world = World { mbit: 1000.0, cores: 32.0, target_cores: Some(0.3), socket, ..LAB };
        let mut run = settled(world);
        let ratio = over_best(&mut run, 4.0);
        assert!(ratio > 0.95 && run.ladder.rung() == Rung::Raw, "{ratio}: {:?}", run.ladder);
    }
}

#[test]
fn it_follows_a_link_that_changes() {
    let mut run = settled(LAB);
    for mbit in [100.0, UNLIMITED, 300.0, 1000.0, 100.0] {
        run.world.mbit = mbit;
        run.rate(1.5);
        let ratio = over_best(&mut run, 3.0);
        assert!(ratio > 0.93, "{ratio} at {mbit} Mbit/s");
    }
}

#[test]
fn only_idle_cores_save_bytes_on_a_free_link() {
    let idle = World { cores: 32.0, target_cores: Some(32.0), socket: 4e6, qemu: 100.0, ..LAB };
    let [idle, full] = [idle, LAB].map(|world| settled(world).ladder.rung());
    assert_eq!([idle, full], [Rung::Zstd1, Rung::Raw]);
}

#[test]
fn a_position_mixes_its_two_rungs_evenly() {
    use Rung::{Lz4, Raw, Zstd9};
    let mut ladder = Ladder::at(Lz4.cost() / 4.0);
    assert_eq!([(); 8].map(|()| ladder.pick()), [Raw, Lz4, Raw, Raw, Raw, Lz4, Raw, Raw]);
    assert_eq!((ladder.rung(), ladder.beside().cost), (Raw, ladder.cost));
    let mut top = Ladder::at(Zstd9.cost());
    assert_eq!([top.rung(), top.pick(), top.pick()], [Zstd9; 3]);
}

/// The figures are those of four real guests on two cores and a free link.
#[test]
fn full_cpus_are_seldom_tried_again() {
    let (mut ladder, ms) = (Ladder::at(0.0), Duration::from_millis);
    let is_packed = |number: &u32| {
        let is_packed = ladder.pick() != Rung::Raw;
        let compression = is_packed.then_some((ms(12), ms(4)));
        let waits = Spent { pages: 255, passed: ms(36), window_full: ms(15), ..Spent::default() };
        ladder.note(ms(18) * *number, &Spent { compression, ..waits });
        is_packed
    };
    let packed = (0..2000).filter(is_packed).count();
    assert!((1..60).contains(&packed), "{packed} of 2000 batches");
}

#[test]
fn one_stall_is_soon_forgotten() {
    let (mut ladder, mut now, mut highest) = (Ladder::at(0.0), Duration::ZERO, Rung::Raw);
    for number in 0..20 {
        let link = if number == 3 { Duration::from_secs(20) } else { Duration::ZERO };
        now += link + TICK;
        let spent = Spent {
            pages: 999,
            passed: link + TICK,
            writing: link,
            packing: TICK,
            ..Spent::default()
        };
        ladder.note(now, &spent);
        highest = highest.max(ladder.rung());
    }
    assert_eq!((highest, ladder.cost), (Rung::Raw, 0.0));
}

#[test]
fn a_target_waits_for_a_part_of_its_time() {
    let (mut waiting, ms) = (Waiting::default(), Duration::from_millis);
    waiting.told(ms(5), ms(5));
    assert_eq!(waiting.part(), None, "that was too short");
    waiting.told(ms(100), ms(50));
    waiting.told(ms(200), ms(60));
    assert!((waiting.part().unwrap() - 0.1).abs() < 1e-9);
}

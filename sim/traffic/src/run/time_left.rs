//! The time left that `rackferry status` shows, beside the end of simulated evacuations.

use rackferry_fleet::{Progress, VmName};
use rackferry_forecast::{Countdown, Estimate, Transfer};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_xoshiro::Xoshiro256PlusPlus;

use super::{Phase, Run, SECOND};
use crate::{admission, content::STEPS, population::Population, scenario::Scenario};

/// No estimate counts as a wrong one.
const UNKNOWN: Estimate = Estimate::exact(f64::NAN);

/// Small and large VMs. Without a limit the coordinator does not know the links' rates, and it
/// never knows the hosts' speed or the tenants' load.
fn scenario(seed: u64) -> String {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let hosts = random.random_range(1..4);
    let small = random.random_range(1..6);
    let mut any = |all: &[&'static str]| *all.choose(&mut random).unwrap();
    format!(
        "version = 1
        name = 'mixed'
        empty = ['r01']
        strategies = ['rackferry']
        site = {{ racks = {}, hosts = {hosts}, nic = '{}', memory = '512GiB', spines = 1, oversubscription = 2 }}
        hosts = {{ {} }}
        moves = {{ {} }}
        tenants = {{ load = '{}' }}
        vms = [
            {{ name = 'web', per_host = {small}, memory = '{}', content = 'irlm', images = 2, writes = '1MB', working_set = '64MiB' }},
            {{ name = 'db', per_host = 1, memory = '{}', content = 'barker', writes = '{}', working_set = '512MiB' }},
        ]",
        any(&["2", "3"]),
        any(&["2Gbit", "10Gbit", "25Gbit"]),
        any(&["", "per_host = '300MB', per_move = '200MB'"]),
        any(&["", "link_limit = '500Mbit'", "link_limit = '30%'", "link_limit = '90%'"]),
        any(&["0%", "40%"]),
        any(&["1GiB", "4GiB"]),
        any(&["8GiB", "32GiB"]),
        any(&["1MB", "8MB"]),
    )
}

/// What the source of a VM would report, having put so many bytes on the wire.
fn transfer(run: &Run<'_>, vm: usize, wire: u64) -> Transfer {
    let session = &run.sessions[vm];
    let pass1_ratio = match session.phase {
        Phase::Waiting | Phase::Preparing => return Transfer::Queued,
        Phase::Moved | Phase::Left => return Transfer::Over(wire),
        Phase::First(step) => {
            (step as f64 + 1.0 - session.left / session.leg.units as f64) / STEPS as f64
        }
        _ => 1.0,
    };
    let mut progress = Progress { pass1_ratio, ..Progress::none(session.left as u64) };
    let read = (run.population.vms[vm].memory.filled() as f64 * pass1_ratio) as u64;
    (progress.counters.wire, progress.counters.logical, progress.counters.raw) = (wire, read, read);
    Transfer::Sending(progress)
}

/// For each second: the seconds that were really left, and the estimate.
fn samples(seed: u64) -> Vec<(f64, Estimate)> {
    let scenario = Scenario::read("mixed", &scenario(seed), &|_| Err(String::new())).unwrap();
    let population = Population::new(&scenario, seed);
    let strategy = &scenario.strategies[0];
    let mut countdown =
        Countdown::new(admission::forecast(&scenario, &population, strategy).into());
    let admission = admission::of(&scenario, &population, strategy).unwrap();
    let mut run = Run::new(&scenario, strategy, &population, admission, seed);
    let names: Vec<VmName> = population.vms.iter().map(|vm| vm.name.as_str().into()).collect();
    let mut wire = vec![0.0; names.len()];
    let mut samples = Vec::new();
    let seconds = |ns: u64| ns as f64 / SECOND as f64;
    run.go(&mut |run, until| {
        if run.now >= samples.len() as u64 * SECOND {
            let all = (0..names.len()).map(|vm| (&names[vm], transfer(run, vm, wire[vm] as u64)));
            samples.push((
                run.now,
                countdown
                    .observe(seconds(run.now), &all.collect())
                    .map_or(UNKNOWN, |left| left.all),
            ));
        }
        for &vm in &run.flying {
            let session = &run.sessions[vm as usize];
            let rate = session.rate * session.leg.wire as f64 / session.leg.units as f64;
            wire[vm as usize] += rate * seconds(until - run.now);
        }
    });
    samples.into_iter().map(|(at, left)| (seconds(run.now - at), left)).collect()
}

/// `RACKFERRY_FLEETS=300` simulates as many sites.
#[test]
fn the_end_lies_within_the_interval_in_nine_of_ten_samples() {
    let sites = std::env::var("RACKFERRY_FLEETS").map_or(24, |count| count.parse().unwrap());
    let mut hits = Vec::new();
    let mut widths = Vec::new();
    let mut errors = Vec::new();
    for seed in 0..sites {
        let samples = samples(seed);
        let within = samples.iter().filter(|(real, left)| (left.low..=left.high).contains(real));
        hits.push(within.count() as f64 / samples.len() as f64);
        let (real, left) = samples[samples.len() / 2];
        println!(
            "site {seed}: {:.2} within; {real:.0} s before the end {left:.0?}",
            hits[seed as usize]
        );
        widths.push((left.high - left.low) / real);
        errors.push((left.expected - real).abs() / real);
    }
    let within = hits.iter().sum::<f64>() / hits.len() as f64;
    let [width, error] = [widths, errors].map(|mut all| {
        all.sort_by(f64::total_cmp);
        all[all.len() / 2]
    });
    println!("{within:.3} within; at half time: median width {width:.2}, median error {error:.2}");
    assert!(within >= 0.9);
    assert!(width < 2.0 && error < 0.25, "an interval must also be of use");
}

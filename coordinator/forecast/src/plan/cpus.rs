//! The CPU time that migrations need, and what hosts have for it
//! (docs/decisions/0081-samples.md).

use std::collections::{BTreeMap, BTreeSet};

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_fleet::{HostName, Survey};
use rackferry_model::sample::Cpus;

use crate::Measurements;

// What each of a migration's two hosts spends in QEMU, agent and kernel, in multiples of
// `Cpus::page_ns`. docs/internals/planning.md says what these were fitted to.
const PER_PAGE: f64 = 0.32;
const PER_HASHED_PAGE: f64 = 0.12;
const PER_DISK_BLOCK: f64 = 1.2;
const PER_ZERO_PAGE: f64 = 0.025;
const PER_MIGRATION: f64 = 27_000.0;
/// What source and target spend on a page that is packed with zstd at level 1.
const PER_PACKED_PAGE: [f64; 2] = [0.56, 0.21];
/// What they spend on a page that the target takes from its rack.
const PER_REFERENCE: [f64; 2] = [0.0, 0.5];
/// A session is assumed to get through [`crate::HOST_RATE`] on cores with this `Cpus::page_ns`.
const USUAL_PAGE_NS: f64 = 16_000.0;
/// A pipeline packs on so many cores at a time.
const PACKERS: f64 = 4.0;
/// So many times more guests may want a core while they move than cores were busy at the plan.
const BUSY_OFF: f64 = 2.0;

/// CPUs that migrations share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Machine {
    /// All hosts that run on one kernel.
    Kernel(u32),
    /// The quota of a host's agent.
    Agent(HostName),
    /// The cores on which one migration packs at a time, by its number.
    Session(usize),
}

/// The machines whose CPUs a plan uses.
#[derive(Default)]
pub(super) struct Machines {
    numbers: BTreeMap<Machine, usize>,
    /// What migrations get of each.
    pub cores: Vec<f64>,
    /// What they get if guests become busier, or already wait for cores.
    pub fewest_cores: Vec<f64>,
    /// What they get if no guest waits for a core, and a host runs all the migrations that it may.
    pub most_cores: Vec<f64>,
    /// How many that is, for a source and for a target.
    moves: [f64; 2],
    /// The migrations that use each, and their hosts there: a source has side 0, a target side 1.
    users: Vec<(usize, BTreeSet<(HostName, usize)>)>,
}

/// The bytes that a migration passes through its hosts.
pub(super) struct Work {
    pub filled: f64,
    /// The part of `filled` that the target takes from its rack.
    pub referenced: f64,
    pub zeros: f64,
    pub disks: f64,
    pub is_hashed: bool,
}

/// The CPU seconds that a migration takes of one machine.
#[derive(Clone, Copy, Default)]
pub(super) struct Charge {
    /// On every rung.
    pub passing: f64,
    /// For each guest byte that is packed with zstd at level 1.
    pub packing: f64,
}

impl Machines {
    pub fn new(survey: &Survey) -> Self {
        Self { moves: moves(survey), ..Self::default() }
    }

    /// What a migration from the first host to the second takes, by the numbers of machines.
    pub fn charge(
        &mut self,
        hosts: [&HostName; 2],
        known: &impl Measurements,
        work: &Work,
    ) -> BTreeMap<usize, Charge> {
        let page = PAGE_SIZE as f64;
        let hashed = if work.is_hashed { work.filled + work.disks } else { 0.0 };
        let in_agent =
            work.filled * PER_PAGE + work.disks * PER_DISK_BLOCK + hashed * PER_HASHED_PAGE;
        // Starting and ending a VM, and passing over zeros, is mostly the work of QEMU.
        let in_qemu = PER_MIGRATION * page + work.zeros * PER_ZERO_PAGE;
        let mut charges: BTreeMap<usize, Charge> = BTreeMap::new();
        for (side, host) in hosts.into_iter().enumerate() {
            let Some(cpus) = known.cpus(host) else { continue };
            let per_byte = per_byte(&cpus);
            let in_agent = in_agent + work.referenced * PER_REFERENCE[side];
            let most = share(&cpus, self.moves[side], 1.0);
            let cores = [available(&cpus), share(&cpus, 1.0, BUSY_OFF), most];
            let kernel = (Machine::Kernel(cpus.kernel), cores, in_agent + in_qemu);
            let quota =
                cpus.agent_cores.map(|cores| (Machine::Agent(host.clone()), [cores; 3], in_agent));
            for (machine, cores, bytes) in [kernel].into_iter().chain(quota) {
                let number = self.number(machine, cores);
                self.users[number].1.insert((host.clone(), side));
                let charge = charges.entry(number).or_default();
                charge.passing += bytes * per_byte;
                charge.packing += PER_PACKED_PAGE[side] * per_byte;
            }
        }
        charges.keys().for_each(|number| self.users[*number].0 += 1);
        charges
    }

    /// What a migration with so many pipelines takes of the cores on which they pack; none if its
    /// source has no more than these.
    pub fn charge_session(
        &mut self,
        vm: usize,
        host: &HostName,
        cpus: &Cpus,
        pipelines: u32,
    ) -> Option<(usize, Charge)> {
        let cores = Some(PACKERS * f64::from(pipelines)).filter(|it| *it < available(cpus))?;
        let number = self.number(Machine::Session(vm), [cores; 3]);
        self.users[number] = (1, [(host.clone(), 0)].into());
        Some((number, Charge { passing: 0.0, packing: PER_PACKED_PAGE[0] * per_byte(cpus) }))
    }

    fn number(&mut self, machine: Machine, [cores, fewest, most]: [f64; 3]) -> usize {
        *self.numbers.entry(machine).or_insert_with(|| {
            self.cores.push(cores);
            self.fewest_cores.push(fewest);
            self.most_cores.push(most);
            self.users.push(Default::default());
            self.cores.len() - 1
        })
    }

    /// The cores of each machine that one migration gets while others are under way.
    pub fn shares(&self, survey: &Survey) -> Vec<f64> {
        let together = survey.together();
        let machines = self.cores.iter().zip(&self.users);
        let shares = machines.map(|(cores, (migrations, hosts))| {
            let places: f64 = hosts.iter().map(|(_, side)| self.moves[*side]).sum();
            cores / places.min(together.min(*migrations) as f64)
        });
        shares.collect()
    }
}

/// [`Cpus::page_ns`] in seconds for each byte.
fn per_byte(cpus: &Cpus) -> f64 {
    f64::from(cpus.page_ns) / 1e9 / PAGE_SIZE as f64
}

/// See [`crate::Rates::speed`].
pub(super) fn speed(source: Option<Cpus>) -> f64 {
    source.map_or(1.0, |cpus| (USUAL_PAGE_NS / f64::from(cpus.page_ns)).max(1.0))
}

/// Each migration weighs as much as one VM. But guests that wait for a core do not show in the idle
/// time, so a host's migrations are expected to get only one share together.
fn available(cpus: &Cpus) -> f64 {
    share(cpus, 1.0, 1.0)
}

/// The cores for work that weighs as much as so many VMs, beside so many guests for each busy core.
fn share(cpus: &Cpus, weight: f64, guests_per_core: f64) -> f64 {
    let cores = f64::from(cpus.cores);
    let guests = (cores - cpus.idle_cores) * guests_per_core;
    let busy = guests.min(cores);
    cores - busy + busy * weight / (weight + guests)
}

/// The migrations that leave one host at a time, and those that reach one.
fn moves(survey: &Survey) -> [f64; 2] {
    [survey.limits.outgoing_per_host, survey.limits.incoming_per_host]
        .map(|limit| (limit as usize).min(survey.leaving.len()).max(1) as f64)
}

/// See [`crate::Rates::packing`]; for a migration whose target is not chosen yet.
pub(super) fn packing_rate(survey: &Survey, source: &Cpus) -> f64 {
    let [leaving, _] = moves(survey);
    let cores = available(source).min(source.agent_cores.unwrap_or(f64::INFINITY)) / leaving;
    cores.min(PACKERS) / (PER_PACKED_PAGE[0] * per_byte(source))
}

/// Lets every host be as fast as the largest one that has reported its cores. Smaller ones are then
/// limited by their [`Machines`].
pub(super) fn count_cores(survey: &mut Survey, known: &impl Measurements) {
    let sources = survey.leaving.iter().map(|one| &one.source);
    let hosts = sources.chain(survey.rooms.iter().map(|(_, room)| &room.host));
    let cores = hosts.filter_map(|host| Some(known.cpus(host)?.cores));
    survey.cores = cores.fold(survey.cores, u32::max);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rackferry_dedup_index::VmContent;
    use rackferry_fleet::VmName;
    use rackferry_planner::Memories;

    use super::*;
    use crate::plan::crossing::tests::survey;

    /// Each host has a kernel of its own, and four cores that are all busy.
    struct Full;

    impl Memories for Full {
        fn vm(&self, _: &VmName) -> Option<Arc<VmContent>> {
            None
        }
    }

    impl Measurements for Full {
        fn cpus(&self, host: &HostName) -> Option<Cpus> {
            let kernel = host.as_str().as_bytes()[0].into();
            Some(Cpus { kernel, cores: 4, idle_cores: 0.0, page_ns: 16_000, agent_cores: None })
        }
    }

    #[test]
    fn a_full_host_gives_at_most_one_share_to_each_migration_that_its_side_allows() {
        let mut survey = survey();
        survey.leaving = vec![survey.leaving[0].clone(); 8];
        (survey.limits.outgoing_per_host, survey.limits.incoming_per_host) = (1, 4);
        let mut machines = Machines::new(&survey);
        let work = Work { filled: 1e9, referenced: 0.0, zeros: 0.0, disks: 0.0, is_hashed: true };
        machines.charge([&"a1".into(), &"b1".into()], &Full, &work);
        assert_eq!(machines.most_cores, [0.8, 2.0]);
    }
}

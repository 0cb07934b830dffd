//! Selection of VMs to move so that loads even out or hosts become empty: a greedy search, with a
//! price for links between racks and a threshold against moves for small differences.
//!
//! A host has two loads, memory and processors, each as a part of what it has. A move gains what
//! the VM finds: by how much less its new host is loaded, with the VM on it, than its present host
//! is. That depends neither on the size of the VM nor on that of the site, so one threshold fits
//! all. Greedy steps by the sum of squares are those of Ganeti's `hbal`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use rackferry_model::{HostName, RackName, VmName};

use crate::placement::Rules;

/// The kinds of loads: memory, processors.
pub type Load = [f64; 2];

/// What a move between racks must gain more than one within a rack.
const CORE_PRICE: f64 = 0.05;
/// The greatest load that a host is filled to when others are emptied.
const FULL: f64 = 0.8;
/// Hosts that are looked at as sources and as targets of one step, for each kind of load.
const LOOKED_AT: usize = 6;

/// A host, and how much it has.
#[derive(Clone, Debug, PartialEq)]
pub struct LoadedHost {
    pub name: HostName,
    pub rack: RackName,
    /// What it has: bytes, processors.
    pub has: Load,
    /// What is used of it.
    pub used: Load,
    /// Memory that it can still take, bytes.
    pub free_bytes: u64,
}

/// A VM that may move.
#[derive(Clone, Debug, PartialEq)]
pub struct LoadedVm {
    pub name: VmName,
    /// The place of its host among the hosts.
    pub host: usize,
    /// What it uses: bytes, processors.
    pub uses: Load,
    /// Guest memory, bytes.
    pub memory_bytes: u64,
}

/// Hosts and VMs as a balancer sees them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LoadedSite {
    /// Hosts that take VMs.
    pub hosts: Vec<LoadedHost>,
    /// VMs that may move.
    pub vms: Vec<LoadedVm>,
    /// Where their manager lets them go, as far as that has been read.
    pub rules: Arc<BTreeMap<VmName, Rules>>,
    /// How many members of each of the manager's groups the steps so far have brought to each host.
    placed: BTreeMap<(Arc<str>, usize), u32>,
    /// How many they have taken from each host. The rules still count these there.
    gone: BTreeMap<(Arc<str>, usize), u32>,
}

/// How far to go.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bounds {
    /// The most moves.
    pub moves: usize,
    /// The most bytes between racks.
    pub core_bytes: u64,
    /// What a move must gain at least, as a part of a host.
    pub min_gain: f64,
}

/// A move that makes the load more even.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    pub vm: VmName,
    pub target: HostName,
    /// How much less loaded its new host is.
    pub gain: f64,
}

/// A move that is looked at.
struct Found {
    vm: usize,
    target: usize,
    gain: f64,
    worth: f64,
}

impl LoadedHost {
    /// What is used of one kind: 0 to 1, or more if too much is.
    pub fn load(&self, kind: usize) -> f64 {
        if self.has[kind] > 0.0 { self.used[kind] / self.has[kind] } else { 0.0 }
    }
}

impl LoadedSite {
    /// How uneven the load is: the standard deviation of each kind among the hosts.
    pub fn spread(&self) -> Load {
        let count = self.hosts.len().max(1) as f64;
        [0, 1].map(|kind| {
            let loads = || self.hosts.iter().map(|host| host.load(kind));
            let mean = loads().sum::<f64>() / count;
            (loads().map(|load| (load - mean).powi(2)).sum::<f64>() / count).sqrt()
        })
    }

    /// Moves that even out the load, the most useful first, each VM once. The site is as it would
    /// be then.
    pub fn even_out(&mut self, bounds: &Bounds) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut left = bounds.core_bytes;
        let mut moved = vec![false; self.vms.len()];
        while steps.len() < bounds.moves {
            let Some(found) = self.best(&moved, left, bounds.min_gain) else { break };
            if self.crosses(found.vm, found.target) {
                left -= self.vms[found.vm].memory_bytes;
            }
            moved[found.vm] = true;
            steps.push(self.take(&found));
        }
        steps
    }

    /// The site after some steps.
    #[must_use]
    pub fn after(&self, steps: &[Step]) -> Self {
        let mut after = self.clone();
        for step in steps {
            let vm = after.vms.iter().position(|vm| vm.name == step.vm);
            let target = after.hosts.iter().position(|host| host.name == step.target);
            if let (Some(vm), Some(target)) = (vm, target) {
                after.take(&Found { vm, target, gain: step.gain, worth: 0.0 });
            }
        }
        after
    }

    /// The move that evens out most.
    fn best(&self, moved: &[bool], core_bytes: u64, min_gain: f64) -> Option<Found> {
        let orders = [0, 1].map(|kind| {
            let mut order: Vec<usize> = (0..self.hosts.len()).collect();
            order.sort_by(|&a, &b| self.hosts[a].load(kind).total_cmp(&self.hosts[b].load(kind)));
            order
        });
        let targets = |vm: usize| {
            let open = |order: &[usize]| -> Vec<usize> {
                order.iter().copied().filter(|&it| self.suits(vm, it)).take(LOOKED_AT).collect()
            };
            let least: BTreeSet<usize> = orders.iter().flat_map(|order| open(order)).collect();
            least.into_iter().map(move |target| (vm, target))
        };
        let affordable = |&(vm, target): &(usize, usize)| {
            !self.crosses(vm, target) || self.vms[vm].memory_bytes <= core_bytes
        };
        let best_from = |skipped: usize| {
            let most = orders.iter().flat_map(|it| it.iter().rev().skip(skipped).take(LOOKED_AT));
            let sources: Vec<usize> = most.copied().collect();
            let vms = (0..self.vms.len())
                .filter(|&at| !moved[at] && sources.contains(&self.vms[at].host));
            let pairs = vms.flat_map(targets).filter(affordable);
            let found = pairs.filter_map(|(vm, target)| self.look(vm, target));
            found.filter(|one| one.gain >= min_gain).max_by(|a, b| a.worth.total_cmp(&b.worth))
        };
        // Rules can confine the VMs of the most loaded hosts, while another zone is still uneven.
        let sources = if self.rules.is_empty() { 1 } else { self.hosts.len() };
        (0..sources).step_by(LOOKED_AT).find_map(best_from)
    }

    /// Whether a VM's manager has nothing against a host. No such move is needed, so a doubt or a
    /// soft group is enough against it.
    fn suits(&self, vm: usize, target: usize) -> bool {
        let vm = &self.vms[vm];
        let Some(rules) = self.rules.get(&vm.name) else { return true };
        let count = |all: &BTreeMap<_, u32>, host: usize| {
            rules.group().and_then(|it| all.get(&(it.clone(), host))).copied().unwrap_or(0)
        };
        let placed = |host: usize| count(&self.placed, host);
        let rank = |host: usize| {
            let (doubt, soft) = rules.rank(&self.hosts[host].name, placed(host));
            let gone = i64::from(count(&self.gone, host));
            (
                doubt,
                soft + rules.soft.as_ref().map_or(0, |it| if it.is_apart { -gone } else { gone }),
            )
        };
        let (doubt, soft) = rank(target);
        doubt == 0
            && soft <= rank(vm.host).1
            && rules.against(&self.hosts[target].name, placed(target)).is_none()
    }

    fn crosses(&self, vm: usize, target: usize) -> bool {
        self.hosts[self.vms[vm].host].rack != self.hosts[target].rack
    }

    /// What a move comes to; none if there is no room.
    fn look(&self, at: usize, target: usize) -> Option<Found> {
        let vm = &self.vms[at];
        let from = &self.hosts[vm.host];
        let to = &self.hosts[target];
        if vm.host == target || to.free_bytes < vm.memory_bytes {
            return None;
        }
        let price = if self.crosses(at, target) { CORE_PRICE } else { 0.0 };
        let mut worth = 0.0;
        let mut moved = 0.0;
        for kind in [0, 1] {
            if to.has[kind] > 0.0 {
                let part = vm.uses[kind] / to.has[kind];
                worth += part * (from.load(kind) - to.load(kind) - part - price);
                moved += part;
            }
        }
        (moved > 0.0).then(|| Found { vm: at, target, gain: worth / moved, worth })
    }

    fn take(&mut self, found: &Found) -> Step {
        let vm = &mut self.vms[found.vm];
        let source = std::mem::replace(&mut vm.host, found.target);
        let uses = vm.uses;
        let memory = vm.memory_bytes;
        for kind in [0, 1] {
            self.hosts[source].used[kind] -= uses[kind];
            self.hosts[found.target].used[kind] += uses[kind];
        }
        self.hosts[source].free_bytes += memory;
        let free = &mut self.hosts[found.target].free_bytes;
        *free = free.saturating_sub(memory);
        let vm = vm.name.clone();
        if let Some(group) = self.rules.get(&vm).and_then(Rules::group) {
            *self.placed.entry((group.clone(), found.target)).or_default() += 1;
            *self.gone.entry((group.clone(), source)).or_default() += 1;
        }
        let target = self.hosts[found.target].name.clone();
        Step { vm, target, gain: found.gain }
    }

    /// Moves that leave hosts without any VM, those that use least first. `others` have VMs that
    /// may not move: these are not emptied, and take some. At most so many hosts are emptied.
    pub fn empty(&mut self, hosts: usize, others: &[HostName], bounds: &Bounds) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut left = bounds.core_bytes;
        let mut order: Vec<usize> = (0..self.hosts.len()).collect();
        order.sort_by(|&a, &b| self.hosts[a].used[0].total_cmp(&self.hosts[b].used[0]));
        let mut emptied = Vec::new();
        for source in order {
            let name = &self.hosts[source].name;
            // What has taken a VM keeps it: no VM moves twice.
            let stays =
                others.contains(name) || steps.iter().any(|step: &Step| step.target == *name);
            if stays || emptied.len() == hosts || self.vms.iter().all(|vm| vm.host != source) {
                continue;
            }
            let mut after = self.clone();
            let closed = [&emptied[..], &[source]].concat();
            let Some((moves, bytes)) = after.clear(source, &closed) else { continue };
            if bytes <= left && steps.len() + moves.len() <= bounds.moves {
                left -= bytes;
                steps.extend(moves);
                emptied.push(source);
                *self = after;
            }
        }
        steps
    }

    /// Moves every VM off a host to hosts that are in use, the fullest that takes it first. None if
    /// one has no place.
    fn clear(&mut self, source: usize, closed: &[usize]) -> Option<(Vec<Step>, u64)> {
        let mut vms: Vec<usize> =
            (0..self.vms.len()).filter(|&at| self.vms[at].host == source).collect();
        vms.sort_by_key(|&at| std::cmp::Reverse(self.vms[at].memory_bytes));
        let mut steps = Vec::new();
        let mut bytes = 0;
        for vm in vms {
            let uses = self.vms[vm].uses;
            let takes = |&target: &usize| {
                let host = &self.hosts[target];
                let fits = |kind: usize| {
                    host.has[kind] == 0.0 || (host.used[kind] + uses[kind]) / host.has[kind] <= FULL
                };
                !closed.contains(&target)
                    && host.used[0] > 0.0
                    && host.free_bytes >= self.vms[vm].memory_bytes
                    && fits(0)
                    && fits(1)
                    && self.suits(vm, target)
            };
            // A host of the same rack first.
            let order = |&target: &usize| {
                let near = if self.crosses(vm, target) { 0.0 } else { 1.0 };
                near + self.hosts[target].load(0)
            };
            let targets = (0..self.hosts.len()).filter(takes);
            let target = targets.max_by(|a, b| order(a).total_cmp(&order(b)))?;
            if self.crosses(vm, target) {
                bytes += self.vms[vm].memory_bytes;
            }
            steps.push(self.take(&Found { vm, target, gain: 0.0, worth: 0.0 }));
        }
        Some((steps, bytes))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::placement::SoftGroup;

    const BOUNDS: Bounds = Bounds { moves: 100, core_bytes: u64::MAX, min_gain: 0.1 };

    /// Hosts with 100 bytes and 10 processors, two a rack, and VMs on them: host, bytes,
    /// processors.
    fn site(hosts: usize, vms: &[(usize, u64, f64)]) -> LoadedSite {
        let used = |at: usize| {
            let here = vms.iter().filter(|vm| vm.0 == at);
            here.fold([0.0, 0.0], |sum, vm| [sum[0] + vm.1 as f64, sum[1] + vm.2])
        };
        let host = |at: usize| LoadedHost {
            name: HostName::new(format!("h{at}")),
            rack: RackName::new(format!("r{}", at / 2)),
            has: [100.0, 10.0],
            used: used(at),
            free_bytes: 100_u64.saturating_sub(used(at)[0] as u64),
        };
        let vm = |(at, &(host, memory_bytes, cpus)): (usize, &(usize, u64, f64))| LoadedVm {
            name: VmName::new(format!("vm{at}")),
            host,
            uses: [memory_bytes as f64, cpus],
            memory_bytes,
        };
        LoadedSite {
            hosts: (0..hosts).map(host).collect(),
            vms: vms.iter().enumerate().map(vm).collect(),
            ..LoadedSite::default()
        }
    }

    fn moves(steps: &[Step]) -> Vec<String> {
        steps.iter().map(|step| format!("{} to {}", step.vm, step.target)).collect()
    }

    #[test]
    fn a_full_host_gives_to_an_empty_one_of_its_rack() {
        let mut site = site(4, &[(0, 30, 1.0), (0, 30, 1.0), (0, 30, 1.0)]);
        let steps = site.even_out(&BOUNDS);
        assert_eq!(moves(&steps)[0], "vm2 to h1", "it crosses no link");
        assert_eq!(steps.len(), 2);
        assert!(site.spread()[0] < 0.14, "{:?}", site.spread());
    }

    #[test]
    fn small_differences_move_nothing() {
        let vms = [(0, 20, 1.0), (0, 20, 1.0), (0, 5, 0.3), (1, 20, 1.0), (1, 20, 1.0)];
        assert_eq!(site(2, &vms).even_out(&BOUNDS), []);
    }

    #[test]
    fn busy_processors_count_as_much_as_memory() {
        let vms = [(0, 20, 4.0), (0, 20, 4.0), (1, 20, 0.0), (1, 20, 0.0)];
        let mut site = site(2, &vms);
        // A busy VM leaves, and an idle one comes in its place.
        assert_eq!(site.even_out(&BOUNDS).len(), 2);
        assert_eq!(site.spread(), [0.0, 0.0]);
    }

    #[test]
    fn hosts_are_emptied_as_far_as_the_others_take_it() {
        let vms = [(0, 30, 1.0), (1, 30, 1.0), (2, 10, 1.0), (3, 10, 1.0), (3, 10, 1.0)];
        let mut two = site(4, &vms);
        let steps = two.empty(2, &[], &BOUNDS);
        assert_eq!(moves(&steps), ["vm2 to h3", "vm0 to h1"], "each VM once, within its rack");
        assert_eq!(two.hosts.iter().filter(|host| host.used[0] == 0.0).count(), 2);
        let kept = site(4, &vms).empty(1, &["h2".into()], &BOUNDS);
        assert!(kept.iter().all(|step| step.vm.as_str() != "vm2"), "{kept:?}");
        assert_eq!(site(2, &[(0, 50, 1.0), (1, 50, 1.0)]).empty(1, &[], &BOUNDS), []);
    }

    /// Each VM may go only to the hosts for which `may` holds.
    fn confined(mut site: LoadedSite, may: impl Fn(usize, usize) -> bool) -> LoadedSite {
        let rules = |vm: &LoadedVm| {
            let barred = site.hosts.iter().enumerate().filter(|(at, _)| !may(vm.host, *at));
            let barred = barred.map(|(_, host)| (host.name.clone(), "its zone".into())).collect();
            (vm.name.clone(), Rules { barred, ..Rules::default() })
        };
        site.rules = Arc::new(site.vms.iter().map(rules).collect());
        site
    }

    #[test]
    fn an_uneven_zone_is_found_between_a_full_and_an_empty_one() {
        let full = (0..8).map(|host| (host, 90, 0.0));
        let vms: Vec<_> = full.chain([(8, 25, 0.0), (8, 25, 0.0), (9, 5, 0.0)]).collect();
        let zone = |host: usize| usize::from(host >= 8) + usize::from(host >= 10);
        let mut site = confined(site(18, &vms), |from, to| zone(from) == zone(to));
        assert_eq!(moves(&site.even_out(&BOUNDS)), ["vm9 to h9"]);
    }

    #[test]
    fn a_host_is_emptied_only_to_where_its_vms_may_go() {
        let vms = [(0, 10, 1.0), (1, 30, 1.0), (2, 20, 1.0)];
        let mut site = confined(site(3, &vms), |_, to| to != 1);
        assert_eq!(moves(&site.empty(1, &[], &BOUNDS)), ["vm0 to h2"]);
    }

    /// The VMs with these numbers would rather be apart.
    fn rather_apart(mut site: LoadedSite, group: &[usize]) -> LoadedSite {
        let rules = |&own: &usize| {
            let mut members = BTreeMap::new();
            for mate in group.iter().filter(|it| **it != own) {
                *members.entry(site.hosts[site.vms[*mate].host].name.clone()).or_default() += 1;
            }
            let soft = Some(SoftGroup { group: "web".into(), is_apart: true, members });
            (site.vms[own].name.clone(), Rules { soft, ..Rules::default() })
        };
        site.rules = Arc::new(group.iter().map(rules).collect());
        site
    }

    #[test]
    fn a_member_that_a_step_has_left_alone_does_not_join_another() {
        let vms = [(0, 10, 0.0), (0, 10, 0.0), (0, 75, 0.0)];
        let mut site = rather_apart(site(2, &vms), &[0, 1]);
        site.vms.truncate(2);
        assert_eq!(moves(&site.even_out(&BOUNDS)), ["vm1 to h1"]);
    }

    proptest! {
        #[test]
        fn steps_fit_even_out_and_come_to_an_end(
            vms in vec((0..6_usize, 1..25_u64, 0.0..3.0_f64), 0..20)
        ) {
            let mut fleet = site(6, &vms);
            let before = fleet.spread();
            let steps = fleet.even_out(&BOUNDS);
            let after = fleet.spread();
            if !steps.is_empty() {
                let sum = |spread: Load| spread[0].powi(2) + spread[1].powi(2);
                prop_assert!(sum(after) < sum(before), "{before:?} to {after:?}");
            }
            for (at, host) in fleet.hosts.iter().enumerate() {
                let here = fleet.vms.iter().filter(|vm| vm.host == at);
                let used: u64 = here.map(|vm| vm.memory_bytes).sum();
                prop_assert!(used <= 100 || steps.iter().all(|step| step.target != host.name));
            }
        }
    }
}

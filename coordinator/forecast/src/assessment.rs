//! The evacuation of hosts that have no site: the planner sends their VMs over one link to as many
//! empty hosts of the same kind.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_dedup_index::{PAGE_SIZE, VmContent};
use rackferry_fleet::{
    Leaving, Limits, LinkDirection, Manner, Refusal, Survey, USUAL_PRIORITY,
    placement::{Demand, Room},
};
use rackferry_model::{
    Compress, Dedup, HostName, MoveOptions, VmName,
    sample::{Cpus, MemorySample},
};
use rackferry_planner::Memories;

use crate::{Ending, Measurements, PlanForecast, Planning, windows};

/// Sampled hosts and their VMs.
#[derive(Debug, Default)]
pub struct Assessment {
    /// Of sources and targets.
    cpus: BTreeMap<HostName, Cpus>,
    targets: Vec<HostName>,
    vms: BTreeMap<VmName, AssessedVm>,
    /// While stock QEMU is forecast, which sends disks raw.
    hides_disks: bool,
}

#[derive(Debug)]
pub struct AssessedVm {
    pub host: HostName,
    pub sample: MemorySample,
    pub content: Option<Arc<VmContent>>,
    pub disk_bytes: u64,
    pub disks: Option<Arc<VmContent>>,
}

impl AssessedVm {
    fn ignore_writes(&mut self) {
        self.sample.written = vec![(1000, 0)];
        if let Some(content) = &mut self.content {
            Arc::make_mut(content).dirty_windows = windows(&self.sample);
        }
    }
}

/// The same evacuation by three methods.
#[derive(Debug)]
pub struct Comparison {
    /// QEMU sends all pages but zeros as they are.
    pub stock: PlanForecast,
    /// QEMU's multifd with zstd.
    pub stock_zstd: PlanForecast,
    pub rackferry: PlanForecast,
    /// VMs that would not converge by some method, and how each of the three would end. Their
    /// memory counts once for all methods, as endless passes would outweigh all other VMs.
    pub busy: BTreeMap<VmName, [Ending; 3]>,
}

impl Assessment {
    /// Returns the name by which its VMs refer to it.
    pub fn add_host(&mut self, cpus: Cpus) -> HostName {
        let name = |side| HostName::from(format!("{side}-{}", self.targets.len()).as_str());
        let [source, target] = ["source", "target"].map(name);
        let empty = Cpus { kernel: !cpus.kernel, idle_cores: cpus.cores.into(), ..cpus };
        self.cpus.extend([(source.clone(), cpus), (target.clone(), empty)]);
        self.targets.push(target);
        source
    }

    /// Returns its name in the forecasts: VMs of different hosts may have one name.
    pub fn add_vm(&mut self, mut vm: AssessedVm) -> VmName {
        if vm.sample.written.is_empty() {
            vm.ignore_writes();
        }
        let name = VmName::from(format!("{:08}", self.vms.len()).as_str());
        self.vms.insert(name.clone(), vm);
        name
    }

    /// `link` is in bytes per second.
    pub fn compare(mut self, link: u64) -> Result<Comparison, Refusal> {
        let first = self.forecasts(link)?;
        let mut busy = BTreeMap::new();
        for (name, vm) in &mut self.vms {
            let endings = first.each_ref().map(|plan| plan.vms[name].forecast.ending);
            if endings != [Ending::Converges; 3] {
                busy.insert(name.clone(), endings);
                vm.ignore_writes();
            }
        }
        let [stock, stock_zstd, rackferry] =
            if busy.is_empty() { first } else { self.forecasts(link)? };
        Ok(Comparison { stock, stock_zstd, rackferry, busy })
    }

    fn forecasts(&mut self, link: u64) -> Result<[PlanForecast; 3], Refusal> {
        let mut forecast = |options: MoveOptions| {
            let dedup = options.dedup;
            self.hides_disks = dedup == Dedup::Off;
            let planning = Planning {
                memories: &*self,
                by_content: true,
                dedup,
                calibration: Default::default(),
            };
            planning.plan(self.survey(link, options), false).map(|(_, forecast)| forecast)
        };
        let stock = |compress| MoveOptions { dedup: Dedup::Off, compress, ..Default::default() };
        Ok([
            forecast(stock(Compress::Off))?,
            forecast(stock(Compress::Always))?,
            forecast(MoveOptions::default())?,
        ])
    }

    fn survey(&self, link: u64, options: MoveOptions) -> Survey {
        let leaving = |(name, vm): (&VmName, &AssessedVm)| Leaving {
            demand: Demand {
                vm: name.clone(),
                memory_bytes: vm.sample.pages * PAGE_SIZE as u64,
                group: None,
                avoid: Default::default(),
                devices: Default::default(),
                rules: Default::default(),
            },
            disk_bytes: vm.disk_bytes,
            source: vm.host.clone(),
            rack: "source".into(),
            manner: Manner { policies: Vec::new(), priority: USUAL_PRIORITY, options },
        };
        let leaving: Vec<Leaving> = self.vms.iter().map(leaving).collect();
        let sizes = leaving.iter().map(|one| one.demand.memory_bytes);
        // Enough in whichever order VMs are placed.
        let free_bytes = sizes.clone().sum::<u64>().div_ceil(self.targets.len().max(1) as u64)
            + sizes.max().unwrap_or(0);
        let room = |host: &HostName| Room {
            host: host.clone(),
            free_bytes,
            groups: BTreeMap::new(),
            devices: Default::default(),
            placed: Default::default(),
        };
        let lane = LinkDirection { link: "core".into(), forward: true };
        Survey {
            leaving,
            failovers: Vec::new(),
            rooms: self.targets.iter().map(|host| ("target".into(), room(host))).collect(),
            residents: BTreeMap::new(),
            left_out: Vec::new(),
            routes: [(("source".into(), "target".into()), [(lane.clone(), 1.0)].into())].into(),
            lanes: [(lane, link)].into(),
            limits: Limits::default(),
            cores: 0,
        }
    }
}

impl Memories for Assessment {
    fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        self.vms.get(vm)?.content.clone()
    }

    fn disks(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        self.vms.get(vm)?.disks.clone().filter(|_| !self.hides_disks)
    }
}

impl Measurements for Assessment {
    fn sample(&self, vm: &VmName) -> Option<MemorySample> {
        Some(self.vms.get(vm)?.sample.clone())
    }

    fn cpus(&self, host: &HostName) -> Option<Cpus> {
        self.cpus.get(host).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Bottleneck;

    const GBIT: u64 = 125_000_000;

    /// Two hosts with two idle VMs of 16 GiB each: half of that is in use, and shrinks to 2 GiB.
    fn compare(link: u64, cpus: impl Fn(u32) -> Cpus) -> Comparison {
        let mut assessment = Assessment::default();
        let hosts = [0, 1].map(|number| assessment.add_host(cpus(number)));
        for host in hosts.iter().chain(&hosts) {
            let written = vec![(1000, 0), (16_000, 0)];
            let sample = MemorySample {
                pages: 4 << 20,
                zero_pages: 2 << 20,
                compressed_bytes: 2 << 30,
                written,
            };
            assessment.add_vm(AssessedVm {
                host: host.clone(),
                sample,
                content: None,
                disk_bytes: 0,
                disks: None,
            });
        }
        assessment.compare(link).unwrap()
    }

    fn idle(kernel: u32, cores: u32) -> Cpus {
        Cpus { kernel, cores, idle_cores: cores.into(), page_ns: 16_000, agent_cores: None }
    }

    fn gib(forecast: &PlanForecast) -> f64 {
        (forecast.all.core_bytes.expected / f64::from(1 << 30)).round()
    }

    #[test]
    fn a_sample_alone_gives_the_bytes_of_each_method() {
        let all = compare(GBIT, |kernel| idle(kernel, 32));
        assert_eq!([&all.stock, &all.stock_zstd, &all.rackferry].map(gib), [32.0, 8.0, 7.0]);
        assert_eq!(all.rackferry.bottleneck, Bottleneck::Link);
    }

    #[test]
    fn only_hosts_with_cores_to_spare_compress_for_a_fast_link() {
        let sent = |cores| gib(&compare(40 * GBIT, |kernel| idle(kernel, cores)).rackferry);
        assert!(sent(64) == 7.0 && sent(2) > 10.0, "{} {}", sent(64), sent(2));
    }

    #[test]
    fn slow_busy_or_shared_cpus_take_longer() {
        let seconds = |cpus: &dyn Fn(u32) -> Cpus| {
            let forecast = compare(100 * GBIT, cpus).rackferry;
            assert_eq!(forecast.bottleneck, Bottleneck::Hosts);
            forecast.all.seconds.expected
        };
        let usual = seconds(&|kernel| idle(kernel, 1));
        let slow = seconds(&|kernel| Cpus { page_ns: 32_000, ..idle(kernel, 1) });
        let busy = seconds(&|kernel| Cpus { idle_cores: 0.0, ..idle(kernel, 1) });
        let shared = seconds(&|_| idle(7, 1));
        assert!(
            [slow, busy, shared].iter().all(|longer| *longer > usual * 1.3),
            "{usual} {slow} {busy} {shared}"
        );
    }
}

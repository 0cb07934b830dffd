//! The evacuation of hosts that have no site: the planner sends their VMs over one link to as many
//! empty hosts of the same kind.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_dedup_index::{PAGE_SIZE, VmContent};
use rackferry_fleet::{
    Leaving, Limits, LinkDirection, Manner, PreparedAt, Refusal, Survey, USUAL_PRIORITY,
    placement::{Demand, Room},
};
use rackferry_model::{
    Compress, Dedup, HostName, MoveOptions, VmName,
    sample::{Cpus, MemorySample},
};
use rackferry_planner::Memories;

use crate::{Ending, Measurements, PlanForecast, Planning, Rung, windows};

/// The age of the preparation in [`Comparison::prepared`].
const PREPARED_AGE_MS: u64 = 3_600_000;

/// Sampled hosts and their VMs.
#[derive(Debug, Default)]
pub struct Assessment {
    /// The CPUs of sources and targets.
    cpus: BTreeMap<HostName, Cpus>,
    targets: Vec<HostName>,
    vms: BTreeMap<VmName, AssessedVm>,
    /// The contents of images on shared storage.
    storage: Vec<Arc<VmContent>>,
    /// While stock QEMU is forecast, which sends disks raw and has one level of zstd.
    is_stock: bool,
    /// While the targets are taken to read `storage` without the link.
    is_storage_near: bool,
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

/// An evacuation by Rackferry with `--prefer time` and with `--prefer bytes`.
#[derive(Debug)]
pub struct Modes {
    pub time: PlanForecast,
    pub bytes: PlanForecast,
}

/// The same evacuation by four methods.
#[derive(Debug)]
pub struct Comparison {
    /// QEMU sends all pages but zeros as they are.
    pub stock: PlanForecast,
    /// QEMU's multifd with zstd at level 1.
    pub stock_zstd: PlanForecast,
    pub rackferry: Modes,
    /// Rackferry an hour after a preparation; none if a VM would not converge even then.
    pub prepared: Option<PlanForecast>,
    /// Rackferry if the targets reach shared storage without the link; none if no image was read
    /// there.
    pub beside_storage: Option<Modes>,
    /// VMs that would not converge by some method, and how each of the four would end. Their
    /// memory counts once for all methods, as endless passes would outweigh all other VMs.
    pub busy: BTreeMap<VmName, [Ending; 4]>,
}

impl Assessment {
    /// Returns the name by which its VMs refer to it.
    pub fn add_host(&mut self, cpus: Cpus) -> HostName {
        let name = |side| HostName::from(format!("{side}-{}", self.targets.len()).as_str());
        let [source, target] = ["source", "target"].map(name);
        // A quota of the program that took the sample says nothing about an agent's.
        let cpus = Cpus { agent_cores: None, ..cpus };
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

    /// Adds the contents of images on shared storage.
    pub fn add_storage(&mut self, images: Arc<VmContent>) {
        self.storage.push(images);
    }

    /// `link` is in bytes per second.
    pub fn compare(mut self, link: u64) -> Result<Comparison, Refusal> {
        let first = self.forecasts(link)?;
        let prepared = self.prepared(link)?;
        let mut busy = BTreeMap::new();
        for (name, vm) in &mut self.vms {
            let endings = first.each_ref().map(|plan| plan.vms[name].forecast.ending);
            if endings != [Ending::Converges; 4] {
                busy.insert(name.clone(), endings);
                vm.ignore_writes();
            }
        }
        let [stock, stock_zstd, time, bytes] =
            if busy.is_empty() { first } else { self.forecasts(link)? };
        let mut beside_storage = None;
        if !self.storage.is_empty() {
            self.is_storage_near = true;
            let time = self.forecast(link, Dedup::Rack, Compress::Zstd)?;
            let bytes = self.forecast(link, Dedup::Rack, Compress::Always)?;
            beside_storage = Some(Modes { time, bytes });
        }
        let rackferry = Modes { time, bytes };
        Ok(Comparison { stock, stock_zstd, rackferry, prepared, beside_storage, busy })
    }

    fn prepared(&self, link: u64) -> Result<Option<PlanForecast>, Refusal> {
        let (dedup, calibration) = (Dedup::Rack, Default::default());
        let planning = Planning { memories: self, by_content: true, dedup, calibration };
        let mut survey = self.survey(link, MoveOptions::default());
        let (plan, _) = planning.plan(survey.clone(), false)?;
        for step in &plan.moves {
            let at = PreparedAt::whole(step.target.clone(), PREPARED_AGE_MS);
            survey.prepared.insert(step.vm.clone(), at);
        }
        Ok(planning.assess(survey, &plan).filter(|forecast| forecast.diverging == 0))
    }

    fn forecasts(&mut self, link: u64) -> Result<[PlanForecast; 4], Refusal> {
        Ok([
            self.forecast(link, Dedup::Off, Compress::Off)?,
            self.forecast(link, Dedup::Off, Compress::Always)?,
            self.forecast(link, Dedup::Rack, Compress::Zstd)?,
            self.forecast(link, Dedup::Rack, Compress::Always)?,
        ])
    }

    /// Without deduplication it is that of stock QEMU.
    fn forecast(
        &mut self,
        link: u64,
        dedup: Dedup,
        compress: Compress,
    ) -> Result<PlanForecast, Refusal> {
        self.is_stock = dedup == Dedup::Off;
        let calibration = Default::default();
        let planning = Planning { memories: &*self, by_content: true, dedup, calibration };
        let survey = self.survey(link, MoveOptions { dedup, compress, ..Default::default() });
        planning.plan(survey, false).map(|(_, forecast)| forecast)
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
            prepared: Default::default(),
            rooms: self.targets.iter().map(|host| ("target".into(), room(host))).collect(),
            residents: BTreeMap::new(),
            left_out: Vec::new(),
            routes: [(("source".into(), "target".into()), [(lane.clone(), 1.0)].into())].into(),
            lanes: [(lane, link)].into(),
            limits: Limits::default(),
            cores: 0,
            compressed: Default::default(),
        }
    }
}

impl Memories for Assessment {
    fn vm(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        self.vms.get(vm)?.content.clone()
    }

    fn disks(&self, vm: &VmName) -> Option<Arc<VmContent>> {
        self.vms.get(vm)?.disks.clone().filter(|_| !self.is_stock)
    }

    /// One host offers them to its whole rack.
    fn images(&self, host: &HostName) -> Vec<Arc<VmContent>> {
        let offers = self.is_storage_near && self.targets.first() == Some(host);
        if offers { self.storage.clone() } else { Vec::new() }
    }
}

impl Measurements for Assessment {
    fn sample(&self, vm: &VmName) -> Option<MemorySample> {
        Some(self.vms.get(vm)?.sample.clone())
    }

    fn cpus(&self, host: &HostName) -> Option<Cpus> {
        self.cpus.get(host).cloned()
    }

    fn only_rung(&self) -> Option<Rung> {
        self.is_stock.then_some(Rung::Zstd1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Bottleneck;

    const GBIT: u64 = 125_000_000;

    /// Two hosts with two idle VMs of 16 GiB each: half of that is in use, and shrinks to 2 GiB.
    fn compare(link: u64, cpus: impl Fn(u32) -> Cpus) -> Comparison {
        assessment(cpus).compare(link).unwrap()
    }

    fn assessment(cpus: impl Fn(u32) -> Cpus) -> Assessment {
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
        assessment
    }

    fn idle(kernel: u32, cores: u32) -> Cpus {
        Cpus { kernel, cores, idle_cores: cores.into(), page_ns: 16_000, agent_cores: None }
    }

    fn gib(forecast: &PlanForecast) -> f64 {
        (forecast.all.core_bytes.expected / f64::from(1 << 30) * 2.0).round() / 2.0
    }

    #[test]
    fn a_sample_alone_gives_the_bytes_of_each_method() {
        let all = compare(GBIT, |kernel| idle(kernel, 32));
        let Modes { time, bytes } = &all.rackferry;
        assert_eq!([&all.stock, &all.stock_zstd, time, bytes].map(gib), [32.0, 8.0, 4.5, 4.5]);
        assert_eq!((time.bottleneck, time.rung), (Bottleneck::Link, Some(Rung::Zstd9)));
    }

    /// Two cores would be idle for a part of the time that QEMU needs for these half-empty VMs.
    #[test]
    fn only_hosts_with_cores_to_spare_compress_for_a_fast_link() {
        let [many, few] = [64, 1].map(|cores| compare(10 * GBIT, |it| idle(it, cores)).rackferry);
        let sent = [&many.time, &few.time, &few.bytes].map(gib);
        assert!(sent[0] < 10.0 && sent[1] > 14.0 && sent[2] == 4.5, "{sent:?}");
    }

    #[test]
    fn a_faster_core_is_not_taken_for_an_idle_one() {
        let sent = |page_ns, cores| {
            let all = compare(100 * GBIT, |it| Cpus { page_ns, ..idle(it, cores) });
            gib(&all.rackferry.time)
        };
        assert_eq!(sent(4000, 1), sent(16_000, 1));
        assert!(sent(4000, 64) < sent(4000, 1) / 2.0);
    }

    #[test]
    fn a_plan_says_what_preferring_bytes_would_change() {
        let Modes { time, bytes } = compare(10 * GBIT, |kernel| idle(kernel, 2)).rackferry;
        let said = time.thriftiest.unwrap();
        assert_eq!(said.saved_bytes, time.all.core_bytes.expected - bytes.all.core_bytes.expected);
        assert_eq!(said.more_seconds, bytes.all.seconds.expected - time.all.seconds.expected);
    }

    #[test]
    fn agents_with_half_a_core_take_about_twice_as_long_as_with_one() {
        let seconds = |quota| {
            let mut all = assessment(|kernel| idle(kernel, 32));
            all.cpus.values_mut().for_each(|cpus| cpus.agent_cores = quota);
            all.forecast(100 * GBIT, Dedup::Rack, Compress::Zstd).unwrap().all.seconds.expected
        };
        let [free, one, half] = [None, Some(1.0), Some(0.5)].map(seconds);
        assert!(one > free * 2.0 && (1.9..2.0).contains(&(half / one)), "{free} {one} {half}");
    }

    #[test]
    fn the_interval_of_a_half_busy_host_covers_guests_that_take_its_other_half_too() {
        let seconds = |idle_cores| {
            let cpus = |kernel| Cpus { idle_cores, ..idle(kernel, 2) };
            compare(100 * GBIT, cpus).rackferry.time.all.seconds
        };
        let [calm, half, full] = [2.0, 1.0, 0.0].map(seconds);
        assert!(half.high > full.expected * 1.3, "{half:?} {full:?}");
        assert!(calm.high < half.high * 0.8, "{calm:?} {half:?}");
    }

    /// Each of a source's two migrations weighs as much as one VM (decision 176). Beside 32 busy
    /// ones they get almost two cores together, and beside 128 half a core.
    #[test]
    fn the_interval_of_a_full_host_holds_whether_or_not_its_guests_wait_for_cores() {
        let seconds = |cores, idle_cores, quota| {
            let mut all = assessment(|kernel| idle(kernel, 32));
            for vm in all.vms.values() {
                let source = all.cpus.get_mut(&vm.host).unwrap();
                (source.cores, source.idle_cores) = (cores, idle_cores);
                source.agent_cores = quota;
            }
            all.forecast(100 * GBIT, Dedup::Rack, Compress::Zstd).unwrap().all.seconds
        };
        let full = seconds(32, 0.0, None);
        for known in [seconds(2, 2.0, None), seconds(2, 2.0, Some(0.4))] {
            assert!((full.low..full.high).contains(&known.expected), "{full:?} {known:?}");
        }
    }

    #[test]
    fn slow_busy_or_shared_cpus_take_longer() {
        let seconds = |cpus: &dyn Fn(u32) -> Cpus| {
            let forecast = compare(100 * GBIT, cpus).rackferry.time;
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

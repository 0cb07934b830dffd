//! The report of `rackferry assess`, from the samples of hosts. Its serde form is the JSON output.

pub mod file;

use std::collections::{BTreeMap, BTreeSet};

use rackferry_dedup_index::PAGE_SIZE;
use rackferry_forecast::{
    AssessedVm, Assessment, Bottleneck, Comparison, Ending, Modes, PlanForecast,
};
use rackferry_model::{
    VmName,
    sample::{Finding, VmSample},
    view::Estimate,
};
use rackferry_text::unit::show_rate;
use serde::Serialize;

use crate::exit::Failure;
use file::Host;

/// QEMU names every page, zeros too.
const STOCK_HEADER_BYTES: u64 = 8;

#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub link_bytes_per_second: u64,
    /// The bytes on the core link of all VMs that can move, with their local disks.
    pub core_bytes: Option<CoreBytes>,
    /// The part of disks, with stock QEMU and with Rackferry.
    pub disk_bytes: u64,
    pub disk_wire_bytes: u64,
    /// With Rackferry, without and with `--prefer bytes`.
    pub seconds: Option<Estimate>,
    pub prefer_bytes_seconds: Option<Estimate>,
    /// With stock QEMU, without and with multifd and zstd.
    pub stock_seconds: Option<Estimate>,
    pub stock_zstd_seconds: Option<Estimate>,
    /// `link` or `hosts`.
    pub bottleneck: Option<&'static str>,
    /// Rackferry an hour after `prepare`; none if a VM writes too fast for a forecast.
    pub prepared: Option<Prepared>,
    /// None if no image on shared storage was read.
    pub storage_beside_core: Option<BesideCore>,
    pub vms: Vec<Vm>,
    pub warnings: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct CoreBytes {
    pub stock: u64,
    pub stock_zstd: u64,
    pub rackferry: u64,
    /// Rackferry with `--prefer bytes`.
    pub prefer_bytes: u64,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Prepared {
    pub core_bytes: u64,
    pub seconds: Estimate,
}

/// Rackferry's figures if the target rack reaches shared storage without the core link.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct BesideCore {
    pub core_bytes: u64,
    pub seconds: Estimate,
    pub prefer_bytes_core_bytes: u64,
    pub prefer_bytes_seconds: Estimate,
}

impl From<&Modes> for BesideCore {
    fn from(Modes { time, bytes }: &Modes) -> Self {
        Self {
            core_bytes: time.all.core_bytes.expected as u64,
            seconds: seconds(time),
            prefer_bytes_core_bytes: bytes.all.core_bytes.expected as u64,
            prefer_bytes_seconds: seconds(bytes),
        }
    }
}

#[derive(Debug, Serialize)]
pub struct Vm {
    pub vm: String,
    pub host: String,
    /// It is a domain that does not run, so only its local disks cross.
    pub shut_off: bool,
    /// None if it was not checked.
    pub can_move: Option<bool>,
    pub memory_bytes: Option<u64>,
    pub core_bytes: Option<CoreBytes>,
    pub findings: Vec<Finding>,
    /// In the forecasts, if it is part of them.
    #[serde(skip)]
    name: Option<VmName>,
}

impl Report {
    pub fn new(mut hosts: Vec<Host>, link: u64) -> Result<Self, Failure> {
        hosts.sort_by_key(|host| (host.sample.host.clone(), host.sample.cpus.kernel));
        let mut report = Self { link_bytes_per_second: link, ..Self::default() };
        report.warnings.extend(separated(&hosts));
        let mut assessment = Assessment::default();
        let mut uuids = BTreeMap::new();
        for Host { sample: host, contents, disks, storage } in hosts {
            storage.into_iter().for_each(|images| assessment.add_storage(images));
            let mut warn = |text: &str| report.warnings.push(format!("{}: {text}", host.host));
            host.warnings.iter().for_each(|text| warn(text));
            let mut source = None;
            for ((vm, content), disks) in host.vms.into_iter().zip(contents).zip(disks) {
                // The VM has moved between the samples, and would share all pages with itself.
                if !vm.uuid.is_empty()
                    && vm.memory.is_some()
                    && !vm.is_shut_off
                    && let Some(first) = uuids.insert(vm.uuid.clone(), host.host.clone())
                {
                    warn(&format!("{} was also sampled on {first}, and counts once", vm.name));
                    continue;
                }
                let mut row = Vm::new(&host.host, &vm);
                if let Some(sample) = vm.memory.filter(|_| row.can_move != Some(false)) {
                    let source =
                        source.get_or_insert_with(|| assessment.add_host(host.cpus.clone()));
                    let disk_bytes = vm.local_disk_bytes;
                    let vm =
                        AssessedVm { host: source.clone(), sample, content, disk_bytes, disks };
                    row.name = Some(assessment.add_vm(vm));
                }
                report.vms.push(row);
            }
        }
        report.vms.sort_by(|one, other| (&one.host, &one.vm).cmp(&(&other.host, &other.vm)));
        if report.vms.iter().any(|vm| vm.name.is_some()) {
            let comparison = assessment.compare(link);
            report.add(&comparison.map_err(|why| Failure::Local(format!("no plan: {why}")))?);
        }
        Ok(report)
    }

    fn add(&mut self, comparison: &Comparison) {
        let Modes { time: ours, bytes: fewest } = &comparison.rackferry;
        self.disk_bytes = comparison.stock.disk_bytes() as u64;
        self.disk_wire_bytes = ours.disk_bytes() as u64;
        self.seconds = Some(seconds(ours));
        self.prefer_bytes_seconds = Some(seconds(fewest));
        self.prepared = comparison.prepared.as_ref().map(|plan| Prepared {
            core_bytes: plan.all.core_bytes.expected as u64,
            seconds: seconds(plan),
        });
        self.storage_beside_core = comparison.beside_storage.as_ref().map(BesideCore::from);
        // The model of hosts is that of Rackferry, and QEMU alone may need less of them.
        let of_stock = |plan: &PlanForecast| {
            let on_link = plan.all.core_bytes.low / self.link_bytes_per_second.max(1) as f64;
            let all = seconds(plan);
            Some(Estimate { low: all.low.min(on_link), ..all })
        };
        let stock = [&comparison.stock, &comparison.stock_zstd].map(of_stock);
        [self.stock_seconds, self.stock_zstd_seconds] = stock;
        self.bottleneck = Some(if ours.bottleneck == Bottleneck::Link { "link" } else { "hosts" });
        for vm in &mut self.vms {
            let Some(name) = &vm.name else { continue };
            let bytes = |plan: &PlanForecast| plan.vms[name].forecast.core_bytes.expected as u64;
            let headers = vm.memory_bytes.unwrap_or(0) / PAGE_SIZE as u64 * STOCK_HEADER_BYTES;
            let sent = vm.core_bytes.insert(CoreBytes {
                stock: bytes(&comparison.stock) + headers,
                stock_zstd: bytes(&comparison.stock_zstd) + headers,
                rackferry: bytes(ours),
                prefer_bytes: bytes(fewest),
            });
            let total = self.core_bytes.get_or_insert_default();
            total.stock = total.stock.saturating_add(sent.stock);
            total.stock_zstd = total.stock_zstd.saturating_add(sent.stock_zstd);
            total.rackferry = total.rackferry.saturating_add(sent.rackferry);
            total.prefer_bytes = total.prefer_bytes.saturating_add(sent.prefer_bytes);
            vm.findings.extend(comparison.busy.get(name).map(too_busy));
            vm.findings.extend(ours.vms[name].has_unread_disks.then(|| Finding {
                blocks: false,
                cause: "its disks were not read in full: the rest counts without any saving".into(),
                fix: "raise --max-time or --cpu, unless they are encrypted".into(),
            }));
            vm.findings.extend(ours.vms[name].cost.is_none().then(|| Finding {
                blocks: false,
                cause: "it was not scanned in time: its figures rest on a sample, and its equal pages are a guess".into(),
                fix: "raise --max-time or --cpu".into(),
            }));
        }
        let unchecked = self.vms.iter().filter(|vm| vm.can_move.is_none() && !vm.shut_off).count();
        if unchecked > 0 {
            self.warnings.push(format!(
                "VMs that were not checked count as movable, without local disks: {unchecked}"
            ));
        }
    }
}

impl Vm {
    fn new(host: &str, vm: &VmSample) -> Self {
        let is_blocked = vm.findings.iter().any(|finding| finding.blocks);
        Self {
            vm: vm.name.clone(),
            host: host.to_owned(),
            can_move: (is_blocked || vm.is_checked).then_some(!is_blocked),
            shut_off: vm.is_shut_off,
            memory_bytes: vm
                .memory
                .as_ref()
                .filter(|_| !vm.is_shut_off)
                .map(|memory| memory.pages * PAGE_SIZE as u64),
            core_bytes: None,
            findings: vm.findings.clone(),
            name: None,
        }
    }
}

fn seconds(plan: &PlanForecast) -> Estimate {
    let seconds = plan.all.seconds;
    Estimate { expected: seconds.expected, low: seconds.low, high: seconds.high }
}

fn separated(hosts: &[Host]) -> Option<String> {
    let vms = hosts.iter().flat_map(|host| &host.sample.vms);
    let count = vms.map(|vm| &vm.dedup_domain).collect::<BTreeSet<_>>().len();
    (count > 1).then(|| {
        format!(
            "no saving is counted between {count} dedup domains, not even of public images; if \
             OpenStack's projects may share content, sample with --one-dedup-domain"
        )
    })
}

fn too_busy([stock, zstd, ours, _]: &[Ending; 4]) -> Finding {
    let method = match (stock, zstd, ours) {
        (Ending::Converges, Ending::Converges, Ending::Converges) => "--prefer bytes",
        (_, Ending::Converges, Ending::Converges) => "stock QEMU without zstd",
        (_, _, Ending::Converges) => "stock QEMU",
        _ => "Rackferry",
    };
    let cause =
        format!("it writes faster than {method} would send; all figures count its memory once");
    let fix = match ours {
        Ending::Converges => {
            "none needed with Rackferry's defaults; expect more bytes and time".to_owned()
        }
        Ending::Disrupts(_) => "expect a longer downtime, or move it at a quieter time".to_owned(),
        Ending::GivesUp { needs_rate: Some(rate) } => {
            let rate = show_rate((*rate as u64).next_multiple_of(125_000));
            format!("give it {rate} by itself, or move it with --disruption allow")
        }
        Ending::GivesUp { needs_rate: None } => "move it with --disruption allow".to_owned(),
    };
    Finding { blocks: false, cause, fix }
}

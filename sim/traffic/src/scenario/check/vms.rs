//! VMs of a scenario: described or recorded.

use std::sync::Arc;

use rackferry_forecast::Writes;
use rackferry_text::unit;

use super::{
    super::{Kind, file},
    Check,
};
use crate::{
    content::PAGE,
    disks::DiskMix,
    mix::{Mix, PRESETS},
    recorded::{self, Recorded},
};

/// Sums over a large site must not overflow.
const DISK_LIMIT: u64 = 64 << 40;

fn pages(bytes: u64) -> f64 {
    bytes as f64 / PAGE as f64
}

impl Check<'_> {
    /// VMs that were recorded, if the file names a trace.
    fn recorded(
        &mut self,
        file: &file::Vms,
        open: &dyn Fn(&str) -> Result<String, String>,
    ) -> Option<Arc<Recorded>> {
        let name = file.trace.as_ref()?;
        let read = open(name.get_ref())
            .and_then(|text| recorded::read(&text).map_err(|why| why.to_string()));
        match read {
            Ok(trace) => Some(Arc::new(Recorded::new(trace))),
            Err(why) => {
                let what = format!("the trace cannot be read: {why}");
                self.found(name, &what, "rackferry trace record writes traces");
                None
            }
        }
    }

    fn disks(&mut self, file: &file::Vms) -> DiskMix {
        let bytes = self.value(file.disk.as_ref(), 0, unit::size);
        match (&file.disk, file.disk_shared.as_ref().or(file.page_cache.as_ref())) {
            (Some(at), _) if file.trace.is_some() => {
                self.found(at, "VMs of a trace have their recorded disks", "leave out disk");
            }
            (Some(at), _) if bytes > DISK_LIMIT => {
                let advice = format!("write at most {}TiB", DISK_LIMIT >> 40);
                self.found(at, "the disk is too large", &advice);
            }
            (None, Some(at)) => self.found(at, "these VMs have no disk", "write disk = \"20GiB\""),
            _ => {}
        }
        DiskMix {
            bytes,
            shared: file.disk_shared.as_ref().map_or(0, |text| self.percent(text)),
            cached: file.page_cache.as_ref().map_or(0, |text| self.percent(text)),
        }
    }

    pub(super) fn kind(
        &mut self,
        file: &file::Vms,
        open: &dyn Fn(&str) -> Result<String, String>,
    ) -> Kind {
        let recorded = self.recorded(file, open);
        if file.trace.is_none() && (file.per_host.is_none() || file.memory.is_none()) {
            let advice = "write both, or trace = \"FILE\"";
            self.found(&file.name, "VMs without a trace need per_host and memory", advice);
        }
        let known = Kind::default();
        let names: Vec<&str> = PRESETS.iter().map(|preset| preset.name).collect();
        let name = file.content.as_ref().map_or("irlm", |text| text.get_ref());
        let mix = Mix::preset(name).or_else(|| {
            let advice = format!("write one of {}", names.join(", "));
            self.found(file.content.as_ref()?, &format!("there is no preset {name:?}"), &advice);
            None
        });
        let mix = mix.unwrap_or(Mix { unique: 0, repeated: 0, shared: Vec::new() });
        let shared = file.shared.as_ref().map(|text| self.percent(text));
        Kind {
            name: file.name.get_ref().clone(),
            per_host: self.number(file.per_host.as_ref(), 0, 0, 10_000) as u32,
            memory: recorded.as_ref().map_or_else(
                || self.value(file.memory.as_ref(), 1 << 20, unit::size).max(1 << 20),
                |recorded| recorded.mean_bytes(),
            ),
            mix: shared.map_or(mix.clone(), |percent| mix.with_shared(percent)),
            images: self.number(file.images.as_ref(), 1, 1, 100_000) as u32,
            zstd: file.zstd.as_ref().map_or(known.zstd, |text| self.percent(text)),
            writes: Writes {
                hot_pages: pages(self.value(file.working_set.as_ref(), 64 << 20, unit::size)),
                hot_rate: pages(self.value(file.writes.as_ref(), 10_000_000, unit::rate)),
                cold_rate: pages(self.value(file.fresh.as_ref(), 0, unit::rate)),
            },
            disks: self.disks(file),
            recorded,
        }
    }
}

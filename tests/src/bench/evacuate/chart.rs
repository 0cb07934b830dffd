//! Chart of a run: bars of core bytes and of time.

use std::path::Path;

use anyhow::Result;

use super::figures::{Figures, Report};
use crate::bench::chart::{self, Bar};

const HEIGHT: u32 = 460;

impl Report {
    /// Writes an SVG file.
    pub fn chart(&self, path: &Path) -> Result<()> {
        let title = format!(
            "{} VMs, {:.1} GiB, profile {}, core link {}",
            self.vms,
            self.memory_bytes as f64 / f64::from(1 << 30),
            self.profile,
            self.core
        );
        let bar = |one: &Figures| Bar {
            name: one.method.to_string(),
            is_stock: one.method.dedup().is_none(),
            core_bytes: one.core_bytes() as f64,
            seconds: one.seconds,
        };
        chart::draw(path, HEIGHT, &[(title, self.methods.iter().map(bar).collect())])
    }
}

//! What hosts measure for forecasts.

use rackferry_model::sample::{Cpus, MemorySample};

use super::Invalid;
use crate::v1;

impl TryFrom<v1::Cpus> for Cpus {
    type Error = Invalid;

    fn try_from(
        v1::Cpus { kernel, cores, idle_cores, page_ns, agent_cores }: v1::Cpus,
    ) -> Result<Self, Invalid> {
        Some(Self { kernel, cores, idle_cores, page_ns, agent_cores })
            .filter(Self::is_valid)
            .ok_or(Invalid("cpus"))
    }
}

impl From<MemorySample> for v1::MemorySample {
    fn from(MemorySample { pages, zero_pages, compressed_bytes, written }: MemorySample) -> Self {
        let window = |(milliseconds, pages)| v1::DirtyWindow { milliseconds, pages };
        let dirty_windows = written.into_iter().map(window).collect();
        Self { pages, zero_pages, compressed_bytes, dirty_windows }
    }
}

impl TryFrom<v1::MemorySample> for MemorySample {
    type Error = Invalid;

    fn try_from(message: v1::MemorySample) -> Result<Self, Invalid> {
        let v1::MemorySample { pages, zero_pages, compressed_bytes, dirty_windows } = message;
        let written = dirty_windows.iter().map(|one| (one.milliseconds, one.pages)).collect();
        let sample = Self { pages, zero_pages, compressed_bytes, written };
        Some(sample).filter(Self::is_valid).ok_or(Invalid("memories"))
    }
}

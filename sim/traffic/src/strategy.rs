//! Strategies to compare: Rackferry, and the defaults of other tools.

use rackferry_model::Dedup;
use serde::Serialize;

/// A way to move VMs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Strategy {
    /// Its name in scenario files and tables.
    pub name: &'static str,
    /// For people.
    pub about: &'static str,
    /// What is not sent again.
    pub dedup: Dedup,
    /// Content is compressed by zstd.
    pub zstd: bool,
    /// What decides about beginnings and stops.
    pub control: Control,
}

/// What decides when moves begin and VMs stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Control {
    /// The coordinator, with the settings of the scenario, and Rackferry's sessions.
    Coordinator,
    /// Fixed numbers at a time, and QEMU by itself.
    Fixed {
        /// In all.
        total: u32,
        /// Leaving a host.
        outgoing: u32,
        /// Reaching a host.
        incoming: u32,
        /// For each move, bytes per second on the wire.
        rate: Option<u64>,
    },
}

const ANY: u32 = u32::MAX;

impl Strategy {
    /// Rackferry by itself.
    pub const fn rackferry() -> Self {
        Self {
            name: "rackferry",
            about: "each page once per pair of racks, zstd",
            dedup: Dedup::Rack,
            zstd: true,
            control: Control::Coordinator,
        }
    }

    /// All of them, Rackferry first.
    pub fn all() -> Vec<Self> {
        // As many at a time as the coordinator starts by default.
        let alike = Control::Fixed { total: 64, outgoing: 2, incoming: 2, rate: None };
        let stock =
            |name, about, control| Self { name, about, dedup: Dedup::Off, zstd: false, control };
        vec![
            Self::rackferry(),
            Self {
                name: "host-dedup",
                about: "Rackferry, each page once per host",
                dedup: Dedup::Host,
                ..Self::rackferry()
            },
            Self { zstd: true, ..stock("multifd-zstd", "stock QEMU with multifd and zstd", alike) },
            stock("precopy", "stock QEMU, the same number of concurrent migrations", alike),
            stock(
                "kubevirt",
                "stock QEMU, KubeVirt's defaults: 5 at a time, 2 from a host, 64 MiB/s each",
                Control::Fixed { total: 5, outgoing: 2, incoming: ANY, rate: Some(64 << 20) },
            ),
            stock(
                "nova",
                "stock QEMU, Nova's default: one at a time from a host",
                Control::Fixed { total: ANY, outgoing: 1, incoming: ANY, rate: None },
            ),
            stock(
                "vmware",
                "plain pre-copy, vSphere's limit: 8 at a time on a host",
                Control::Fixed { total: ANY, outgoing: 8, incoming: 8, rate: None },
            ),
        ]
    }

    /// Sessions are Rackferry's: they know what crosses, and forecast stops.
    pub fn has_sessions(&self) -> bool {
        self.control == Control::Coordinator
    }
}

//! How far a migration is that a manager makes.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Delegation {
    /// The migration has its turn. The manager has not been asked.
    Due,
    /// The manager may have been asked, and is not asked again.
    Asked {
        /// The manager's migrations of this VM before that: its answer names none.
        known: Vec<String>,
        #[serde(default)]
        before: Before,
    },
    /// The manager began it by itself, and a carrier reports it under this session.
    Observed(u64),
}

/// How a VM was when its manager was asked. It must not arrive worse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Before {
    /// The VM was not paused.
    pub ran: bool,
    /// The source's agent saw its QEMU, so the target's can.
    pub had_qemu: bool,
}

/// Why nothing is saved of a manager's migration between racks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unsaved {
    NoCarrier,
    /// An agent or the leader has changed meanwhile, so a carrier may have missed the migration.
    Unreported,
    /// The carriers of both hosts worked, and the migration went another way.
    Bypassed,
    Encrypted,
    Unparsed,
}

impl Unsaved {
    /// Whether the cause lies in the manager's settings, and so holds for its next migration, too.
    pub(crate) const fn lasts(self) -> bool {
        matches!(self, Self::Bypassed | Self::Encrypted | Self::Unparsed)
    }

    /// A carrier keeps to link limits even if it cannot read a stream.
    pub(crate) const fn escapes_limits(self) -> bool {
        !matches!(self, Self::Encrypted | Self::Unparsed)
    }

    pub(crate) const fn cause(self) -> &'static str {
        match self {
            Self::NoCarrier => "a carrier is missing or idle",
            Self::Unreported => "no carrier has reported the stream",
            Self::Bypassed => "the stream bypasses the carriers",
            Self::Encrypted => "QEMU encrypts the stream with its own TLS",
            Self::Unparsed => "the carrier cannot read the stream",
        }
    }

    /// Only a migration can show that the manager's settings have changed.
    pub(crate) fn fix_and_proof(self) -> String {
        let proof = "; then have the manager itself migrate a VM from that source to another rack";
        format!("{}{}", self.fix(), if self.lasts() { proof } else { "" })
    }

    pub(crate) const fn fix(self) -> &'static str {
        match self {
            Self::NoCarrier => "add [carrier] to agent.toml, or see rackferry doctor",
            Self::Unreported => "keep agents and coordinators running during migrations",
            Self::Bypassed => {
                "let carrier.ports and carrier.addresses cover the manager's migrations; if it \
                 tunnels them, set carrier.undiverted = \"reject\", so that they stay encrypted, \
                 then turn the tunnel off (Nova: live_migration_tunnelled)"
            }
            Self::Encrypted => {
                "set carrier.undiverted = \"reject\", so that the agents encrypt all migrations, \
                 then turn off QEMU's TLS (Nova: live_migration_with_native_tls)"
            }
            Self::Unparsed => {
                "turn off QEMU's compression in the manager; the log of the source's agent has \
                 the details"
            }
        }
    }
}

//! Settings of RDMA: `[rdma]` in the agent's file.

use rackferry_text::setting;
use serde::{Deserialize, Deserializer, de};

/// Pages of 4 KiB in a MiB.
const PAGES_PER_MIB: u32 = 256;

/// Whether RDMA is used, and what keeps its packets confidential: agents do not encrypt them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fabric {
    /// RDMA is not used.
    #[default]
    Off,
    /// The fabric is the operator's alone; pages travel in the clear.
    Trusted,
    /// The fabric encrypts, by IPsec or MACsec. An agent cannot check that.
    Ipsec,
}

/// Settings of RDMA.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// Whether it is used, and what keeps it confidential.
    pub fabric: Fabric,
    /// Whether RDMA is used on the way from a VM's source to its target, which crosses core links,
    /// and what keeps it confidential there.
    pub core: Fabric,
    /// Disks that leave this host take that way too. Otherwise they stay within TLS.
    pub core_disks: bool,
    /// Name of the device (`rdma link` lists them). If none is given: the one that has the page
    /// server's address, else the first whose port is up.
    pub device: Option<String>,
    /// Memory for contents that neighbours read, MiB; locked all the time.
    #[serde(deserialize_with = "setting::mib")]
    pub arena_mib: u32,
    /// Memory that READs land in, MiB; locked all the time.
    #[serde(deserialize_with = "setting::mib")]
    pub landing_mib: u32,
    /// DSCP of the packets, 0 to 63.
    #[serde(deserialize_with = "rackferry_migrator::dscp::code_point")]
    pub dscp: u8,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            fabric: Fabric::Off,
            core: Fabric::Off,
            core_disks: false,
            device: None,
            arena_mib: 1024,
            landing_mib: 64,
            dscp: 0,
        }
    }
}

impl Settings {
    /// Reads the section, and checks that its keys agree.
    pub(crate) fn checked<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let settings = Self::deserialize(deserializer)?;
        if settings.core != Fabric::Off && settings.fabric == Fabric::Off {
            return Err(de::Error::custom("core is set while fabric is off: set fabric, too"));
        }
        if settings.core_disks && settings.core == Fabric::Off {
            return Err(de::Error::custom("core_disks is set while core is off: set core, too"));
        }
        Ok(settings)
    }

    /// Pages of the arena that neighbours read; none if RDMA is off.
    #[must_use]
    pub fn arena_pages(&self) -> u32 {
        if self.fabric == Fabric::Off { 0 } else { pages(self.arena_mib) }
    }

    /// Pages that READs land in.
    #[must_use]
    pub fn landing_pages(&self) -> u32 {
        pages(self.landing_mib)
    }
}

/// Zero counts as one: without any memory the device would be of no use.
fn pages(mib: u32) -> u32 {
    mib.max(1).saturating_mul(PAGES_PER_MIB)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_in_the_manual_with_its_default() {
        let manual = include_str!("../../../../docs/rdma.md");
        let Settings { fabric, core, core_disks, device, arena_mib, landing_mib, dscp } =
            Settings::default();
        assert_eq!((fabric, core, device), (Fabric::Off, Fabric::Off, None));
        for (key, default) in [
            ("fabric", "`\"off\"`".to_owned()),
            ("core", "`\"off\"`".to_owned()),
            ("core_disks", format!("`{core_disks}`")),
            ("device", "none".to_owned()),
            ("arena_mib", arena_mib.to_string()),
            ("landing_mib", landing_mib.to_string()),
            ("dscp", dscp.to_string()),
        ] {
            assert!(manual.contains(&format!("\n| `{key}` | {default} | ")), "{key}");
        }
    }

    #[test]
    fn rdma_is_off_unless_its_fabric_is_named() {
        let read = |text: &str| Settings::checked(toml::Deserializer::parse(text).unwrap());
        let unnamed = read("arena_mib = 8").unwrap();
        assert_eq!((unnamed.fabric, unnamed.arena_pages()), (Fabric::Off, 0));
        assert_eq!(read("fabric = \"trusted\"\narena_mib = 8").unwrap().arena_pages(), 2048);
        assert_eq!(read("fabric = \"trusted\"\narena_mib = 0").unwrap().arena_pages(), 256);
        for wrong in [
            "fabric = \"on\"",
            "core = \"trusted\"",
            "core_disks = true",
            "dscp = 64",
            "arena_mb = 8",
        ] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}

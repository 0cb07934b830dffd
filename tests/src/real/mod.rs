//! Real guests: Debian 12 with systemd, a service, and data of their own in most of their memory.
//!
//! `cargo xtask setup --real` boots each once and saves it. Labs restore them as domains of libvirt,
//! so every run begins with the same memory. The guests' own files are in `tests/real`.

mod clients;
pub mod data;
mod downtimes;
mod hosts;
pub mod lean;
mod pace;
mod pool;

use std::net::Ipv4Addr;
use std::path::PathBuf;

pub use clients::{Answers, Clients, Load};
pub use downtimes::Downtimes;
pub use hosts::{Disks, Hosts, Virsh};
pub use pace::Pace;

use crate::image;

pub const MEMORY_MIB: u64 = 512;

/// Each role at each patch level. Tests that are not ignored use the first [`SMALL`].
pub const GUESTS: [Guest; 8] = [
    Guest { name: "pg-1", number: 1, role: Role::Postgres, level: Level::Release },
    Guest { name: "redis-1", number: 2, role: Role::Redis, level: Level::Release },
    Guest { name: "web-1", number: 3, role: Role::Web, level: Level::Release },
    Guest { name: "build-1", number: 4, role: Role::Build, level: Level::Release },
    Guest { name: "redis-2", number: 5, role: Role::Redis, level: Level::Patched },
    Guest { name: "pg-2", number: 6, role: Role::Postgres, level: Level::Patched },
    Guest { name: "build-2", number: 7, role: Role::Build, level: Level::Patched },
    Guest { name: "web-2", number: 8, role: Role::Web, level: Level::Patched },
];
pub const SMALL: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Guest {
    pub name: &'static str,
    /// Decides its address and its data.
    pub number: u8,
    pub role: Role,
    pub level: Level,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Postgres,
    Redis,
    /// nginx.
    Web,
    /// GCC, beside a tree of sources and libraries.
    Build,
}

/// Guests of different levels differ in kernel, C library and services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// The last point release.
    Release,
    /// With the security updates since.
    Patched,
}

impl Level {
    /// Has `root/`, its image `system.raw`, `vmlinuz` and `initrd`.
    pub fn folder(self) -> PathBuf {
        image::cache().join(match self {
            Self::Release => "real/release",
            Self::Patched => "real/patched",
        })
    }
}

impl Role {
    fn unit(self) -> &'static str {
        match self {
            Self::Postgres => "postgresql.service",
            Self::Redis => "redis-server.service",
            Self::Web => "nginx.service",
            Self::Build => "build.socket",
        }
    }
}

impl Guest {
    /// Has `system.qcow2`, an overlay of its level's image, `data.qcow2` and its [`Guest::state`].
    pub fn folder(&self) -> PathBuf {
        image::cache().join("real").join(self.name)
    }

    /// Its saved memory and devices.
    pub fn state(&self) -> PathBuf {
        self.folder().join("state")
    }

    fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(172, 16, 0, self.number)
    }
}

impl std::str::FromStr for Guest {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = GUESTS.into_iter().find(|guest| guest.name == name);
        found.ok_or_else(|| format!("take one of {}", GUESTS.map(|guest| guest.name).join(", ")))
    }
}

/// Whether these guests are set up; a test that needs them reports that it is skipped.
pub fn are_here(test: &str, guests: &[Guest]) -> bool {
    let are_saved = guests.iter().all(|guest| guest.state().exists());
    if !are_saved {
        rackferry_test_support::skip(&format!("{test}: run `cargo xtask setup --real` first"));
    }
    are_saved && crate::libvirt::is_here(test)
}

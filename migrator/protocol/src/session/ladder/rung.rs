//! The ways to pack a batch, and what each costs and saves.

/// A way to pack a batch. A higher rung sends fewer bytes and needs more CPU time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rung {
    Raw,
    Lz4,
    Zstd1,
    Zstd2,
    Zstd3,
    Zstd9,
}

impl Rung {
    /// All rungs, from the lowest up: `rung as usize` is the place of a rung in it.
    pub const ALL: [Self; 6] =
        [Self::Raw, Self::Lz4, Self::Zstd1, Self::Zstd2, Self::Zstd3, Self::Zstd9];

    /// The lowest rung of a first pass that has so many contents and references. Few contents cost
    /// so little to pack that a lower rung would multiply their bytes, and save next to no time.
    /// If its target `is_prepared`, an operator wants to spare the link, so more contents are few.
    pub fn least(contents: f64, references: f64, is_prepared: bool) -> Self {
        /// Few contents have more than so many references each.
        const REFERENCES: f64 = 7.0;
        /// What has changed may come first in a memory. So many pages take less than a second.
        const LEAD: f64 = 65_536.0;
        let few = if is_prepared { references + LEAD } else { references / REFERENCES };
        if contents < few { Self::Zstd2 } else { Self::Raw }
    }

    /// The compression level of zstd; none for a rung that does not use zstd.
    pub const fn level(self) -> Option<i32> {
        match self {
            Self::Raw | Self::Lz4 => None,
            Self::Zstd1 => Some(1),
            Self::Zstd2 => Some(2),
            Self::Zstd3 => Some(3),
            Self::Zstd9 => Some(9),
        }
    }

    /// Its CPU time for packing and unpacking guests' memory, over that of [`Rung::Zstd1`].
    pub const fn cost(self) -> f64 {
        match self {
            Self::Raw => 0.0,
            Self::Lz4 => 0.48,
            Self::Zstd1 => 1.0,
            Self::Zstd2 => 1.11,
            Self::Zstd3 => 1.8,
            Self::Zstd9 => 5.5,
        }
    }

    /// The bytes that it leaves of guests' distinct pages, over those of [`Rung::Zstd1`].
    pub const fn bytes(self) -> f64 {
        match self {
            Self::Raw => 2.61,
            Self::Lz4 => 1.37,
            Self::Zstd1 => 1.0,
            Self::Zstd2 => 0.93,
            Self::Zstd3 => 0.85,
            Self::Zstd9 => 0.75,
        }
    }

    /// Its name in logs and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Lz4 => "lz4",
            Self::Zstd1 => "zstd1",
            Self::Zstd2 => "zstd2",
            Self::Zstd3 => "zstd3",
            Self::Zstd9 => "zstd9",
        }
    }
}

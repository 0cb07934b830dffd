//! Bytes of a transfer, by kind.

use std::ops::AddAssign;

use serde::{Deserialize, Serialize, Serializer, ser::SerializeMap};

use crate::options::is_default;
use crate::word::{Word, words};

words! {
    /// A kind of bytes. Metrics name it as it is; fields of messages and of JSON are called by it
    /// and `_bytes`.
    #[serde(rename_all = "snake_case")]
    ByteKind {
        /// Pages as QEMU sent them, zero pages included.
        Logical = "logical",
        /// Zero pages.
        Zero = "zero",
        /// Pages sent as references.
        Duplicate = "duplicate",
        /// Pages sent as content, before compression.
        Raw = "raw",
        /// Everything written to the session's connection.
        Wire = "wire",
        /// References that the target could not resolve, sent again as content.
        Supplied = "supplied",
        /// The part of the wire that is pages after the first pass.
        Repeated = "repeated",
        /// The part of the wire that compression would have saved where it was left out for time.
        Forgone = "forgone",
    }
}

/// Bytes of a transfer by kind. The serde form is the log's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Pages as QEMU sent them, zero pages included.
    pub logical: u64,
    /// Zero pages.
    pub zero: u64,
    /// Pages sent as references.
    pub duplicate: u64,
    /// Pages sent as content, before compression.
    pub raw: u64,
    /// Everything written to the session's connection.
    pub wire: u64,
    /// References that the target could not resolve, sent again as content.
    pub supplied: u64,
    /// See [`ByteKind::Repeated`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub repeated: u64,
    /// See [`ByteKind::Forgone`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub forgone: u64,
    /// Earlier agents count none of it: read it by [`Counters::known_saving`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub saving: Saving,
}

/// What was sent, beside what stock QEMU's pre-copy sends for the same pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Saving {
    /// What stock QEMU sends: 9 bytes for a zero page, other pages whole. Without disks.
    pub stock_bytes: u64,
    /// The bytes on the wire for memory and the state of devices.
    pub memory_wire_bytes: u64,
    /// The bytes on the wire for copied disks.
    pub disk_wire_bytes: u64,
    /// What stock QEMU sends for these disks. Earlier agents count none.
    #[serde(default)]
    pub disk_stock_bytes: u64,
    /// Pages and blocks that the target's rack was to read from its images or shared storage.
    #[serde(default)]
    pub storage_bytes: u64,
    /// Not sent because the target's rack had equal or similar pages.
    pub deduplication_bytes: u64,
    /// By which compression shrank the other pages.
    pub compression_bytes: u64,
}

impl AddAssign for Saving {
    fn add_assign(&mut self, other: Self) {
        let add = |sum: &mut u64, more| *sum = sum.saturating_add(more);
        add(&mut self.stock_bytes, other.stock_bytes);
        add(&mut self.memory_wire_bytes, other.memory_wire_bytes);
        add(&mut self.disk_wire_bytes, other.disk_wire_bytes);
        add(&mut self.disk_stock_bytes, other.disk_stock_bytes);
        add(&mut self.storage_bytes, other.storage_bytes);
        add(&mut self.deduplication_bytes, other.deduplication_bytes);
        add(&mut self.compression_bytes, other.compression_bytes);
    }
}

impl Counters {
    /// None if nothing was sent, or if an earlier agent has sent some of it.
    pub fn known_saving(&self) -> Option<Saving> {
        let counted = self.saving.memory_wire_bytes.saturating_add(self.saving.disk_wire_bytes);
        (self.wire > 0 && counted == self.wire).then_some(self.saving)
    }

    /// The counter of a kind.
    pub const fn of(&self, kind: ByteKind) -> u64 {
        match kind {
            ByteKind::Logical => self.logical,
            ByteKind::Zero => self.zero,
            ByteKind::Duplicate => self.duplicate,
            ByteKind::Raw => self.raw,
            ByteKind::Wire => self.wire,
            ByteKind::Supplied => self.supplied,
            ByteKind::Repeated => self.repeated,
            ByteKind::Forgone => self.forgone,
        }
    }

    /// Writes `logical_bytes`, `zero_bytes` and so on, and `saving`, into the object around.
    pub fn in_bytes<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut map = to.serialize_map(None)?;
        for &kind in ByteKind::ALL {
            map.serialize_entry(&format!("{kind}_bytes"), &self.of(kind))?;
        }
        map.serialize_entry("saving", &self.known_saving())?;
        map.end()
    }
}

impl AddAssign for Counters {
    fn add_assign(&mut self, other: Self) {
        self.logical = self.logical.saturating_add(other.logical);
        self.zero = self.zero.saturating_add(other.zero);
        self.duplicate = self.duplicate.saturating_add(other.duplicate);
        self.raw = self.raw.saturating_add(other.raw);
        self.wire = self.wire.saturating_add(other.wire);
        self.supplied = self.supplied.saturating_add(other.supplied);
        self.repeated = self.repeated.saturating_add(other.repeated);
        self.forgone = self.forgone.saturating_add(other.forgone);
        self.saving += other.saving;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_names_the_unit() {
        #[derive(Serialize)]
        struct Around {
            #[serde(flatten, serialize_with = "Counters::in_bytes")]
            counters: Counters,
        }
        let counters = Counters {
            logical: 1,
            zero: 2,
            duplicate: 3,
            raw: 4,
            wire: 5,
            supplied: 6,
            repeated: 7,
            forgone: 8,
            saving: Saving::default(),
        };
        let text = serde_json::to_string(&Around { counters }).unwrap();
        assert_eq!(
            text,
            r#"{"logical_bytes":1,"zero_bytes":2,"duplicate_bytes":3,"raw_bytes":4,"wire_bytes":5,"supplied_bytes":6,"repeated_bytes":7,"forgone_bytes":8,"saving":null}"#
        );
    }

    #[test]
    fn a_sum_with_bytes_of_an_earlier_agent_has_no_saving() {
        let saving = Saving {
            stock_bytes: 9,
            memory_wire_bytes: 2,
            disk_wire_bytes: 3,
            ..Saving::default()
        };
        let mut sum = Counters { wire: 5, saving, ..Counters::default() };
        sum += sum;
        sum += Counters::default();
        assert_eq!(sum.known_saving().map(|it| it.stock_bytes), Some(18));
        let stored = r#"{"logical":8,"zero":0,"duplicate":0,"raw":8,"wire":1,"supplied":0}"#;
        sum += serde_json::from_str(stored).unwrap();
        assert_eq!(sum.known_saving(), None);
    }

    #[test]
    fn sums_do_not_overflow() {
        let mut sum = Counters { wire: u64::MAX, ..Counters::default() };
        sum += Counters { wire: 1, raw: 2, ..Counters::default() };
        assert_eq!((sum.wire, sum.raw), (u64::MAX, 2));
    }
}

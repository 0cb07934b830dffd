//! Options of migrations and evacuations.
//!
//! The serde forms are those of the log: logs of every version have the names of the values.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{LinkName, VmName, word::words};

/// The longest pause a VM accepts if its user names none, milliseconds.
pub const DEFAULT_MAX_DOWNTIME_MS: u32 = 300;

words! {
    /// Where a migration looks for content that need not be sent again.
    #[derive(Default)]
    Dedup {
        /// None: the VM neither uses the content of others nor offers its own, until it moves again.
        Off = "off",
        /// VMs on the same host.
        Host = "host",
        /// VMs in the same rack.
        #[default]
        Rack = "rack",
    }

    /// How a migration compresses content.
    #[derive(Default)]
    Compress {
        /// No compression.
        Off = "off",
        /// Compress as much as shortens the migration, which is what `--prefer time` means.
        #[default]
        Zstd = "zstd",
        /// Compress hard, however long that takes, which is what `--prefer bytes` means.
        Always = "always",
    }

    /// What a VM that does not converge to its limit may be subjected to.
    #[derive(Default)]
    Disruption {
        /// Roll the migration back: the VM stays on its host.
        None = "none",
        /// Slow the guest down and allow up to 1 s of downtime; if that is not enough, roll back.
        #[default]
        Brief = "brief",
        /// As brief, but instead of rolling back allow any downtime.
        Allow = "allow",
    }
}

/// How a VM is moved: everything its user may choose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveOptions {
    /// Where the migration looks for content that need not be sent again.
    pub dedup: Dedup,
    /// How the migration compresses content.
    #[serde(flatten, with = "stored_compress")]
    pub compress: Compress,
    /// The longest pause the VM accepts, milliseconds.
    #[serde(deserialize_with = "named_or_default")]
    pub max_downtime_ms: u32,
    /// Both sides hash the whole guest memory before the commit.
    pub verify: bool,
    /// What a VM that does not converge may be subjected to.
    #[serde(default)]
    pub disruption: Disruption,
    /// A VM that does not converge may run on its target before all its pages are there.
    #[serde(default, skip_serializing_if = "is_default")]
    pub post_copy: bool,
}

impl MoveOptions {
    /// Bytes matter more than time. Compression that was turned off stays off.
    pub fn prefer_bytes(&mut self) {
        if self.compress == Compress::Zstd {
            self.compress = Compress::Always;
        }
    }
}

/// Older coordinators read `always` as `zstd`.
mod stored_compress {
    use super::{Compress, Deserialize, Deserializer, Serialize, Serializer, is_default};

    #[derive(Serialize, Deserialize)]
    struct Stored {
        compress: Compress,
        #[serde(default, skip_serializing_if = "is_default")]
        compress_always: bool,
    }

    pub fn serialize<S: Serializer>(mode: &Compress, to: S) -> Result<S::Ok, S::Error> {
        let compress_always = *mode == Compress::Always;
        let compress = if compress_always { Compress::Zstd } else { *mode };
        Stored { compress, compress_always }.serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Compress, D::Error> {
        let Stored { compress, compress_always } = Stored::deserialize(from)?;
        Ok(if compress_always { Compress::Always } else { compress })
    }
}

impl Default for MoveOptions {
    fn default() -> Self {
        AskedOptions::default().or(None, None)
    }
}

/// How VMs are moved, as far as a user has said it. What is left open is as the policies of each VM
/// say ([`AskedOptions::or`]), or the default.
///
/// Older logs and plan files have the defaults in place of what was left open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskedOptions {
    /// Where migrations look for content that need not be sent again.
    pub dedup: Dedup,
    /// How migrations compress content.
    #[serde(flatten, with = "stored_compress")]
    pub compress: Compress,
    /// The longest pause that every VM accepts, milliseconds.
    #[serde(serialize_with = "zero_if_open", deserialize_with = "open_if_zero")]
    pub max_downtime_ms: Option<u32>,
    /// Both sides hash the whole guest memory before the commit.
    pub verify: bool,
    /// What a VM that does not converge may be subjected to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disruption: Option<Disruption>,
    /// Whether a VM that does not converge may move by post-copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub post_copy: Option<bool>,
}

impl AskedOptions {
    /// What a VM is moved with whose policies say this: what was asked for, else what they say,
    /// else the default.
    pub fn or(self, max_downtime_ms: Option<u32>, disruption: Option<Disruption>) -> MoveOptions {
        let Self { dedup, compress, verify, .. } = self;
        let max_downtime_ms = self.max_downtime_ms.or(max_downtime_ms);
        MoveOptions {
            dedup,
            compress,
            max_downtime_ms: max_downtime_ms.unwrap_or(DEFAULT_MAX_DOWNTIME_MS),
            verify,
            disruption: self.disruption.or(disruption).unwrap_or_default(),
            // Verify mode compares whole memories before the commit.
            post_copy: self.post_copy == Some(true) && !verify,
        }
    }

    /// Whether a request repeats another one. The default counts as left open: older versions do
    /// not tell them apart.
    pub fn repeats(self, other: Self) -> bool {
        self.or(None, None) == other.or(None, None)
    }

    /// Whether a VM that was moved with these options may have been asked for so.
    pub fn may_be(self, moved: MoveOptions) -> bool {
        // Some VMs do not get the post-copy that was asked for.
        let post_copy = Some(moved.post_copy && self.post_copy != Some(false));
        Self { post_copy, ..self }.or(Some(moved.max_downtime_ms), Some(moved.disruption)) == moved
    }
}

impl From<MoveOptions> for AskedOptions {
    /// Nothing is left open but post-copy that is off, which older versions do not name.
    fn from(options: MoveOptions) -> Self {
        let MoveOptions { dedup, compress, max_downtime_ms, verify, disruption, post_copy } =
            options;
        let max_downtime_ms = Some(max_downtime_ms);
        let disruption = Some(disruption);
        Self {
            dedup,
            compress,
            max_downtime_ms,
            verify,
            disruption,
            post_copy: post_copy.then_some(true),
        }
    }
}

/// The limit that a message or a log names; 0 stands for the default there.
pub const fn max_downtime_or_default(ms: u32) -> u32 {
    if ms == 0 { DEFAULT_MAX_DOWNTIME_MS } else { ms }
}

fn named_or_default<'de, D: Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    u32::deserialize(from).map(max_downtime_or_default)
}

fn zero_if_open<S: Serializer>(ms: &Option<u32>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_u32(ms.unwrap_or(0))
}

fn open_if_zero<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    u32::deserialize(from).map(|ms| (ms > 0).then_some(ms))
}

/// What migrations may put on a link in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkLimit {
    /// Bytes per second, headers included.
    Rate(u64),
    /// A share of what the link can carry, 1 to 100.
    Percent(u8),
}

impl LinkLimit {
    /// In bytes per second, on a link of a rate.
    pub const fn of(self, rate: u64) -> u64 {
        match self {
            Self::Rate(limit) => limit,
            Self::Percent(percent) => rate / 100 * percent as u64,
        }
    }
}

/// How racks or hosts are emptied: everything the user of an evacuation may choose beside
/// [`MoveOptions`].
///
/// The command line, plan files, messages, the log and clients' views carry the struct whole, so an
/// option is added here, to the three messages in `evacuation.proto`, to their door and to the
/// command line. Each option needs a serde default: older logs and plan files lack it.
///
/// `L` holds the limits of links: a map in the coordinator and its log, a list in messages and in
/// what people read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(bound = "L: schemars::JsonSchema + Default"))]
pub struct EvacuationOptions<L = BTreeMap<LinkName, LinkLimit>> {
    /// How much the evacuation's migrations together may put on links.
    #[serde(default)]
    pub link_limits: L,
    /// Milliseconds after which the evacuation should have ended; 0 = no deadline.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deadline_ms: u64,
    /// VMs of the sources that stay where they are.
    #[serde(default, skip_serializing_if = "is_default")]
    pub exclude: BTreeSet<VmName>,
    /// VMs that cannot move stay, and do not keep the others.
    #[serde(default, skip_serializing_if = "is_default")]
    pub skip_blocked: bool,
    /// The evacuation does not cordon its sources.
    #[serde(default)]
    pub no_cordon: bool,
    /// Bytes matter more than time: migrations compress hard, and of the possible plans the one is
    /// taken that sends least over links between racks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub prefer_bytes: bool,
    /// Milliseconds for which VMs wait until their job is idle; 0 = the default, 24 h.
    #[serde(default, skip_serializing_if = "is_default")]
    pub job_window_ms: u64,
    /// Only VMs whose labels it selects move; empty = all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub selector: String,
    /// No migration starts once so many have failed; 0 = no limit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_failures: u32,
}

impl<L> EvacuationOptions<L> {
    /// The same options with these limits of links.
    pub fn with_limits<M>(self, link_limits: M) -> EvacuationOptions<M> {
        EvacuationOptions {
            link_limits,
            deadline_ms: self.deadline_ms,
            exclude: self.exclude,
            skip_blocked: self.skip_blocked,
            no_cordon: self.no_cordon,
            prefer_bytes: self.prefer_bytes,
            job_window_ms: self.job_window_ms,
            selector: self.selector,
            max_failures: self.max_failures,
        }
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_before_the_default_was_written_are_read() {
        let text = r#"{"dedup":"Rack","compress":"Zstd","max_downtime_ms":0,"verify":false}"#;
        assert_eq!(serde_json::from_str::<MoveOptions>(text).unwrap(), MoveOptions::default());
    }

    #[test]
    fn logs_keep_their_form() {
        let options = MoveOptions {
            dedup: Dedup::Host,
            compress: Compress::Off,
            max_downtime_ms: 250,
            verify: true,
            disruption: Disruption::Allow,
            post_copy: false,
        };
        let text = r#"{"dedup":"Host","compress":"Off","max_downtime_ms":250,"verify":true,"disruption":"Allow"}"#;
        assert_eq!(serde_json::to_string(&options).unwrap(), text);
        assert_eq!(serde_json::from_str::<MoveOptions>(text).unwrap(), options);
    }

    #[test]
    fn what_was_asked_for_wins_over_policies_and_they_over_defaults() {
        let open = AskedOptions::default();
        let asked =
            AskedOptions { max_downtime_ms: Some(50), disruption: Some(Disruption::Brief), ..open };
        let moved = |options: MoveOptions| (options.max_downtime_ms, options.disruption);
        let policy = (Some(100), Some(Disruption::None));
        assert_eq!(moved(asked.or(policy.0, policy.1)), (50, Disruption::Brief));
        assert_eq!(moved(open.or(policy.0, policy.1)), (100, Disruption::None));
        assert_eq!(open.or(None, None), MoveOptions::default());
        assert!(open.may_be(open.or(policy.0, policy.1)));
        assert!(!asked.may_be(open.or(policy.0, policy.1)));
    }

    /// A coordinator that knows no policies reads the defaults; what it has written repeats what is
    /// asked now.
    #[test]
    fn what_is_left_open_is_the_default_for_older_versions() {
        let open = AskedOptions::default();
        let text = serde_json::to_string(&open).unwrap();
        assert_eq!(serde_json::from_str::<AskedOptions>(&text).unwrap(), open);
        assert_eq!(serde_json::from_str::<MoveOptions>(&text).unwrap(), MoveOptions::default());
        let older = serde_json::to_string(&MoveOptions::default()).unwrap();
        let older: AskedOptions = serde_json::from_str(&older).unwrap();
        assert_eq!(older, MoveOptions::default().into());
        assert!(open.repeats(older) && older.repeats(open));
        assert!(!open.repeats(AskedOptions { verify: true, ..open }));
    }

    #[test]
    fn a_percentage_is_of_the_rate() {
        assert_eq!(LinkLimit::Percent(40).of(5_000_000_000), 2_000_000_000);
        assert_eq!(LinkLimit::Rate(7).of(5_000_000_000), 7);
    }

    #[test]
    fn older_coordinators_read_always_as_zstd() {
        let options = MoveOptions { compress: Compress::Always, ..MoveOptions::default() };
        let mut stored = serde_json::to_value(options).unwrap();
        assert_eq!(MoveOptions::deserialize(&stored).unwrap(), options);
        stored.as_object_mut().unwrap().remove("compress_always");
        assert_eq!(stored, serde_json::to_value(MoveOptions::default()).unwrap());
    }
}

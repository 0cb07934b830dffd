//! Conversion of options of migrations and evacuations, and of counters.

use std::mem;

use rackferry_model::{AskedOptions, Counters, EvacuationOptions, MoveOptions, Saving, VmName};

use super::{FromNumber, Invalid};
use crate::v1;

impl From<MoveOptions> for v1::MigrationOptions {
    fn from(options: MoveOptions) -> Self {
        AskedOptions::from(options).into()
    }
}

impl TryFrom<v1::MigrationOptions> for MoveOptions {
    type Error = Invalid;

    fn try_from(message: v1::MigrationOptions) -> Result<Self, Invalid> {
        Ok(AskedOptions::try_from(message)?.or(None, None))
    }
}

impl From<AskedOptions> for v1::MigrationOptions {
    fn from(options: AskedOptions) -> Self {
        let AskedOptions { dedup, compress, max_downtime_ms, verify, disruption, post_copy } =
            options;
        Self {
            dedup: v1::DedupMode::from(dedup).into(),
            compress: v1::CompressMode::from(compress).into(),
            max_downtime_ms: max_downtime_ms.unwrap_or(0),
            verify,
            post_copy,
            disruption: disruption.map_or(0, |disruption| v1::Disruption::from(disruption).into()),
        }
    }
}

impl TryFrom<v1::MigrationOptions> for AskedOptions {
    type Error = Invalid;

    fn try_from(message: v1::MigrationOptions) -> Result<Self, Invalid> {
        let v1::MigrationOptions {
            dedup,
            compress,
            max_downtime_ms,
            verify,
            disruption,
            post_copy,
        } = message;
        let named = |disruption| chosen(disruption, "options.disruption");
        Ok(Self {
            dedup: chosen(dedup, "options.dedup")?,
            compress: chosen(compress, "options.compress")?,
            max_downtime_ms: (max_downtime_ms > 0).then_some(max_downtime_ms),
            verify,
            post_copy,
            disruption: (disruption != 0).then(|| named(disruption)).transpose()?,
        })
    }
}

/// What was chosen; the default if nothing was.
pub fn chosen<T: FromNumber + Default>(number: i32, field: &'static str) -> Result<T, Invalid> {
    match number {
        0 => Ok(T::default()),
        number => T::from_number(number).ok_or(Invalid(field)),
    }
}

/// The messages have the options as fields of their own, under the names of [`EvacuationOptions`]:
/// that is what programs of every version read.
macro_rules! evacuation_options {
    ($message:ident $(, $own:ident)?) => {
        impl v1::$message {
            /// Takes the options of the evacuation out of the message, unchecked.
            #[allow(clippy::needless_update, reason = "not every message has every option")]
            pub fn take_evacuation_options(&mut self) -> EvacuationOptions<Vec<v1::LinkLimit>> {
                EvacuationOptions {
                    link_limits: mem::take(&mut self.link_limits),
                    deadline_ms: mem::take(&mut self.deadline_ms),
                    exclude: mem::take(&mut self.exclude).into_iter().map(VmName::new).collect(),
                    skip_blocked: mem::take(&mut self.skip_blocked),
                    prefer_bytes: mem::take(&mut self.prefer_bytes),
                    job_window_ms: mem::take(&mut self.job_window_ms),
                    selector: mem::take(&mut self.selector),
                    max_failures: mem::take(&mut self.max_failures),
                    $($own: mem::take(&mut self.$own),)?
                    ..EvacuationOptions::default()
                }
            }

            /// The message with these options of the evacuation.
            #[must_use]
            pub fn with_evacuation_options(
                self,
                options: EvacuationOptions<Vec<v1::LinkLimit>>,
            ) -> Self {
                Self {
                    link_limits: options.link_limits,
                    deadline_ms: options.deadline_ms,
                    exclude: options.exclude.iter().map(ToString::to_string).collect(),
                    skip_blocked: options.skip_blocked,
                    prefer_bytes: options.prefer_bytes,
                    job_window_ms: options.job_window_ms,
                    selector: options.selector,
                    max_failures: options.max_failures,
                    $($own: options.$own,)?
                    ..self
                }
            }
        }
    };
}

evacuation_options!(CreateEvacuationRequest, no_cordon);
evacuation_options!(Evacuation, no_cordon);
// A restore empties no host, and so cordons none.
evacuation_options!(RestoreEvacuationRequest);

impl From<Counters> for v1::TransferCounters {
    fn from(counters: Counters) -> Self {
        let Counters { logical, zero, duplicate, raw, wire, supplied, repeated, forgone, saving } =
            counters;
        Self {
            logical_bytes: logical,
            zero_bytes: zero,
            duplicate_bytes: duplicate,
            raw_bytes: raw,
            wire_bytes: wire,
            supplied_bytes: supplied,
            repeated_bytes: repeated,
            forgone_bytes: forgone,
            saving: (saving != Saving::default()).then_some(saving.into()),
        }
    }
}

impl From<v1::TransferCounters> for Counters {
    fn from(message: v1::TransferCounters) -> Self {
        Self {
            logical: message.logical_bytes,
            zero: message.zero_bytes,
            duplicate: message.duplicate_bytes,
            raw: message.raw_bytes,
            wire: message.wire_bytes,
            supplied: message.supplied_bytes,
            repeated: message.repeated_bytes,
            forgone: message.forgone_bytes,
            saving: message.saving.unwrap_or_default().into(),
        }
    }
}

//! Options of migrations and of waiting, shared by several commands.

use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use rackferry_model::{AskedOptions, Compress, Dedup, Disruption, Word};
use rackferry_text::unit;

use crate::units::Millis;

/// How to move.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct How {
    /// Which VMs to search for identical pages, so that each is sent once.
    #[arg(long, value_parser = word::<Dedup>(), default_value_t)]
    pub dedup: Dedup,
    /// Compression of pages.
    #[arg(long, value_parser = word::<Compress>(), default_value_t)]
    pub compress: Compress,
    /// Compare the whole memory of each VM on both hosts before it runs on its target; lengthens
    /// the downtime.
    #[arg(long)]
    pub verify: bool,
    /// Downtime to aim for: a VM is paused once its forecast fits, and --disruption may raise it;
    /// default: from the policies in the inventory, else 300ms.
    #[arg(long, value_name = "DURATION")]
    pub max_downtime: Option<Millis>,
    /// What to do with a VM that writes faster than it is copied; default: from the policies in the
    /// inventory, else brief.
    #[arg(long, value_parser = word::<Disruption>())]
    pub disruption: Option<Disruption>,
    /// Instead of a rollback or a downtime without limit, run such a VM on its target before all
    /// its pages are there; the death of either QEMU or host then loses it; default: from the
    /// policies in the inventory, else false.
    #[arg(long, value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub post_copy: Option<bool>,
}

impl How {
    /// As the model has it.
    pub fn options(self) -> AskedOptions {
        let Self { dedup, compress, verify, max_downtime, disruption, post_copy } = self;
        let max_downtime_ms = max_downtime.map(|Millis(ms)| ms);
        AskedOptions { dedup, compress, max_downtime_ms, verify, disruption, post_copy }
    }
}

/// clap has no conflict with one value of an option.
pub(super) fn conflict(matches: &clap::ArgMatches) -> Option<String> {
    let is_on = |id| matches!(matches.try_get_one::<bool>(id), Ok(Some(true)));
    let why = "--verify compares whole memories, so it cannot be used with --post-copy";
    (is_on("verify") && is_on("post_copy"))
        .then(|| why.to_owned())
        .or_else(|| conflict(matches.subcommand()?.1))
}

/// One of the words of the model, with what each means.
pub(super) fn word<T: Word + Send + Sync>() -> impl TypedValueParser<Value = T> {
    let words = T::ALL
        .iter()
        .map(|word| PossibleValue::new(word.as_str()).help(word.about().trim_end_matches('.')));
    PossibleValuesParser::new(words).try_map(|text| T::from_word(&text))
}

/// How to wait.
#[derive(Clone, Debug, clap::Args)]
pub struct WaitFor {
    /// How long.
    #[command(flatten)]
    pub follow: Follow,
    /// Your id for this request: repeated with the same id, it starts nothing twice.
    #[arg(long, value_name = "ID")]
    pub request_id: Option<String>,
}

/// How long to wait.
#[derive(Clone, Debug, clap::Args)]
pub struct Follow {
    /// Return once the work has started, instead of waiting for its end.
    #[arg(long)]
    pub detach: bool,
    /// Stop waiting after this time; the work continues (exit code 6).
    #[arg(long, value_name = "DURATION", value_parser = unit::duration)]
    pub timeout: Option<Duration>,
}

#[cfg(test)]
mod tests {
    #[test]
    fn verify_conflicts_only_with_post_copy_that_is_on() {
        let read = |flag| crate::args::Args::read(["rackferry", "plan", "r1", "--verify", flag]);
        assert!(read("--post-copy=false").is_ok());
        assert!(read("--post-copy").unwrap_err().to_string().contains("cannot be used with"));
    }
}

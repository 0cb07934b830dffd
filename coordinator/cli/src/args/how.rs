//! Options of migrations and of waiting, shared by several commands.

use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::parser::ValueSource;
use rackferry_model::{AskedOptions, Compress, Dedup, Disruption, Word};
use rackferry_text::unit;

use crate::units::Millis;

/// How to move.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct How {
    /// Which VMs to search for identical pages, so that each is sent once.
    #[arg(long, value_parser = word::<Dedup>(), default_value_t)]
    pub dedup: Dedup,
    /// Compression of pages, which --prefer chooses too.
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

/// What is saved first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Prefer {
    /// The least time, though a free link then carries more bytes.
    #[default]
    Time,
    /// The fewest bytes between racks, though that may take longer.
    Bytes,
}

/// How to move VMs outside an evacuation. There `--prefer` chooses only the compression, so that
/// `--compress` can contradict it. In an evacuation it also chooses targets, and all pairs make sense.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct HowSingly {
    /// What to save, by the choice of compression; default: time.
    #[arg(long = "prefer", value_enum, value_name = "PREFER")]
    pub preferred: Option<Prefer>,
    /// The other options.
    #[command(flatten)]
    pub how: How,
}

impl HowSingly {
    /// As the model has it.
    pub fn options(self) -> AskedOptions {
        let compress = if self.preferred == Some(Prefer::Bytes) {
            Compress::Always
        } else {
            self.how.compress
        };
        AskedOptions { compress, ..self.how.options() }
    }
}

/// See [`HowSingly`].
fn contradiction(matches: &clap::ArgMatches) -> Option<String> {
    let prefer = matches.try_get_one::<Prefer>("preferred").ok()??;
    let compress = matches.try_get_one::<Compress>("compress").ok()??;
    let (prefer, means) = match (prefer, compress) {
        (Prefer::Time, Compress::Always) => ("time", Compress::Zstd),
        (Prefer::Bytes, Compress::Off | Compress::Zstd) => ("bytes", Compress::Always),
        _ => return None,
    };
    (matches.value_source("compress") == Some(ValueSource::CommandLine)).then(|| {
        format!(
            "--prefer {prefer} means --compress {means}, so it cannot be used with --compress {compress}"
        )
    })
}

/// clap has no conflict with one value of an option.
pub(super) fn conflict(matches: &clap::ArgMatches) -> Option<String> {
    let is_on = |id| matches!(matches.try_get_one::<bool>(id), Ok(Some(true)));
    let why = "--verify compares whole memories, so it cannot be used with --post-copy";
    (is_on("verify") && is_on("post_copy"))
        .then(|| why.to_owned())
        .or_else(|| contradiction(matches))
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
    use super::*;
    use crate::args::{Args, Command};

    fn compression(line: &str) -> Result<Compress, String> {
        let words = ["rackferry"].into_iter().chain(line.split_whitespace());
        Ok(match Args::read(words).map_err(|error| error.to_string())?.command {
            Command::Migrate(args) => args.how.options().compress,
            Command::Rebalance(args) => args.how.options().compress,
            Command::Plan(args) => args.what.how.options().compress,
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn a_preference_chooses_the_compression_of_single_moves() {
        for command in ["migrate vm --to h1", "rebalance"] {
            for (options, expected) in [
                ("", Compress::Zstd),
                ("--prefer time", Compress::Zstd),
                ("--prefer bytes", Compress::Always),
                ("--compress always", Compress::Always),
                ("--prefer bytes --compress always", Compress::Always),
                ("--prefer time --compress off", Compress::Off),
            ] {
                assert_eq!(compression(&format!("{command} {options}")), Ok(expected), "{options}");
            }
        }
    }

    #[test]
    fn compression_contradicts_a_preference_only_outside_evacuations() {
        for (prefer, compress) in
            [("time", Compress::Always), ("bytes", Compress::Off), ("bytes", Compress::Zstd)]
        {
            let options = format!("--prefer {prefer} --compress {compress}");
            let why = compression(&format!("migrate vm --to h1 {options}")).unwrap_err();
            assert!(why.contains(&format!("cannot be used with --compress {compress}")), "{why}");
            assert_eq!(compression(&format!("plan r1 {options}")), Ok(compress));
        }
    }

    #[test]
    fn verify_conflicts_only_with_post_copy_that_is_on() {
        let read = |flag| Args::read(["rackferry", "plan", "r1", "--verify", flag]);
        assert!(read("--post-copy=false").is_ok());
        assert!(read("--post-copy").unwrap_err().to_string().contains("cannot be used with"));
    }
}

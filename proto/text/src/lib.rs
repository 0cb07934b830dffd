//! Text between people and programs.
//!
//! * [`mod@file`]: text files as editors save them, and files that must not be overwritten by
//!   mistake.
//! * [`mod@unit`]: durations, sizes, rates, percentages and ratios; [`setting`]: the same in
//!   settings with a fixed unit.
//! * `settings`: the settings of a daemon, with the feature of that name.
//! * [`list`]: lists of names, and ranges in names.
//! * `manual`: completions and man pages of a program, with the feature of that name.
//! * [`mod@print`]: lines for a reader that may have gone.
//! * [`program`]: the output of a command.
//! * [`mod@toml`]: mistakes in TOML, and what to write.
//! * [`causes()`]: an error with all its causes.

pub mod causes;
pub mod file;
pub mod list;
#[cfg(feature = "manual")]
pub mod manual;
pub mod print;
pub mod program;
pub mod setting;
#[cfg(feature = "settings")]
pub mod settings;
pub mod toml;
pub mod unit;

pub use causes::causes;

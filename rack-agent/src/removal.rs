//! `rackferry-agent check-removal`, which the packages run before they are removed.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use rackferry_agent::config::Config;
use rackferry_agent::vm::duties;
use rackferry_text::print;

use crate::args::STATE_DIR;

/// A package whose settings are missing or wrong must stay removable.
pub fn check(settings: &Path, config: Result<Config>) -> Result<()> {
    let state_dir = config.map(|config| config.state_dir).unwrap_or_else(|error| {
        if settings.exists() {
            print::note(format_args!("warning: only {STATE_DIR} is checked: {error:#}"));
        }
        STATE_DIR.into()
    });
    let anyway = format!("to remove it anyway, stop it and move {} away", state_dir.display());
    let duties = duties(&state_dir)
        .with_context(|| format!("cannot tell whether this host needs its agent ({anyway})"))?;
    ensure!(
        duties.is_empty(),
        "this host still needs its agent:\n  {}\nIf its site is gone: {anyway}.",
        duties.join("\n  ")
    );
    Ok(())
}

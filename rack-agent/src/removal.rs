//! `rackferry-agent check-removal`, which the packages run before they are removed.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use figment::Figment;
use figment::providers::Serialized;
use rackferry_agent::config::with_environment;
use rackferry_agent::migration::hooks;
use rackferry_agent::vm::duties;
use rackferry_text::settings;

use crate::args::STATE_DIR;

pub fn check(settings: &Path) -> Result<()> {
    let state_dir = state_dir(settings).with_context(|| {
        format!("cannot find the state directory: correct {}, or move it away", settings.display())
    })?;
    let anyway = format!("to remove it anyway, stop it and move {} away", state_dir.display());
    let mut duties = duties(&state_dir)
        .with_context(|| format!("cannot tell whether this host needs its agent ({anyway})"))?;
    if hooks::pending(&state_dir).context("cannot list the pending calls of the hook")? > 0 {
        duties.push("the hook is still to be called for a migration: let the agent run".into());
    }
    ensure!(
        duties.is_empty(),
        "this host still needs its agent:\n  {}\nIf its site is gone: {anyway}.",
        duties.join("\n  ")
    );
    Ok(())
}

/// Reads only this setting: a mistake in another must neither block the removal nor hide a duty.
fn state_dir(file: &Path) -> Result<PathBuf> {
    let mut all = Figment::from(Serialized::default("state_dir", STATE_DIR));
    if file.try_exists()? {
        all = all.merge(settings::of_file(file)?);
    }
    Ok(with_environment(all).extract_inner("state_dir")?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_pending_hook_is_found_despite_a_mistake_in_the_settings() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("agent.toml");
        fs::write(&file, format!("no_such_key = 1\nstate_dir = {:?}", folder.path())).unwrap();
        check(&file).unwrap();
        fs::create_dir(folder.path().join("hooks")).unwrap();
        fs::write(folder.path().join("hooks/mig-7"), "{}").unwrap();
        assert!(check(&file).unwrap_err().to_string().contains("the hook is still"));
        fs::write(&file, "state_dir = ").unwrap();
        assert!(check(&file).unwrap_err().to_string().contains("cannot find the state directory"));
    }
}

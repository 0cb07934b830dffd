//! `rackferry-agent vm ...`: commands to the agent that runs on this host.

use std::io::{BufRead, IsTerminal, Write};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use rackferry_agent::config::Config;
use rackferry_agent::daemon::local::{self, Answer, Order};
use rackferry_agent::spec::{SPEC_BYTES_MAX, VmSpec};
use rackferry_text::{file, print};

use crate::args::VmCommand;

/// Gives an order to the running agent, and prints its answer.
pub async fn give(config: &Config, command: VmCommand) -> Result<()> {
    let order = match command {
        VmCommand::Start { spec, force } => Order::Start { spec: read(&spec)?, force },
        VmCommand::List => Order::List,
        VmCommand::Resume { name } => Order::Resume { name },
        VmCommand::Detach { name } => Order::Detach { name },
        VmCommand::Attach { name } => Order::Attach { name },
        VmCommand::Destroy { name, yes, force, unless_running } => {
            if !yes && can_ask() {
                confirm(&name)?;
            }
            match unless_running {
                true => Order::DestroyUnlessRunning { name, force },
                false => Order::Destroy { name, force },
            }
        }
    };
    match local::ask(&config.state_dir, &order).await? {
        Answer::Done => {}
        Answer::Warning(text) => print::note(format_args!("rackferry-agent: warning: {text}")),
        Answer::Vms(vms) => {
            let _ = vms.iter().all(|(name, state)| print::line(format_args!("{name}\t{state}")));
        }
        Answer::Error(why) => bail!(why),
    }
    Ok(())
}

/// The text of a spec file without mistakes.
fn read(path: &Path) -> Result<String> {
    let name = || format!("spec {}", path.display());
    let text = file::read(path, SPEC_BYTES_MAX as u64).with_context(name)?;
    VmSpec::parse(&text).with_context(name)?;
    Ok(text)
}

/// Whether there is somebody to ask: scripts end VMs without a terminal, and without `--yes`.
fn can_ask() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks at the terminal whether the VM shall end.
fn confirm(name: &str) -> Result<()> {
    let mut shown = std::io::stderr();
    write!(shown, "Power VM {name} off and remove it? What it has in memory is lost. [y/N] ")?;
    shown.flush()?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    ensure!(
        matches!(answer.trim(), "y" | "Y" | "yes"),
        "nothing was changed: VM {name} was not destroyed"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_in_a_spec_is_named_with_its_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("web.toml");
        let text = "name = 'web'\nmemory = '64MiB'\n[[nic]]\ntap = 'tap-web'\n";
        std::fs::write(&path, text).unwrap();
        let said = format!("{:#}", read(&path).unwrap_err());
        assert!(said.contains("web.toml: line ") && said.ends_with("missing key `mac`"), "{said}");
        std::fs::write(&path, format!("{text}mac = '52:54:00:12:34:56'\n")).unwrap();
        read(&path).unwrap();
    }
}

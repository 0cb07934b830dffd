//! `cargo xtask group`.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use rackferry_tests::lab::rate::Rate;
use rackferry_tests::trials::group::faults::{self, MOMENTS, PARTIES};
use rackferry_tests::trials::group::{self, Options};

use crate::{setup, test};

#[derive(Args)]
pub struct Arguments {
    /// Kill each party at each step instead.
    #[arg(long)]
    faults: bool,
    /// Kill only these.
    #[arg(long, value_delimiter = ',', value_parser = PARTIES, default_values = PARTIES, hide_default_value = true)]
    parties: Vec<String>,
    /// Only at these steps; `move` is when the guest has lost its card.
    #[arg(long, value_delimiter = ',', value_parser = MOMENTS, default_values = MOMENTS, hide_default_value = true)]
    steps: Vec<String>,
    /// How long a killed coordinator or agent stays away; the guests' lease is 20 s.
    #[arg(long, value_name = "SECONDS", default_value_t = 1)]
    down: u64,
    /// Rate of the core link; 100mbit, or 1gbit with `--faults`.
    #[arg(long)]
    core: Option<Rate>,
    /// Random bytes in each guest, MiB; 48, or none with `--faults`.
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u32).range(..=1024))]
    noise: Option<u32>,
}

/// Moves a group whose applications take part, and one whose applications do not.
pub fn run(arguments: Arguments) -> Result<()> {
    setup::for_groups()?;
    if std::env::var_os("RACKFERRY_BIN").is_none() {
        setup::libraries()?;
        test::build_daemons()?;
    }
    let Arguments { faults, parties, steps, down, core, noise } = arguments;
    let (usual_core, usual_noise) = if faults { (Rate::gbit(1), 0) } else { (Rate::mbit(100), 48) };
    let options =
        Options { core: core.unwrap_or(usual_core), noise_mib: noise.unwrap_or(usual_noise) };
    let say = &mut |line: String| println!("{line}");
    if faults {
        return faults::run(options, &parties, &steps, Duration::from_secs(down), say);
    }
    group::run(options, say)
}

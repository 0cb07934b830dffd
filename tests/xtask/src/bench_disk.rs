//! `cargo xtask bench disk`.

use anyhow::Result;
use clap::Args;
use rackferry_tests::bench::disk::{self, Figures, Method};

use crate::bench::Common;
use crate::{setup, test};

#[derive(Args)]
pub struct Arguments {
    /// Sizes of the disk. One above 4 GiB is written while it is copied to a tmpfs, which takes CPU time too.
    #[arg(long, value_delimiter = ',', default_value = "4", value_parser = clap::value_parser!(u64).range(1..))]
    gib: Vec<u64>,
    /// Methods to run; one may be repeated.
    #[arg(long, value_delimiter = ',', default_value = "rackferry,virsh")]
    only: Vec<Method>,
    #[command(flatten)]
    common: Common,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    if !arguments.common.as_is {
        setup::for_other_libvirts()?;
    }
    test::prepare(arguments.common.as_is)?;
    for &gib in &arguments.gib {
        for &method in &arguments.only {
            let figures = disk::run(method, gib)?;
            if arguments.common.json {
                println!("{}", serde_json::to_string(&figures)?);
            } else {
                println!("{}", line(&figures));
            }
        }
    }
    Ok(())
}

fn line(Figures { method, gib, seconds, core_bytes, cpu, agent_bytes }: &Figures) -> String {
    format!(
        "{method:?}, {gib} GiB: {seconds:.1} s, {:.2} s per GiB; {:.3} disks on the core link; \
         CPU time of agents + QEMUs {:.1} + {:.1} s; largest agent {} MiB",
        seconds / *gib as f64,
        *core_bytes as f64 / (gib << 30) as f64,
        cpu.agents_s,
        cpu.qemu_s,
        agent_bytes >> 20
    )
}

//! The inventory file: YAML in, a checked [`Inventory`] out, or every mistake with its line and
//! column.
//!
//! Pure: text in, values out. The command line checks files with it, and the coordinator checks
//! them again.
//!
//! * `file`: the file as it is written, unknown keys refused.
//! * `check`: what one line says against what the others say.

mod check;
mod file;
mod mistake;
mod model;

pub use mistake::{Mistake, Mistakes};
pub use rackferry_model::Disruption;
use rackferry_text::unit::show_size;

pub use model::{Host, Inventory, Labels, Link, Policy, Rack, VmLabels};

/// The label whose value is a group of VMs that never share a host.
pub const ANTI_AFFINITY: &str = "anti_affinity";

/// The label whose value is the job that runs in a VM.
pub const JOB: &str = "job";

/// The label whose value is the group that is suspended when a VM moves.
pub const SUSPEND_GROUP: &str = "suspend_group";

/// The largest file.
pub const SIZE_LIMIT: usize = 4 << 20;

/// Reads a file; `name` is what its mistakes are told with.
///
/// # Errors
/// Everything that is wrong with it. If it is no YAML, or has an unknown key, only the first such
/// mistake is known.
pub fn read(name: &str, text: &str) -> Result<Inventory, Mistakes> {
    let found = if text.len() > SIZE_LIMIT {
        let what = format!("the file has more than {}", show_size(SIZE_LIMIT as u64));
        Err(vec![Mistake::new(1, 1, what, "split the site into smaller ones")])
    } else {
        let explain = |mut mistake: Mistake| {
            let line = text.lines().nth((mistake.line as usize).saturating_sub(1));
            mistake.advice =
                line.and_then(rackferry_text::file::invisible).unwrap_or(mistake.advice);
            vec![mistake]
        };
        file::parse(text).map_err(explain).and_then(check::check)
    };
    found.map_err(|mistakes| Mistakes::new(name, mistakes))
}

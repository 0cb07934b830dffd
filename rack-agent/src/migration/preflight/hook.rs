//! Preflight checks for the program that is called before VMs move (`[hooks]`).

use rackferry_proto::v1::{self, FindingCode, Severity};
use rustix::fs::{Access, access};

use super::blocks;
use crate::migration::hooks::Hooks;

/// Why it would refuse every VM.
pub fn finding(hooks: &Hooks, host: &str) -> Option<v1::Finding> {
    let program = hooks.program()?;
    let error = access(program, Access::EXEC_OK).err()?;
    let program = program.display();
    let cause = format!("the hook of {host} cannot be run: {program}: {error}");
    let fix = format!("install it on {host} (chmod +x), or remove [hooks] from its agent.toml");
    Some(blocks(FindingCode::File, cause, fix))
}

/// Findings about files and networks of this host that the program can still make ready, as
/// warnings.
pub fn can_mend(hooks: &Hooks, mut findings: Vec<v1::Finding>) -> Vec<v1::Finding> {
    let of_site = |finding: &&mut v1::Finding| {
        let is_made = matches!(finding.code(), FindingCode::File | FindingCode::Network);
        is_made && finding.severity() == Severity::Blocks
    };
    if hooks.program().is_some() {
        for finding in findings.iter_mut().filter(of_site) {
            finding.set_severity(Severity::Warns);
            finding.fix =
                format!("the hook of this host must provide it; otherwise: {}", finding.fix);
        }
    }
    findings
}

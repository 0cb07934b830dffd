//! Tables of preflight findings.

use rackferry_model::{
    Severity,
    view::{Finding, VmCheck},
};

use super::table;

/// One line for each VM that can move, a paragraph for each that cannot, or will be a surprise.
pub fn vms(vms: &[VmCheck], verb: &str) -> String {
    if vms.is_empty() {
        return "No VMs.".to_owned();
    }
    let rows = vms.iter().map(|vm| {
        let takes = vm.targets.iter().filter(|target| free(&target.findings)).count();
        let targets = match vm.targets.len() {
            0 => "-".to_owned(),
            all => format!("{takes} of {all}"),
        };
        let word = if vm.can_move { "can" } else { "cannot" };
        vec![vm.vm.clone(), vm.host.clone(), format!("{word} {verb}"), targets]
    });
    let mut text = table(&["vm", "host", "result", "targets"], &["targets"], rows);
    for vm in vms {
        let here = vm.findings.iter().map(|finding| (&vm.host, finding));
        let there = vm.targets.iter().flat_map(|t| t.findings.iter().map(|f| (&t.host, f)));
        for (host, finding) in here.chain(there) {
            let Finding { cause, fix, .. } = finding;
            let word = if finding.severity == Severity::Blocks { "" } else { "warning: " };
            text += &format!("\n\n{} on {host}: {word}{cause}\n  fix: {fix}", vm.vm);
        }
    }
    text
}

fn free(findings: &[Finding]) -> bool {
    !findings.iter().any(|finding| finding.severity == Severity::Blocks)
}

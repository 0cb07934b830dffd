//! A program that agents call when domains move.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use rackferry_tests::Lab;

/// Writes down where it is told what, if it gets the domain's XML.
const SCRIPT: &str = "grep -q \"<name>$1</name>\" && echo \"$(hostname): $*\" >> \"$0.log\"";

/// One for all hosts of a lab.
pub struct Hook {
    program: PathBuf,
}

impl Hook {
    pub fn new(lab: &Lab) -> Self {
        let program = lab.folder().join("hook");
        rackferry_test_support::write_script(&program, SCRIPT);
        Self { program }
    }

    /// The line of an agent's settings.
    pub fn setting(&self) -> &'static str {
        format!("hooks = {{ program = {:?} }}\n", self.program).leak()
    }

    /// What it was told, in no order.
    pub fn told(&self) -> BTreeSet<String> {
        let log = fs::read_to_string(self.program.with_extension("log")).unwrap_or_default();
        log.lines().map(str::to_owned).collect()
    }

    pub fn forget(&self) {
        fs::remove_file(self.program.with_extension("log")).unwrap();
    }
}

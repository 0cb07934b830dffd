//! Runs rustdoc's lints on what clippy has compiled (decision 90).

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::metadata;
use crate::run::{cargo, quiet, root, run};

/// This is how `cargo clippy` hands `-D warnings` to its driver. If it comes to differ, the
/// workspace is only checked a second time.
const CLIPPY_ARGS: &str = "-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__";

/// Checks the documentation of all libraries and programs, with their private items.
pub fn check() -> Result<()> {
    let mut doc = cargo(["doc", "--workspace", "--all-features", "--no-deps", "--quiet"]);
    // With an example among the targets, dependencies have the features that clippy gave them.
    doc.args(["--document-private-items", "--lib", "--example", "greetings"]);
    for program in metadata::programs()? {
        doc.args(["--bin", &program]);
    }
    let sysroot = quiet(Command::new("rustc").args(["--print", "sysroot"]).current_dir(root()))?;
    doc.env("RUSTC_WORKSPACE_WRAPPER", Path::new(sysroot.trim()).join("bin/clippy-driver"));
    doc.env("CLIPPY_ARGS", CLIPPY_ARGS);
    doc.env("RUSTDOC", root().join("tests/xtask/check-docs.sh"));
    run(doc.env("RUSTDOCFLAGS", "-D warnings"))
}

//! Runs programs; a failure becomes an error that shows the command.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};

/// Runs a command, its output going where ours goes.
pub fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("cannot start {command:?}"))?;
    ensure!(status.success(), "{command:?} ended with {status}");
    Ok(())
}

/// Does a step of a longer work, and prints how long it took.
pub fn step<T>(name: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    let done = work().with_context(|| format!("{name} failed"))?;
    println!("== {name}: {} s", began.elapsed().as_secs());
    Ok(done)
}

/// Runs a command in silence; what it said is shown only if it fails.
pub fn quiet(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot start {command:?}"))?;
    let out = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        bail!("{command:?} ended with {}:\n{out}{said}", output.status);
    }
    Ok(out.into_owned())
}

/// `cargo` as it runs us, in the root of the workspace.
pub fn cargo<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments).current_dir(root());
    // What cargo says to us of this package: build scripts that look at it (ring's) would run
    // again, and all that needs them be built anew, each time that cargo is called by hand in
    // between.
    let ours = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(ours) {
            command.env_remove(name);
        }
    }
    command
}

/// The same command, on CPU time that nothing else wants. The kernel divides CPUs among sessions
/// first, so it gets its own. Ctrl-C does not reach that, so it ends with the thread that starts it.
pub fn when_idle(command: &Command) -> Command {
    // Agents count only the time of nice processes as idle.
    let script = r#"[ ! -e /proc/self/autogroup ] || echo 19 >/proc/self/autogroup
        exec nice -n 19 chrt --idle 0 "$@""#;
    let mut idle = Command::new("setsid");
    idle.args(["--wait", "setpriv", "--pdeathsig", "TERM", "sh", "-c", script, "sh"]);
    idle.arg(command.get_program()).args(command.get_args());
    idle.current_dir(command.get_current_dir().unwrap_or(Path::new(".")));
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => idle.env(name, value),
            None => idle.env_remove(name),
        };
    }
    idle
}

/// The root of the workspace.
pub fn root() -> &'static Path {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(2).expect("tests/xtask lies two folders below the root")
}

/// Where cargo builds.
pub fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), PathBuf::from)
}

//! The output of a short command of the system.

use std::process::Command;

/// The error has the command and its complaint.
pub fn output(name: &str, arguments: &[&str]) -> Result<String, String> {
    let failed = |why: &str| format!("{name} {}: {}", arguments.join(" "), why.trim());
    let ran =
        Command::new(name).args(arguments).output().map_err(|why| failed(&why.to_string()))?;
    if ran.status.success() {
        Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
    } else {
        Err(failed(&String::from_utf8_lossy(&ran.stderr)))
    }
}

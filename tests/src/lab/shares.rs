//! CPU share of the lab's daemons.

use std::fs;
use std::process::Command;

const AUTOGROUP: &str = "/proc/self/autogroup";
/// The nice value of about 15 shares.
const DAEMONS: &str = "-12";

/// The same program and arguments with what its unit gives an agent on a host with systemd: a
/// session of its own that weighs as much as 15 VMs.
pub(super) fn as_service(agent: &Command) -> Command {
    let script = format!(r#"[ ! -e {AUTOGROUP} ] || echo {DAEMONS} >{AUTOGROUP}; exec "$@""#);
    let mut command = Command::new("setsid");
    command.args(["sh", "-c", &script, "sh"]).arg(agent.get_program()).args(agent.get_args());
    command
}

/// The kernel divides processors among sessions first. Every QEMU has one of its own; all
/// coordinators are in the session of the program that starts them, and so had one share
/// together: with 24 VMs a coordinator heard its followers too late and led no more. This gives
/// them about 15 shares until it is dropped; then the session, which may be a user's shell, has
/// what it had. Without autogroups there is nothing to do.
#[derive(Debug)]
pub(super) struct Shares {
    /// The session's nice value.
    was: Option<i8>,
}

impl Shares {
    /// Takes them; dropping gives them back.
    pub(super) fn take() -> Self {
        // "/autogroup-7 nice 0"
        let said = fs::read_to_string(AUTOGROUP).unwrap_or_default();
        let was = said.split_whitespace().next_back().and_then(|nice| nice.parse().ok());
        let _ = fs::write(AUTOGROUP, DAEMONS);
        Self { was }
    }
}

impl Drop for Shares {
    fn drop(&mut self) {
        if let Some(was) = self.was {
            let _ = fs::write(AUTOGROUP, was.to_string());
        }
    }
}

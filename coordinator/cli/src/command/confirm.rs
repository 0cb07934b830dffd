//! The question before work starts.

use std::io::{BufRead, IsTerminal, Write};

use crate::{
    args::{Certificate, Command, Host, Output, Vm},
    exit::Failure,
};

/// Checks, before a coordinator is called, that a command which must ask can ask. Scripts start
/// evacuations without a terminal, and without `--yes`.
pub fn check(command: &Command, output: Output) -> Result<(), Failure> {
    let (name, yes) = match command {
        Command::Rebalance(args) => ("rebalance", args.yes || args.dry_run),
        Command::Host(Host::DeclareDead { yes, .. }) => ("host declare-dead", *yes),
        Command::Certificate(Certificate::Expel { yes, .. }) => ("certificate expel", *yes),
        Command::Vm(Vm::AcceptSpec { yes, .. }) => ("vm accept-spec", *yes),
        Command::Vm(Vm::Forget { vms, yes }) => ("vm forget", *yes || !vms.names.is_empty()),
        _ => return Ok(()),
    };
    if yes || can_ask(output) { Ok(()) } else { Err(Failure::NotConfirmed(name)) }
}

/// Whether there is somebody to ask. Programs read JSON, and do not answer.
pub fn can_ask(output: Output) -> bool {
    output == Output::Table && std::io::stderr().is_terminal() && std::io::stdin().is_terminal()
}

/// Asks for a name, for what cannot be taken back.
pub fn type_name(name: &str) -> Result<(), Failure> {
    answered(&format!("Type {name} to continue: "), |answer| answer == name)
}

pub fn ask(question: &str) -> Result<(), Failure> {
    answered(&format!("{question} [y/N] "), |answer| matches!(answer, "y" | "Y" | "yes"))
}

fn answered(prompt: &str, agrees: impl FnOnce(&str) -> bool) -> Result<(), Failure> {
    let mut shown = std::io::stderr();
    write!(shown, "{prompt}")?;
    shown.flush()?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    if agrees(answer.trim()) { Ok(()) } else { Err(Failure::Declined) }
}

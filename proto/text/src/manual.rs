//! Completions and man pages of a program, made from the definition of its own command line.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::{Command, Subcommand};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::print;

/// Commands that every program has, and packages are made with.
#[derive(Debug, Subcommand)]
pub enum Manual {
    /// Print the completion script of a shell.
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Print the man page, or write the pages of all commands.
    Man {
        /// Existing folder for the pages, such as /usr/local/share/man/man1.
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
}

/// A man page that cannot be written.
#[derive(Debug, thiserror::Error)]
#[error("cannot write {}", path.display())]
pub struct Unwritten {
    /// The page.
    pub path: PathBuf,
    /// Why the page cannot be written.
    #[source]
    pub source: io::Error,
}

impl Manual {
    /// Prints or writes what is asked for of a program; each page ends with `appendix`, in roff.
    pub fn show(&self, mut program: Command, appendix: &str) -> Result<(), Unwritten> {
        match self {
            Self::Completions { shell } => {
                // Into memory first: a shell that reads no further is no reason to panic.
                let mut script = Vec::new();
                let name = program.get_name().to_owned();
                clap_complete::generate(*shell, &mut program, name, &mut script);
                print::part(script);
                Ok(())
            }
            Self::Man { out } => {
                let mut program = program.disable_help_subcommand(true);
                program.build();
                match out {
                    Some(dir) => write(&program, dir, appendix),
                    None => {
                        print::part(page(&program, appendix));
                        Ok(())
                    }
                }
            }
        }
    }
}

/// The arguments, or else prints the help or the mistake and exits. clap's own exit takes help that
/// could not be written for a success.
pub fn or_exit<T>(parsed: Result<T, clap::Error>) -> T {
    match parsed {
        Ok(arguments) => arguments,
        Err(mistake) if mistake.use_stderr() => mistake.exit(),
        Err(help) => {
            print::record(help.print());
            std::process::exit(print::exit_code(0).into())
        }
    }
}

/// Writes the page of a command and of all below it.
fn write(command: &Command, dir: &Path, appendix: &str) -> Result<(), Unwritten> {
    let name = command.get_display_name().unwrap_or_else(|| command.get_name());
    let path = dir.join(format!("{name}.1"));
    fs::write(&path, page(command, appendix)).map_err(|source| Unwritten { path, source })?;
    command.get_subcommands().try_for_each(|below| write(below, dir, appendix))
}

fn page(command: &Command, appendix: &str) -> Vec<u8> {
    let mut page = Vec::new();
    // Writing to memory does not fail.
    let _ = Man::new(command.clone()).render(&mut page);
    page.extend_from_slice(appendix.as_bytes());
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_page() {
        let dir = tempfile::tempdir().unwrap();
        let below = Command::new("vm").subcommand(Command::new("list"));
        let program = Command::new("agent").about("Runs VMs").subcommand(below);
        let program =
            program.arg(clap::Arg::new("token").long("token").env("THE_TOKEN").help("A secret"));
        let man = Manual::Man { out: Some(dir.path().to_owned()) };
        man.show(program.clone(), ".SH END\n").unwrap();
        for name in ["agent", "agent-vm", "agent-vm-list"] {
            let page = fs::read_to_string(dir.path().join(format!("{name}.1"))).unwrap();
            assert!(page.ends_with(".SH END\n"), "{name}: {page}");
        }
        assert!(fs::read_to_string(dir.path().join("agent.1")).unwrap().contains("THE_TOKEN"));
        assert!(!dir.path().join("agent-help.1").exists());
        let nowhere = Manual::Man { out: Some(dir.path().join("nowhere")) };
        let why = nowhere.show(program, "").unwrap_err();
        assert_eq!(why.path, dir.path().join("nowhere/agent.1"));
    }
}

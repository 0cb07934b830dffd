//! Participants that are programs in a folder.

use std::fs::{self, File};
use std::io::{self, PipeReader, Read, Seek, Write, pipe};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use rackferry_model::control::{GUEST_TEXT_MAX, GuestOrder};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::{addresses, log};

const LOOK_EVERY: Duration = Duration::from_millis(5);
/// What is kept of an output: enough to see that an address is too long.
const KEPT: usize = 2 * GUEST_TEXT_MAX;
/// What is read of an output at a time: all that a pipe can hold.
const READ_MAX: u64 = 1 << 20;
/// Why the kernel does not find a script that exists.
const NO_INTERPRETER: &str =
    "; check the interpreter in its first line, and that its lines do not end in CRLF";

/// The names of the hooks, in order. As with `run-parts`, copies that editors and dpkg leave are
/// none.
pub fn list(folder: &Path) -> Result<Vec<String>, String> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        read => read.map_err(|error| format!("cannot list {}: {error}", folder.display()))?,
    };
    let is_hook = |name: &String| {
        if name.starts_with('.') || name.ends_with('~') || name.contains(".dpkg-") {
            return false;
        }
        let is_program =
            |file: fs::Metadata| file.is_file() && file.permissions().mode() & 0o111 != 0;
        let is_hook = fs::metadata(folder.join(name)).is_ok_and(is_program);
        if !is_hook {
            log(format_args!(
                "{name} in {} is skipped: it is no executable file",
                folder.display()
            ));
        }
        is_hook
    };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(is_hook).collect();
    names.sort();
    Ok(names)
}

/// Runs a hook; the last line of its standard output.
pub fn call(
    folder: &Path,
    name: &str,
    call: &GuestOrder,
    limit: Duration,
) -> Result<String, String> {
    let end = Instant::now() + limit;
    let program = folder.join(name);
    let (mut child, mut outputs) = start(&program, name, call).map_err(|error| {
        let hint = if error.kind() == io::ErrorKind::NotFound && program.exists() {
            NO_INTERPRETER
        } else {
            ""
        };
        format!("cannot run the hook {name}: {error}{hint}")
    })?;
    // Its end counts, not that of its output: it may leave a process running.
    let status = loop {
        let status =
            child.try_wait().map_err(|error| format!("the hook {name} is lost: {error}"))?;
        outputs.iter_mut().for_each(Output::read);
        if let Some(status) = status {
            break status;
        }
        if Instant::now() >= end {
            let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
            // One that hangs in a driver does not die.
            spawn(move || child.wait());
            return Err(format!("the hook {name} did not end within {} s", limit.as_secs()));
        }
        sleep(LOOK_EVERY);
    };
    let [out, errors] = outputs.map(|output| output.last_line());
    if status.success() {
        return Ok(out.unwrap_or_default());
    }
    Err(match errors.or(out) {
        Some(line) => format!("the hook {name} says: {line}"),
        None => format!("the hook {name} failed without a message ({status})"),
    })
}

fn start(program: &Path, name: &str, call: &GuestOrder) -> io::Result<(Child, [Output; 2])> {
    // A file, not a pipe: the hook need not read it.
    let mut table = File::from(memfd_create("rackferry-table", MemfdFlags::CLOEXEC)?);
    table.write_all(addresses::lines_for(name, &call.table).as_bytes())?;
    table.rewind()?;
    let (out, stdout) = pipe()?;
    let (errors, stderr) = pipe()?;
    let outputs = [Output::of(out)?, Output::of(errors)?];
    let child = Command::new(program)
        .arg(call.step.to_string())
        .env("RACKFERRY_VM", call.vm.as_str())
        .env("RACKFERRY_SUSPENSION", call.suspension.to_string())
        .stdin(table)
        .stdout(stdout)
        .stderr(stderr)
        .process_group(0)
        .spawn()?;
    Ok((child, outputs))
}

struct Output {
    pipe: PipeReader,
    end: Vec<u8>,
}

impl Output {
    fn of(pipe: PipeReader) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&pipe, true)?;
        Ok(Self { pipe, end: Vec::new() })
    }

    fn read(&mut self) {
        // The read fails when the pipe is empty, and keeps what it has read.
        let _ = (&self.pipe).take(READ_MAX).read_to_end(&mut self.end);
        self.end.drain(..self.end.len().saturating_sub(KEPT));
    }

    fn last_line(&self) -> Option<String> {
        let text = String::from_utf8_lossy(&self.end);
        text.lines().map(str::trim).rfind(|line| !line.is_empty()).map(str::to_owned)
    }
}

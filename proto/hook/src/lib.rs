//! Programs of a site, which the settings of a daemon name. The program gets its input as a file,
//! and its last line is what people are shown.

pub mod oom;

use std::fs::File;
use std::io::{self, PipeReader, Seek, Write, pipe};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use rustix::fs::{Access, MemfdFlags, access, memfd_create};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// A program that has not ended by then is killed, with what it has started.
pub const LIMIT: Duration = Duration::from_secs(30);
/// What is kept of what it says: its last line is shown.
const KEPT: usize = 1024;
/// Why the kernel does not find a script that exists.
const NO_INTERPRETER: &str =
    "; check the interpreter in its first line, and that its lines do not end in CRLF";

/// The section of the settings that names a program.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    #[serde(deserialize_with = "absolute")]
    pub program: PathBuf,
}

pub fn absolute<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PathBuf, D::Error> {
    let path = PathBuf::deserialize(deserializer)?;
    if path.is_absolute() {
        return Ok(path);
    }
    Err(D::Error::custom(format!("{} is not an absolute path", path.display())))
}

/// Checks that this process may run a program, without running it.
pub fn check(program: &Path) -> Result<(), String> {
    let allowed =
        if program.is_dir() { Err(Errno::ISDIR) } else { access(program, Access::EXEC_OK) };
    allowed.map_err(|error| format!("cannot run the hook {}: {error}", program.display()))
}

/// A call that is under way.
#[derive(Debug)]
pub struct Call {
    name: String,
    child: Child,
    said: PipeReader,
}

impl Call {
    /// Starts a program in a process group of its own.
    pub fn start(
        program: &Path,
        arguments: &[&str],
        variable: Option<(&str, String)>,
        input: &[u8],
    ) -> Result<Self, String> {
        Self::spawn(program, arguments, variable, input, None)
    }

    /// Starts a program whose standard output is an answer, which goes to the returned file.
    pub fn ask(program: &Path, arguments: &[&str], input: &[u8]) -> Result<(Self, File), String> {
        let file = memfd_create("rackferry-answer", MemfdFlags::CLOEXEC).map(File::from);
        let file = file
            .map_err(|error| format!("no file for the answer of {}: {error}", program.display()))?;
        Ok((Self::spawn(program, arguments, None, input, Some(&file))?, file))
    }

    fn spawn(
        program: &Path,
        arguments: &[&str],
        variable: Option<(&str, String)>,
        input: &[u8],
        answer: Option<&File>,
    ) -> Result<Self, String> {
        let name = program.display().to_string();
        let start = || -> io::Result<(Child, PipeReader)> {
            // A file, not a pipe: the program need not read it.
            let mut file = File::from(memfd_create("rackferry-hook", MemfdFlags::CLOEXEC)?);
            file.write_all(input)?;
            file.rewind()?;
            let (said, says) = pipe()?;
            let child = Command::new(program)
                .args(arguments.iter().copied().map(operand))
                .envs(variable)
                .current_dir("/")
                .stdin(file)
                .stdout(answer.map_or(says.as_fd(), AsFd::as_fd).try_clone_to_owned()?)
                .stderr(says)
                .process_group(0)
                .spawn()?;
            Ok((child, said))
        };
        let (child, said) = oom::unprotected(start).map_err(|error| {
            let hint = if error.kind() == io::ErrorKind::NotFound && program.exists() {
                NO_INTERPRETER
            } else {
                ""
            };
            format!("cannot run the hook {name}: {error}{hint}")
        })?;
        Ok(Self { name, child, said })
    }

    /// The ID of its process, until it has ended.
    pub fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Waits for its end. Cancel safe: the program goes on.
    pub async fn end(&mut self) -> Result<Ended, String> {
        let name = &self.name;
        let mut last = Vec::new();
        match timeout(LIMIT, end(&mut self.child, &self.said, &mut last)).await {
            Ok(Ok(status)) => Ok(Ended { name: name.clone(), status, line: last_line(&last) }),
            Ok(Err(error)) => Err(format!("the hook {name} is lost: {error}")),
            Err(_) => {
                self.kill();
                Err(format!("the hook {name} did not end within {} s", LIMIT.as_secs()))
            }
        }
    }

    /// As [`Call::end`], but the program is killed if this is cancelled, as at the end of the
    /// daemon.
    pub async fn end_or_kill(self) -> Result<Ended, String> {
        struct Guard(Call);
        impl Drop for Guard {
            fn drop(&mut self) {
                self.0.kill();
            }
        }
        Guard(self).0.end().await
    }

    /// Kills it with what it has started, unless it has ended.
    fn kill(&self) {
        let pid = self.child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
        let _ = pid.map(|pid| kill_process_group(pid, Signal::KILL));
    }
}

/// Keeps a name from being read as an option. `--` would shift the arguments of existing hooks. A
/// dash alone stands for a host that is not known.
fn operand(name: &str) -> String {
    if name.starts_with('-') && name != "-" {
        tracing::warn!(
            name,
            "the hook gets this name with ./ before it, as it looks like an option"
        );
        return format!("./{name}");
    }
    name.to_owned()
}

/// A program that has ended by itself.
#[derive(Debug)]
pub struct Ended {
    name: String,
    status: ExitStatus,
    line: Option<String>,
}

impl Ended {
    /// The last line it said, if there is one.
    pub fn said(self) -> Result<Option<String>, String> {
        let Self { name, status, line } = self;
        match (status.success(), line) {
            (true, line) => Ok(line),
            (false, Some(line)) => Err(format!("the hook {name} says: {line}")),
            (false, None) => Err(format!("the hook {name} failed without a message ({status})")),
        }
    }
}

/// Waits for the end of the program, not of what it leaves running with the same output.
async fn end(child: &mut Child, said: &PipeReader, last: &mut Vec<u8>) -> io::Result<ExitStatus> {
    let mut said = Receiver::from_owned_fd(said.try_clone()?.into())?;
    let mut buffer = [0; 4096];
    let mut open = true;
    let status = loop {
        tokio::select! {
            biased;
            read = said.read(&mut buffer), if open => match read? {
                0 => open = false,
                read => keep_end(last, &buffer[..read]),
            },
            status = child.wait() => break status?,
        }
    };
    // What it said last may still be in the pipe. `try_read` would not look there before the
    // runtime has seen the pipe ready.
    for _ in 0..16 {
        match rustix::io::read(&said, &mut buffer) {
            Ok(read) if read > 0 => keep_end(last, &buffer[..read]),
            _ => break,
        }
    }
    Ok(status)
}

fn keep_end(last: &mut Vec<u8>, more: &[u8]) {
    last.extend_from_slice(more);
    last.drain(..last.len().saturating_sub(KEPT));
}

fn last_line(said: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(said);
    let line = text.lines().map(str::trim).rfind(|line| !line.is_empty())?;
    Some(line.replace(char::is_control, " "))
}

#[cfg(test)]
mod tests {
    use rackferry_test_support::write_script;

    use super::*;

    async fn called(script: &str) -> Result<Option<String>, String> {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("hook");
        write_script(&program, script);
        let variable = Some(("MOVE", "mig-7".to_owned()));
        let input = vec![b'x'; 1 << 20];
        Call::start(&program, &["web", "begin"], variable, &input)?.end().await?.said()
    }

    #[tokio::test]
    async fn a_program_gets_its_input_and_says_how_it_went() {
        let check = r#"[ "$*" = "web begin" ] && [ $MOVE = mig-7 ] && [ $(wc -c) = 1048576 ]"#;
        assert_eq!(called(&format!("{check} && echo idle")).await, Ok(Some("idle".to_owned())));
        called("yes | head -c 1000000").await.unwrap();
        assert_eq!(called("exit 0").await, Ok(None));
        let why = called("echo one; echo 'no port is free' >&2; echo; exit 3").await.unwrap_err();
        assert!(why.ends_with("/hook says: no port is free"), "{why}");
        let why = called("exit 3").await.unwrap_err();
        assert!(why.contains("without a message (exit status: 3)"), "{why}");
    }

    #[tokio::test]
    async fn a_program_that_ends_before_it_is_waited_for_is_heard() {
        let mut call = Call::start("/bin/sh".as_ref(), &[], None, b"echo busy; exit 1").unwrap();
        call.child.wait().await.unwrap();
        let why = call.end().await.unwrap().said().unwrap_err();
        assert!(why.ends_with("says: busy"), "{why}");
    }

    /// Its output stays open.
    #[tokio::test]
    async fn what_a_program_leaves_running_is_not_waited_for() {
        let why = called("sleep 20 & echo done; exit 1").await.unwrap_err();
        assert!(why.ends_with("says: done"), "{why}");
    }

    #[tokio::test]
    async fn a_program_that_is_not_there_is_named() {
        let why = Call::start(Path::new("/nowhere/hook"), &[], None, &[]).unwrap_err();
        assert!(why.starts_with("cannot run the hook /nowhere/hook: No such file"), "{why}");
    }

    #[test]
    fn an_answer_has_no_control_characters() {
        assert_eq!(last_line(b"busy\x1b[2J\x07\tnow\r\n").unwrap(), "busy [2J  now");
    }

    #[tokio::test]
    async fn a_call_that_is_given_up_ends_with_its_children() {
        let call = Call::start("/bin/sh".as_ref(), &[], None, b"sleep 600 & wait").unwrap();
        let mut output = Receiver::from_owned_fd(call.said.try_clone().unwrap().into()).unwrap();
        timeout(Duration::from_millis(100), call.end_or_kill()).await.unwrap_err();
        // The pipe closes with the last of them.
        timeout(LIMIT, output.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    }
}

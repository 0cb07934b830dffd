//! Who gets the CPUs first: a VM that is paused for its switchover ([`Precedence`]), then guests,
//! then the agent's copies ([`Need`]).
//!
//! The kernel divides processors among control groups, or else among sessions (autogroups), and then
//! among threads. All three are told.

mod deference;
mod needs;
#[cfg(test)]
mod tests;
mod weight;

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use rustix::fs::{Dir, Mode, OFlags, open, openat};
use rustix::io::{Errno, read, write};
use rustix::process::{Pid, geteuid, getpriority_process, setpriority_process};
use serde::{Deserialize, Serialize};

use crate::process;
use weight::Weight;

pub use deference::{Need, defer_to_guests, work_in_background};

/// Nice value of a QEMU that goes first. No other value of this project, so that it is known again
/// after a crash.
const FIRST: i32 = -15;
const NICE: &str = "nice value of QEMU";

/// How long a VM that has moved still goes first: its clients have waited, and no cache knows it on
/// this host.
const CATCH_UP: Duration = Duration::from_millis(500);

/// What a session does about the processors of its QEMU. Dropping ends it.
#[derive(Debug, Default)]
pub struct Precedence {
    /// The QEMU as the kernel shows it: nothing is found there once it is gone, whoever has its pid
    /// then.
    process: Option<Process>,
    /// Nice values while it goes first.
    before: Option<Nice>,
    weights: Vec<Weight>,
    /// Keeps the agent from yielding meanwhile.
    need: Option<Need>,
    /// Has `before` for the next agent, unless that is 0.
    note: Option<PathBuf>,
    report: Option<(String, Report)>,
}

/// Is told of a failure: the VM, and why.
pub type Report = fn(&str, String);

#[derive(Debug)]
struct Process {
    main: Pid,
    folder: OwnedFd,
    /// The process has a session of its own. False if whoever started an attached VM is in there,
    /// too.
    has_session: bool,
    leads_session: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Nice {
    threads: i32,
    /// `None` if that is left as it is.
    session: Option<i32>,
}

impl Precedence {
    /// The precedence of the QEMU with this pid, which must be known to live. Without one, and
    /// without the rights, nothing is done.
    #[must_use]
    pub fn of(pid: Option<u32>) -> Self {
        let pid = pid.filter(|_| geteuid().is_root());
        let process = pid.and_then(|pid| Process::open(pid).ok());
        // In a group that it shares with us, nice values act.
        let own = pid
            .and_then(weight_of)
            .filter(|its| Some(its) != weight_of(std::process::id()).as_ref());
        let weights = own.into_iter().collect();
        Self { process, before: None, weights, need: None, note: None, report: None }
    }

    /// The services of these processes go first, too.
    #[must_use]
    pub fn with_daemons(mut self, pids: impl Iterator<Item = u32>) -> Self {
        self.weights.extend(pids.filter_map(weight_of));
        self
    }

    /// Keeps QEMU's own nice values in this file while it goes first.
    #[must_use]
    pub fn noting(mut self, file: PathBuf) -> Self {
        self.note = Some(file);
        self
    }

    /// Reports failures. None of them ends a migration.
    #[must_use]
    pub fn reporting(mut self, vm: &str, report: Report) -> Self {
        self.report = Some((vm.to_owned(), report));
        self
    }

    /// The VM has stopped, or is about to. Takes two system calls a thread.
    pub fn begin(&mut self) {
        // This comes first, so that the agent's weight is raised from its usual value.
        self.need.get_or_insert_with(Need::urgent);
        let (Some(process), None) = (&self.process, self.before) else { return };
        let Some(nice) = self.checked(NICE, process.nice()) else { return };
        self.before = Some(nice);
        self.each_weight(Weight::raise);
        if let Some(note) = self.note.as_ref().filter(|_| nice.needs_note()) {
            self.checked(note, fs::write(note, serde_json::json!(nice).to_string()));
        }
        if nice.threads > FIRST {
            self.checked(NICE, process.change(nice, nice.all(FIRST)));
        }
    }

    /// The VM runs, or its QEMU is not needed any more.
    pub fn end(&mut self) {
        if let (Some(process), Some(before)) = (&self.process, self.before.take()) {
            self.each_weight(Weight::release);
            self.restore_nice(process, before);
        }
        self.need = None;
    }

    /// The VM runs, on a host that is new to it: ends half a second later. To be called within a
    /// tokio runtime.
    pub fn end_soon(&mut self) {
        let mut precedence = std::mem::take(self);
        if precedence.before.is_some() {
            tokio::spawn(async move {
                tokio::time::sleep(CATCH_UP).await;
                precedence.end();
            });
        }
    }

    /// Ends what a session began whose agent was killed.
    pub fn end_of_before(self) {
        self.each_weight(Weight::restore);
        let Some(process) = &self.process else { return };
        let Some(nice) = self.checked(NICE, process.nice()) else { return };
        let noted = self.note.as_ref().and_then(|note| {
            self.checked(note, fs::read(note).and_then(|text| Ok(serde_json::from_slice(&text)?)))
        });
        if noted.is_some() || nice.threads == FIRST || nice.session == Some(FIRST) {
            self.restore_nice(process, noted.unwrap_or(nice.all(0)));
        }
    }

    fn restore_nice(&self, process: &Process, usual: Nice) {
        if usual.threads > FIRST {
            self.checked(NICE, process.change(usual.all(FIRST), usual));
        }
        if let Some(note) = self.note.as_ref().filter(|_| usual.needs_note()) {
            self.checked(note, fs::remove_file(note));
        }
    }

    fn each_weight(&self, change: fn(&Weight) -> io::Result<()>) {
        for weight in &self.weights {
            self.checked(weight.group(), change(weight));
        }
    }

    /// Reports a failure, unless the process or its group has ended.
    fn checked<T>(&self, what: impl AsRef<Path>, result: io::Result<T>) -> Option<T> {
        if let (Err(error), Some((vm, report))) = (&result, &self.report)
            && !matches!(
                Errno::from_io_error(error),
                Some(Errno::NOENT | Errno::SRCH | Errno::NODEV)
            )
        {
            report(vm, format!("{}: {error}", what.as_ref().display()));
        }
        result.ok()
    }
}

fn weight_of(pid: u32) -> Option<Weight> {
    let groups = process::Process::of(pid).control_groups().ok()?;
    Weight::of_unit(Path::new("/sys/fs/cgroup"), &groups)
}

impl Nice {
    /// 0 is assumed without a note; [`FIRST`] comes from an earlier session, which has its own.
    fn needs_note(self) -> bool {
        self != self.all(0) && self.threads != FIRST
    }

    fn all(self, nice: i32) -> Self {
        Self { threads: nice, session: self.session.map(|_| nice) }
    }
}

impl Drop for Precedence {
    fn drop(&mut self) {
        self.end();
    }
}

impl Process {
    fn open(pid: u32) -> io::Result<Self> {
        let main = i32::try_from(pid).ok().and_then(Pid::from_raw);
        let main = main.ok_or(io::ErrorKind::InvalidInput)?;
        let folder = open(
            process::Process::of(pid).folder(),
            OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        let mut process = Self { main, folder, has_session: false, leads_session: false };
        // Not getsid(2): it says 0 for a leader outside of the agent's container, and rustix 1.1
        // has no place for that.
        let stat = process.text("stat").unwrap_or_default();
        let mut ids = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(2);
        let group = ids.next();
        let session = ids.next().unwrap_or("0");
        // libvirt and `-daemonize` start QEMU from the leader of a new session, which ends at once.
        let is_daemon = session != "0"
            && group == Some(session)
            && !Path::new(process::PROC).join(session).exists();
        process.leads_session = session == main.to_string();
        process.has_session = process.leads_session || is_daemon;
        Ok(process)
    }

    fn nice(&self) -> io::Result<Nice> {
        Ok(Nice { threads: getpriority_process(Some(self.main))?, session: self.session_nice() })
    }

    /// `None` if others are in its session, too.
    fn session_nice(&self) -> Option<i32> {
        // "/autogroup-7 nice 0"
        self.has_session
            .then(|| self.text("autogroup"))??
            .split_whitespace()
            .next_back()?
            .parse()
            .ok()
    }

    /// The first 512 bytes of a file that the kernel writes about the process.
    fn text(&self, name: &str) -> Option<String> {
        let file = openat(&self.folder, name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
        let mut text = [0; 512];
        let length = read(file.ok()?, &mut text).ok()?;
        Some(String::from_utf8_lossy(&text[..length]).into_owned())
    }

    /// Gives the session, and the threads that have the one nice value, the other.
    fn change(&self, from: Nice, to: Nice) -> io::Result<()> {
        self.change_session(from, to).and(self.change_threads(from, to))
    }

    fn change_session(&self, from: Nice, to: Nice) -> io::Result<()> {
        let nice = to.session.filter(|_| self.session_nice() == from.session);
        nice.map_or(Ok(()), |nice| self.set_session(nice))
    }

    fn set_session(&self, nice: i32) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::CLOEXEC;
        let file = openat(&self.folder, "autogroup", flags, Mode::empty())?;
        write(file, nice.to_string().as_bytes())?;
        Ok(())
    }

    /// Threads that were given a value of their own keep it.
    fn change_threads(&self, from: Nice, to: Nice) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let threads = openat(&self.folder, "task", flags, Mode::empty())?;
        for entry in Dir::read_from(threads)? {
            let entry = entry?;
            let thread = entry.file_name().to_str().ok().and_then(|name| name.parse().ok());
            let Some(thread) = thread.and_then(Pid::from_raw) else { continue };
            // One that ends meanwhile needs nothing.
            if getpriority_process(Some(thread)).is_ok_and(|nice| nice == from.threads) {
                match setpriority_process(Some(thread), to.threads) {
                    Err(Errno::SRCH) => {}
                    changed => changed?,
                }
            }
        }
        Ok(())
    }
}

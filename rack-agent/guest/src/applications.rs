//! Participants that are connected to the socket. Each has a posture of its own: it may join in the
//! middle of a suspension, or miss steps while the daemon starts again.

use std::fmt;
use std::fs::{self, Permissions};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::mpsc::SyncSender;
use std::thread::{Builder, sleep, spawn};
use std::time::{Duration, Instant};

use rackferry_guest_core::Posture;
use rackferry_model::control::{GUEST_TEXT_MAX, GuestOrder, Step};
use rackferry_model::name::is_written_name;

use crate::daemon::Event;
use crate::{addresses, log};

/// An answer, with room to see that its address is too long.
const LINE_MAX: usize = 2 * GUEST_TEXT_MAX;
/// An application says who it is within this.
const JOIN_WAIT: Duration = Duration::from_secs(10);
/// For what must not wait.
const MOMENT: Duration = Duration::from_millis(1);

/// Why a call has no answer.
enum Silence {
    Late,
    Gone,
}

/// A connection.
pub struct Application {
    /// What it calls itself.
    pub name: String,
    stream: BufReader<UnixStream>,
    /// The part of a line that has arrived.
    line: Vec<u8>,
    /// After all calls that were sent.
    posture: Posture,
    /// Calls that were sent and not answered.
    owed: usize,
    is_gone: bool,
    /// Why it was disconnected, if it has not left by itself.
    fault: Option<&'static str>,
}

/// Starts to accept applications.
pub fn listen(path: &Path, events: SyncSender<Event>) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|old| old.file_type().is_socket()) {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o660))?;
    spawn(move || {
        for stream in listener.incoming() {
            let events = events.clone();
            let join = move |stream| match Application::join(stream) {
                Ok(application) => drop(events.send(Event::Joined(application))),
                Err(why) => log(format_args!("an application is refused: {why}")),
            };
            if let Err(error) = stream.and_then(|stream| Builder::new().spawn(move || join(stream)))
            {
                log(format_args!("cannot accept an application: {error}"));
                sleep(Duration::from_secs(1));
            }
        }
    });
    Ok(())
}

impl Application {
    fn join(stream: UnixStream) -> Result<Self, &'static str> {
        let stream = BufReader::new(stream);
        let posture = Posture::Working;
        let mut new = Self {
            name: String::new(),
            stream,
            line: Vec::new(),
            posture,
            owed: 0,
            is_gone: false,
            fault: None,
        };
        let line = new.read_line(Instant::now() + JOIN_WAIT).map_err(|_| "it has said nothing")?;
        let mut words = line.split_whitespace();
        let (Some("join"), Some(name)) = (words.next(), words.next()) else {
            return Err("its first line is not `join NAME`");
        };
        if !is_written_name(name) {
            return Err("its name is not 1 to 63 of a-z A-Z 0-9 - _ . :");
        }
        name.clone_into(&mut new.name);
        if let Some(last) = words.next() {
            new.posture = Posture::after(last.parse().map_err(|_| "its last step is unknown")?);
        }
        Ok(new)
    }

    /// Whether it is still connected. Answers that have come late are dropped.
    pub fn is_there(&mut self) -> bool {
        while !self.is_gone && self.read_line(Instant::now()).is_ok() {
            match self.owed.checked_sub(1) {
                Some(owed) => self.owed = owed,
                None => self.drop_connection("it has answered without a call"),
            }
        }
        !self.is_gone
    }

    /// Lets it work again on its own, if it does not work. Nothing waits for that.
    pub fn catch_up(&mut self, suspension: u64) {
        let call = GuestOrder {
            vm: "-".into(),
            suspension,
            step: Step::Cancel,
            table: Default::default(),
        };
        for step in way(self.posture, Step::Cancel) {
            self.send(*step, &call, Instant::now());
        }
    }

    /// Takes it through a step; its address after `reopen`.
    pub fn call(&mut self, call: &GuestOrder, limit: Duration) -> Result<String, String> {
        let end = Instant::now() + limit;
        // One that hangs finds all calls when it wakes up, and is not waited for again.
        let hangs = self.is_there() && self.owed > 0;
        let steps = way(self.posture, call.step);
        steps.iter().for_each(|step| self.send(*step, call, end));
        if hangs {
            return Err(format!("{self} has not answered an earlier step"));
        }
        let mut result = Ok(String::new());
        for _ in steps {
            let line = match (self.read_line(end), self.fault) {
                (Ok(line), _) => line,
                (Err(Silence::Late), _) => {
                    return Err(format!("{self} did not answer within {} s", limit.as_secs()));
                }
                // The application still runs, and would work without its peers.
                (Err(Silence::Gone), Some(why)) => {
                    return Err(format!("{self} is disconnected: {why}"));
                }
                // Later on it would only hold up the others: it has no device open, and no address.
                (Err(Silence::Gone), None) if call.step > Step::Suspend => return Ok(String::new()),
                (Err(Silence::Gone), None) => return Err(format!("{self} has gone")),
            };
            self.owed -= 1;
            result = result.and(match line.split_once(' ').unwrap_or((&line, "")) {
                ("done", address) => Ok(address.to_owned()),
                ("failed", "") => Err(format!("{self} failed without a message")),
                ("failed", why) => Err(format!("{self} says: {why}")),
                _ => Err(format!("{self} answers neither `done` nor `failed`: {line}")),
            });
        }
        result
    }

    fn send(&mut self, step: Step, call: &GuestOrder, end: Instant) {
        // An address that it makes only now is in no table.
        let is_known = self.posture == Posture::Reopened && self.owed == 0 && step == Step::Resume;
        let table =
            if is_known { addresses::lines_for(&self.name, &call.table) } else { String::new() };
        let vm = Some(call.vm.as_str()).filter(|vm| addresses::is_word(vm)).unwrap_or("-");
        let text = format!("{step} {} {vm} {}\n{table}", call.suspension, table.lines().count());
        (self.posture, self.owed) = (Posture::after(step), self.owed + 1);
        let mut rest = text.as_bytes();
        while !rest.is_empty() && !self.is_gone {
            let mut stream = self.stream.get_ref();
            match stream.set_write_timeout(Some(left(end))).and_then(|()| stream.write(rest)) {
                Ok(written) if written == rest.len() || Instant::now() < end => {
                    rest = &rest[written..]
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() != ErrorKind::WouldBlock => self.is_gone = true,
                _ => self.drop_connection("it does not read"),
            }
        }
    }

    fn read_line(&mut self, end: Instant) -> Result<String, Silence> {
        while !self.is_gone {
            let _ = self.stream.get_ref().set_read_timeout(Some(left(end)));
            let read = self.stream.fill_buf().map(<[u8]>::len);
            match read {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(Silence::Late),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => self.is_gone = true,
                // No more than has arrived: the time limit is for the whole line.
                Ok(there) => {
                    drop(self.stream.by_ref().take(there as u64).read_until(b'\n', &mut self.line))
                }
            }
            if self.line.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                return Ok(String::from_utf8_lossy(&line).trim_end().to_owned());
            }
            if self.line.len() > LINE_MAX {
                self.drop_connection("its line is too long");
            }
        }
        Err(Silence::Gone)
    }

    /// The application can join again, and say how far it is.
    fn drop_connection(&mut self, why: &'static str) {
        log(format_args!("{self} is disconnected: {why}"));
        let _ = self.stream.get_ref().shutdown(Shutdown::Both);
        (self.is_gone, self.fault) = (true, Some(why));
    }
}

impl fmt::Display for Application {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the application {}", self.name)
    }
}

fn left(end: Instant) -> Duration {
    end.saturating_duration_since(Instant::now()).max(MOMENT)
}

/// The calls that take an application from its posture through a step of its guest.
const fn way(from: Posture, step: Step) -> &'static [Step] {
    use {Posture as P, Step as S};
    match (step, from) {
        (S::Prepare, P::Working) => &[S::Prepare],
        (S::Suspend, P::Working | P::Suspended) => &[S::Suspend],
        (S::Close, P::Working) => &[S::Suspend, S::Close],
        (S::Close, _) => &[S::Close],
        (S::Reopen, P::Working) => &[S::Suspend, S::Close, S::Reopen],
        (S::Reopen, P::Suspended | P::Reopened) => &[S::Close, S::Reopen],
        (S::Reopen, P::Closed) => &[S::Reopen],
        (S::Resume | S::Cancel, P::Suspended) => &[S::Cancel],
        (S::Resume | S::Cancel, P::Closed) => &[S::Reopen, S::Resume],
        (S::Resume | S::Cancel, P::Reopened) => &[S::Resume],
        (S::Prepare | S::Suspend, _) | (S::Resume | S::Cancel, P::Working) => &[],
    }
}

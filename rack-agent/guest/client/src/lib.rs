//! Lets an application in a guest take part in suspensions of its group, through the socket of
//! `rackferry-guest`. The steps and what they ask for are in docs/api/guest.md.
//!
//! ```no_run
//! use rackferry_group::{Group, Step};
//!
//! let mut group = Group::new("solver")?;
//! loop {
//!     let call = group.wait();
//!     match call.step {
//!         Step::Reopen => group.done("how the others reach this process"),
//!         _ => group.done(""),
//!     }
//! }
//! # Ok::<(), std::io::Error>(())
//! ```

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// Where the daemon listens, unless `RACKFERRY_GUEST_SOCKET` names another place.
pub const SOCKET: &str = "/run/rackferry-guest/socket";
/// Between two attempts of [`Group::wait`] to reach the daemon.
const RETRY: Duration = Duration::from_millis(200);

/// What an application is to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Say whether it could be suspended. Nothing may follow.
    Prepare,
    /// Send nothing new, and wait until everything that was sent has arrived. Go on receiving.
    Suspend,
    /// Close the devices.
    Close,
    /// Open the devices again, and answer with the new address.
    Reopen,
    /// Connect to the addresses of the table, and work again.
    Resume,
    /// Work again with the old connections.
    Cancel,
}

const WORDS: [(Step, &str); 6] = [
    (Step::Prepare, "prepare"),
    (Step::Suspend, "suspend"),
    (Step::Close, "close"),
    (Step::Reopen, "reopen"),
    (Step::Resume, "resume"),
    (Step::Cancel, "cancel"),
];

/// A call of the daemon. It must be answered by [`Group::done`] or [`Group::failed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// What to do.
    pub step: Step,
    /// The number of the suspension.
    pub suspension: u64,
    /// The name of this VM, or `-` if the daemon does not know it.
    pub vm: String,
    /// With [`Step::Resume`]: VM and address of each participant of the same name, this one too.
    /// Peers may be missing, or all.
    pub table: Vec<(String, String)>,
}

/// An application's connection to the daemon. It is made when the daemon is there, and again when
/// that has restarted.
#[derive(Debug)]
pub struct Group {
    name: String,
    socket: PathBuf,
    stream: Option<UnixStream>,
    received: Vec<u8>,
    /// The step of the last call: a new daemon goes on from there.
    last: &'static str,
    owes_answer: bool,
}

impl Group {
    /// Joins under a name that is the same in all guests.
    ///
    /// # Errors
    /// The name is not 1 to 63 of `a-z A-Z 0-9 - _ . :` with a letter or digit first, or this user
    /// may not use the socket.
    pub fn new(name: &str) -> io::Result<Self> {
        Self::at(std::env::var_os("RACKFERRY_GUEST_SOCKET").unwrap_or_else(|| SOCKET.into()), name)
    }

    /// Like [`Group::new`], with another socket.
    pub fn at(socket: impl Into<PathBuf>, name: &str) -> io::Result<Self> {
        let is_inner = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
        if name.len() > 63
            || !name.starts_with(char::is_alphanumeric)
            || !name.chars().all(is_inner)
        {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                format!("{name:?} is no name of an application"),
            ));
        }
        let name = name.to_owned();
        let socket = socket.into();
        let mut group =
            Self { name, socket, stream: None, received: Vec::new(), last: "", owes_answer: false };
        match group.connect() {
            Err(error)
                if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) =>
            {
                Err(error)
            }
            _ => Ok(group),
        }
    }

    /// What to poll for reading once [`Group::next_call`] has nothing. Ask before each poll: it
    /// changes, and there is none while a call is unanswered or the daemon is away. So call
    /// [`Group::next_call`] at least once a second.
    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.stream.as_ref().filter(|_| !self.owes_answer).map(AsFd::as_fd)
    }

    /// The next call, if there is one and the last one is answered. It does not wait.
    pub fn next_call(&mut self) -> Option<Call> {
        self.receive(false)
    }

    /// Waits for the next call.
    ///
    /// # Panics
    /// The last one is not answered.
    pub fn wait(&mut self) -> Call {
        assert!(!self.owes_answer, "the last call is not answered");
        loop {
            match self.receive(true) {
                Some(call) => return call,
                None => std::thread::sleep(RETRY),
            }
        }
    }

    /// The step is done. `address` counts after [`Step::Reopen`] only.
    pub fn done(&mut self, address: &str) {
        self.answer("done", address);
    }

    /// The step has failed. The daemon goes on as if it were made.
    pub fn failed(&mut self, why: &str) {
        self.answer("failed", why);
    }

    fn answer(&mut self, word: &str, text: &str) {
        if !std::mem::take(&mut self.owes_answer) {
            return;
        }
        let line = format!("{word} {}\n", text.replace('\n', " "));
        self.stream = self.stream.take().filter(|mut stream: &UnixStream| {
            stream.set_nonblocking(false).and_then(|()| stream.write_all(line.as_bytes())).is_ok()
        });
    }

    fn connect(&mut self) -> io::Result<()> {
        self.received.clear();
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.write_all(format!("join {} {}\n", self.name, self.last).as_bytes())?;
        self.stream = Some(stream);
        Ok(())
    }

    fn receive(&mut self, waits: bool) -> Option<Call> {
        let mut buffer = [0; 16 << 10];
        while !self.owes_answer {
            if self.stream.is_none() {
                self.connect().ok()?;
            }
            if let Some((length, call)) = parse(&self.received) {
                self.received.drain(..length);
                self.owes_answer = true;
                let Some((call, word)) = call else {
                    self.failed("it does not know this step");
                    continue;
                };
                self.last = word;
                return Some(call);
            }
            let stream = self.stream.as_mut()?;
            match stream.set_nonblocking(!waits).and_then(|()| stream.read(&mut buffer)) {
                Ok(read @ 1..) => self.received.extend(&buffer[..read]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Ok(0) | Err(_) => {
                    self.stream = None;
                    break;
                }
            }
        }
        None
    }
}

/// The length of the first call, if it is whole; and the call with the word of its step, if it is
/// understood.
fn parse(received: &[u8]) -> Option<(usize, Option<(Call, &'static str)>)> {
    let mut length = 0;
    let mut lines = received.split_inclusive(|byte| *byte == b'\n').map_while(|line| {
        length += line.len();
        line.strip_suffix(b"\n").map(String::from_utf8_lossy)
    });
    let head = lines.next()?;
    let mut words = head.split(' ');
    let [word, suspension, vm, count] = [(); 4].map(|()| words.next().unwrap_or_default());
    let mut table = Vec::new();
    for _ in 0..count.parse().unwrap_or(0_usize) {
        let line = lines.next()?;
        table.extend(line.split_once(' ').map(|(vm, address)| (vm.to_owned(), address.to_owned())));
    }
    let known = WORDS.into_iter().find(|(_, known)| *known == word).zip(suspension.parse().ok());
    let call = known.map(|((step, word), suspension)| {
        (Call { step, suspension, vm: vm.to_owned(), table }, word)
    });
    Some((length, call))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_taken_when_it_is_whole() {
        let text = b"resume 7 a 2 later\na x y\nb z\n";
        (0..text.len()).for_each(|cut| assert_eq!(parse(&text[..cut]), None));
        let (length, call) = parse(&[text, &b"prepare"[..]].concat()).unwrap();
        let table =
            [("a", "x y"), ("b", "z")].map(|(vm, at)| (vm.to_owned(), at.to_owned())).into();
        let expected = Call { step: Step::Resume, suspension: 7, vm: "a".to_owned(), table };
        assert_eq!((length, call), (text.len(), Some((expected, "resume"))));
        assert_eq!(parse(b"dance 7 a 1\na x\n"), Some((16, None)));
    }
}

//! Clients outside the real guests. Each keeps one connection and checks every answer.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use rackferry_test_support::Wait;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use serde::Serialize;

use super::data::{Data, FILES, ORDERS, Random, SESSIONS};
use super::pace::{CLIENTS, Pace};
use super::{Guest, Role};
use crate::lab::{Lab, netns, topology};
use crate::procs::Process;

const ANSWER_WAIT: Duration = Duration::from_secs(180);
/// Between the requests of the client that every guest has.
const PAUSE: Duration = Duration::from_millis(200);
/// Transactions per second of pgbench. All loads are small: eight emulated guests share two CPUs.
const TRANSACTIONS: &str = "--rate=10";
/// Prepares the database for a paced load.
const WARM_UP: &str = include_str!("../../real/tpcb.sql");
/// pgbench's script of that load, at scale 2.
const SCRIPT: &str = r"\set a random(1, 200000)
\set b random(1, 2)
\set t random(1, 20)
\set d random(-5000, 5000)
select tpcb(:a, :b, :t, :d);
";
/// True unless a transaction of pgbench was lost in part.
const BALANCED: &str = "select (select sum(bbalance) from pgbench_branches) = all (select \
    sum(tbalance) from pgbench_tellers union select coalesce(sum(delta), 0) from pgbench_history);";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Load {
    /// Five small requests per second.
    Idle,
    /// Besides: pgbench, writes to Redis, downloads, or builds.
    Loaded,
    /// Small requests 10 ms apart, to measure their latency. PostgreSQL flushes its disk for each.
    Frequent,
}

/// What the clients have seen.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Answers {
    pub checked: u64,
    /// Wrong answers, lost connections and time-outs. Each ends its client.
    pub errors: Vec<String>,
    /// Of each guest, the longest wait for an answer to a small request.
    pub longest_waits_ms: Vec<f64>,
    /// The waits of all small requests, each with its end.
    #[serde(skip)]
    pub waits_ms: Vec<(f64, SystemTime)>,
}

/// A connection to a guest's service.
pub(super) struct Client {
    guest: Guest,
    data: Data,
    random: Random,
    socket: BufReader<File>,
    /// The last value of the counter that this client raises in the guest.
    counter: Option<u64>,
    _psql: Option<Process>,
}

/// A client program of the guest's own PostgreSQL.
pub(super) fn postgres(guest: &Guest, program: &str) -> Command {
    let mut command = Command::new("chroot");
    command.arg(guest.level.folder().join("root"));
    command.arg(format!("/usr/lib/postgresql/15/bin/{program}"));
    command.args(["--username=postgres", &format!("--host={}", guest.address())]);
    command.env("PGSSLMODE", "disable").env("PGDATABASE", "postgres");
    command
}

impl Client {
    /// Connects, and checks a first answer.
    pub fn connect(lab: &Lab, guest: &Guest) -> Result<Self> {
        let namespace = topology::management(lab.prefix());
        let tcp = |port| -> Result<OwnedFd> {
            let stream =
                netns::inside(&namespace, || TcpStream::connect((guest.address(), port)))??;
            stream.set_nodelay(true)?;
            Ok(stream.into())
        };
        let mut psql = None;
        let socket = match guest.role {
            Role::Redis => tcp(6379)?,
            Role::Web => tcp(80)?,
            Role::Build => tcp(7000)?,
            Role::Postgres => {
                // Fails sooner than psql while the guest boots.
                tcp(5432)?;
                let (ours, theirs) = UnixStream::pair()?;
                let end = || theirs.try_clone().map(OwnedFd::from);
                let mut command = postgres(guest, "psql");
                command.arg("-AqtX").stdin(end()?).stdout(end()?).stderr(end()?);
                psql = Some(Process::start(lab.prefix(), &namespace, "psql", &mut command)?);
                ours.into()
            }
        };
        set_socket_timeout(&socket, Timeout::Recv, Some(ANSWER_WAIT))?;
        let mut client = Self::over(guest, socket, psql);
        client.small_request().with_context(|| guest.name)?;
        Ok(client)
    }

    fn over(guest: &Guest, socket: OwnedFd, psql: Option<Process>) -> Self {
        Self {
            guest: *guest,
            data: Data::of(guest),
            random: Random(guest.number.into()),
            socket: BufReader::new(socket.into()),
            counter: None,
            _psql: psql,
        }
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        let bytes = self.socket.read_line(&mut line).context("no answer")?;
        ensure!(bytes > 0, "the connection has ended");
        Ok(line.trim_end().to_owned())
    }

    /// The first line of the answer.
    pub fn ask(&mut self, request: &str) -> Result<String> {
        self.socket.get_mut().write_all(format!("{request}\n").as_bytes())?;
        self.line()
    }

    fn counted(&mut self, answer: &str) -> Result<()> {
        let value = answer.trim_start_matches(':').parse().with_context(|| answer.to_owned())?;
        self.counter.replace(value).map_or(Ok(()), |last| same(value, last + 1))
    }

    fn small_request(&mut self) -> Result<()> {
        match self.guest.role {
            Role::Postgres => {
                let id = self.random.below(ORDERS);
                let answer = self.ask(&format!(
                    "update requests set n = n + 1 returning n, (select note from orders where id = {id});"
                ))?;
                let (counter, note) = answer.split_once('|').with_context(|| answer.clone())?;
                self.counted(counter)?;
                same(note, &self.data.order(id))
            }
            Role::Redis => {
                let id = self.random.below(SESSIONS);
                let counter = self.ask(&format!("INCR requests\nGET session:{id}"))?;
                self.counted(&counter)?;
                let session = self.data.session(id);
                same(self.line()?, format!("${}", session.len()))?;
                same(self.line()?, session)
            }
            Role::Web => self.download(),
            Role::Build => self.ask("count").and_then(|counter| self.counted(&counter)),
        }
    }

    fn download(&mut self) -> Result<()> {
        let number = self.random.below(FILES);
        let status = self.ask(&format!("GET /{number} HTTP/1.1\r\nHost: web\r\n\r"))?;
        same(status.as_str(), "HTTP/1.1 200 OK")?;
        while !self.line()?.is_empty() {}
        let file = self.data.file(number);
        let mut body = vec![0; file.len()];
        self.socket.read_exact(&mut body)?;
        ensure!(body == file, "the file {number} differs");
        Ok(())
    }

    /// One request of the load, and the pause after it.
    pub fn load(&mut self) -> Result<Duration> {
        let pause_ms = match self.guest.role {
            Role::Postgres => same(self.ask(BALANCED)?.as_str(), "t").map(|()| 1000)?,
            Role::Redis => self.write_cart().map(|()| 10)?,
            Role::Web => self.download().map(|()| 40)?,
            Role::Build => {
                let number = self.random.below(1 << 30);
                let printed = self.ask(&format!("build {number}"))?;
                same(printed, (number * number).to_string()).map(|()| 4000)?
            }
        };
        Ok(Duration::from_millis(pause_ms))
    }

    /// Sums of all that PostgreSQL has committed, apart from the counter.
    pub fn sums(&mut self) -> Result<String> {
        self.ask(
            "select (select count(*) from pgbench_history), (select sum(abalance) from \
             pgbench_accounts), (select sum(hashtext(note)) from orders);",
        )
    }

    /// Fails unless its first request has followed the last one of an earlier client.
    pub fn follows(&self, earlier: &Self) -> Result<()> {
        same(self.counter, earlier.counter.map(|last| last + 1))
    }

    /// Appends to one of many values, and compares the whole of it.
    fn write_cart(&mut self) -> Result<()> {
        let id = self.random.below(10_000);
        let item = self.data.order(id);
        let length = self.ask(&format!("APPEND cart:{id} '{item}'\nGET cart:{id}"))?;
        same(self.line()?, length.replace(':', "$"))?;
        let cart = self.line()?;
        same(&cart, &item.repeat((cart.len() / item.len()).max(1)))
    }
}

fn same<T: PartialEq + std::fmt::Debug>(answer: T, expected: T) -> Result<()> {
    ensure!(answer == expected, "the answer is {answer:?}, not {expected:?}");
    Ok(())
}

/// The running clients of some guests.
pub struct Clients<'a> {
    lab: &'a Lab,
    stop: Arc<AtomicBool>,
    answers: Arc<Mutex<Answers>>,
    threads: Vec<JoinHandle<()>>,
    pgbench: Vec<(String, Process)>,
}

impl<'a> Clients<'a> {
    pub fn start(lab: &'a Lab, guests: &[Guest], load: Load) -> Result<Self> {
        Self::paced(lab, guests, load, None)
    }

    /// A pace replaces the small rates of [`Load::Loaded`].
    pub fn paced(lab: &'a Lab, guests: &[Guest], load: Load, pace: Option<&Pace>) -> Result<Self> {
        let answers = Answers { longest_waits_ms: vec![0.0; guests.len()], ..Answers::default() };
        let mut clients = Self {
            lab,
            stop: Arc::default(),
            answers: Arc::new(Mutex::new(answers)),
            threads: Vec::new(),
            pgbench: Vec::new(),
        };
        for (index, guest) in guests.iter().enumerate() {
            // A restored guest may answer ARP too late while agents hash its images.
            Wait::within(ANSWER_WAIT).every_ms(200).retry(|| Client::connect(lab, guest))?;
            // First: each connection raises the guest's counter.
            if load == Load::Loaded {
                clients.load(guest, pace)?;
            }
            let pause = if load == Load::Frequent { PAUSE / 20 } else { PAUSE };
            let request = move |client: &mut Client| client.small_request().map(|()| pause);
            clients.repeat(Client::connect(lab, guest)?, Some(index), request);
        }
        Ok(clients)
    }

    fn load(&mut self, guest: &Guest, pace: Option<&Pace>) -> Result<()> {
        let mut client = Client::connect(self.lab, guest)?;
        if pace.is_some() && guest.role == Role::Postgres {
            same(client.ask(WARM_UP)?.as_str(), "t")?;
        }
        match (pace.cloned(), guest.role) {
            (None, _) => self.repeat(client, None, Client::load),
            // The sums would be much of the load, so only the first and the last request check them.
            (Some(_), Role::Postgres) => {
                self.repeat(client, None, |client| client.load().map(|_| Duration::MAX))
            }
            (Some(pace), _) => {
                self.repeat(client, None, move |client| client.load().map(|_| pace.count()))
            }
        }
        if guest.role != Role::Postgres {
            return Ok(());
        }
        let name = format!("pgbench-{}", guest.name);
        let namespace = topology::management(self.lab.prefix());
        let mut command = postgres(guest, "pgbench");
        command.args(["--no-vacuum", "--time=86400", "--protocol=prepared"]);
        match pace.map(|pace| pace.relay(&namespace, guest)).transpose()? {
            Some(port) => command.env("PGOPTIONS", "-c synchronous_commit=off").args([
                "--file=-",
                "--host=127.0.0.1",
                &format!("--port={port}"),
                &format!("--client={CLIENTS}"),
            ]),
            None => command.arg(TRANSACTIONS),
        };
        let (input, mut script) = std::io::pipe()?;
        script.write_all(SCRIPT.as_bytes())?;
        let process = self.lab.spawn_with_input(&namespace, &name, command.stdin(input))?;
        self.pgbench.push((name, process));
        Ok(())
    }

    /// `timed`: where its waits are recorded.
    fn repeat(
        &mut self,
        mut client: Client,
        timed: Option<usize>,
        request: impl Fn(&mut Client) -> Result<Duration> + Send + 'static,
    ) {
        let stop = self.stop.clone();
        let answers = self.answers.clone();
        self.threads.push(thread::spawn(move || {
            loop {
                // The last request begins after the migrations, whatever the pause.
                let is_last = stop.load(Ordering::Relaxed);
                let start = Instant::now();
                let result = request(&mut client);
                let mut answers = answers.lock().unwrap_or_else(PoisonError::into_inner);
                if let Some(index) = timed {
                    let wait = start.elapsed().as_secs_f64() * 1e3;
                    answers.waits_ms.push((wait, SystemTime::now()));
                    let longest = &mut answers.longest_waits_ms[index];
                    *longest = longest.max(wait);
                }
                let pause = match result {
                    Ok(pause) => pause,
                    Err(why) => {
                        return answers.errors.push(format!("{}: {why:#}", client.guest.name));
                    }
                };
                answers.checked += 1;
                drop(answers);
                if is_last {
                    return;
                }
                thread::park_timeout(pause);
            }
        }));
    }

    /// Counts answers and waits from now on. Errors stay.
    pub fn begin(&self) {
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        answers.checked = 0;
        answers.waits_ms.clear();
        answers.longest_waits_ms.fill(0.0);
    }

    /// The waits for small requests since [`Clients::begin`], or since the last call.
    pub fn take_waits_ms(&self) -> Vec<f64> {
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        answers.waits_ms.drain(..).map(|(wait, _)| wait).collect()
    }

    pub fn finish(mut self) -> Result<Answers> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.iter().for_each(|thread| thread.thread().unpark());
        for thread in self.threads.drain(..) {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner).clone();
        for (name, process) in &mut self.pgbench {
            // It ends at its first error.
            if process.ended()?.is_some() {
                answers.errors.push(format!("{name}: {}", self.lab.printed(name)));
            }
        }
        Ok(answers)
    }
}

impl Drop for Clients<'_> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::real::GUESTS;

    #[test]
    fn a_counter_that_falls_back_is_an_error() {
        let guest = *GUESTS.iter().find(|guest| guest.role == Role::Build).unwrap();
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        theirs.write_all(b"7\n8\n8\n").unwrap();
        let mut client = Client::over(&guest, ours.into(), None);
        assert_eq!([(); 3].map(|()| client.small_request().is_ok()), [true, true, false]);
    }
}

//! A client of a guest's counter.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crate::lab::netns;

const CONNECT_WITHIN: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub struct Answer {
    pub at: Instant,
    /// The number of the TCP connection.
    pub connection: u32,
    pub count: u64,
    pub on_disk: u64,
    pub guest_clock: Duration,
    /// Each boot of the guest has another one.
    pub boot: u64,
}

/// Asks until it is dropped.
pub struct Client(Arc<Mutex<Vec<Answer>>>);

impl Client {
    /// It connects again after an error, or after `patience` without an answer.
    pub fn start(
        namespace: &str,
        address: SocketAddr,
        patience: Duration,
        pause: Duration,
    ) -> Self {
        let (client, namespace) = (Self(Arc::default()), netns::path(namespace));
        let answers = Arc::downgrade(&client.0);
        thread::spawn(move || {
            netns::enter(&namespace).expect("the lab is up");
            for connection in (0..).take_while(|_| answers.strong_count() > 0) {
                // The next answer shows that the connection is a new one.
                let _ = ask(address, patience, pause, connection, &answers);
                thread::sleep(pause);
            }
        });
        client
    }

    pub fn answers(&self) -> Vec<Answer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The last answer before a moment, and all after it.
    pub fn since(&self, moment: Instant) -> Vec<Answer> {
        let mut all = self.answers();
        all.split_off(all.partition_point(|answer| answer.at < moment).saturating_sub(1))
    }
}

fn ask(
    address: SocketAddr,
    patience: Duration,
    pause: Duration,
    connection: u32,
    answers: &Weak<Mutex<Vec<Answer>>>,
) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, CONNECT_WITHIN)?;
    stream.set_read_timeout(Some(patience))?;
    loop {
        let mut words = [[0; 8]; 4];
        stream.write_all(b"?")?;
        stream.read_exact(words.as_flattened_mut())?;
        let [count, on_disk, clock, boot] = words.map(u64::from_le_bytes);
        let (at, guest_clock) = (Instant::now(), Duration::from_micros(clock));
        let Some(answers) = answers.upgrade() else { return Ok(()) };
        let answer = Answer { at, connection, count, on_disk, guest_clock, boot };
        answers.lock().unwrap_or_else(PoisonError::into_inner).push(answer);
        thread::sleep(pause);
    }
}

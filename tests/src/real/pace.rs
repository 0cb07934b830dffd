//! A load whose rate can change while its connections stay.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;

use super::Guest;
use crate::lab::netns;

/// Connections that share a paced load.
pub(super) const CLIENTS: usize = 2;
/// PostgreSQL's last message of a transaction: ready for a query, and idle.
const IDLE: &[u8] = b"Z\0\0\0\x05I";

/// Spaces transactions evenly, and counts them. What a slow guest misses is not made up for.
#[derive(Clone)]
pub struct Pace(Arc<Mutex<State>>);

struct State {
    rate: f64,
    last_turn: Instant,
    ends: Vec<SystemTime>,
}

impl Pace {
    pub fn per_second(rate: f64) -> Self {
        Self(Arc::new(Mutex::new(State { rate, last_turn: Instant::now(), ends: Vec::new() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn offered(&self) -> f64 {
        self.state().rate
    }

    pub fn offer(&self, rate: f64) {
        self.state().rate = rate;
    }

    /// Transactions per second in the time before a moment, but no more than are offered now.
    pub fn achieved(&self, time: Duration, until: SystemTime) -> f64 {
        let state = self.state();
        let count = state.ends.iter().filter(|end| (until - time..until).contains(*end)).count();
        state.rate.min(count as f64 / time.as_secs_f64())
    }

    /// Counts a transaction. Returns the pause before its client's next one.
    pub(super) fn count(&self) -> Duration {
        let (mut state, now) = (self.state(), Instant::now());
        state.ends.push(SystemTime::now());
        state.last_turn = now.max(state.last_turn + Duration::from_secs_f64(state.rate.recip()));
        state.last_turn - now
    }

    /// A local port for pgbench, whose own rate is fixed: it leads to the guest, and holds back the
    /// last answer of each transaction.
    pub(super) fn relay(&self, namespace: &str, guest: &Guest) -> Result<u16> {
        let (pace, server) = (self.clone(), (guest.address(), 5432));
        netns::inside(namespace, move || -> Result<u16> {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            let port = listener.local_addr()?.port();
            // An error closes a connection, which pgbench reports.
            thread::spawn(move || -> io::Result<()> {
                // Its first connection carries no load.
                for client in listener.incoming().take(1 + CLIENTS) {
                    let (client, server) = (client?, TcpStream::connect(server)?);
                    forward(client.try_clone()?, server.try_clone()?, None);
                    forward(server, client, Some(pace.clone()));
                }
                Ok(())
            });
            Ok(port)
        })?
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, pace: Option<Pace>) {
    thread::spawn(move || {
        to.set_nodelay(true)?;
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if let Some(pace) = pace.as_ref().filter(|_| buffer[..length].ends_with(IDLE)) {
                thread::sleep(pace.count());
            }
            to.write_all(&buffer[..length])?;
        }
        to.shutdown(Shutdown::Both)
    });
}

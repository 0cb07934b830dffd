//! PostgreSQL in a lean guest, and its clients outside.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use crate::procs::{Frozen, Process};
use crate::real::lean::Lean;

const PAUSE: Duration = Duration::from_millis(20);

pub fn create(guest: &Lean) -> Result<()> {
    guest.run(
        "cp -a /var/lib/postgresql/15/main data; pg_checksums --enable --no-sync data; sync",
    )?;
    start(guest)?;
    let script = "pgbench -U postgres -h 127.0.0.1 --initialize --init-steps=dtGvp postgres
        psql -U postgres -h 127.0.0.1 -c 'create extension amcheck; create table ledger (n int primary key)'";
    guest.run(script).map(drop)
}

/// With few buffers, so that they do not hide the disk.
pub fn start(guest: &Lean) -> Result<()> {
    let script = "rm -f data/postmaster.pid
        echo 'host all all samenet trust' >data/pg_hba.conf
        touch data/postgresql.conf data/pg_ident.conf
        setpriv --reuid=postgres --regid=postgres --clear-groups pg_ctl start -D data -t 280 -l data/log \
          -o '-i -k /dev/shm -B 2MB -N 20 --jit=off --min_wal_size=32MB --max_wal_size=32MB \
              --recovery_init_sync_method=syncfs' ||
          { tail data/log; false; }";
    guest.run(script).map(drop)
}

/// Fails unless the disk has every confirmed transaction, no part of one of pgbench, and
/// sound tables and indexes. Gives the numbers of both.
pub fn check(guest: &Lean, clients: &Clients, amcheck_options: &str) -> Result<[u64; 2]> {
    // Their checkpoints would leave an emulated guest little time.
    let _frozen = [Frozen::new(clients.pgbench.pid())?, Frozen::new(clients.psql.pid())?];
    let confirmed = clients.confirmed();
    let answer = guest.run(&format!(
        "export PGUSER=postgres PGHOST=127.0.0.1
         sync; echo 3 >/proc/sys/vm/drop_caches
         pg_amcheck {amcheck_options}
         psql -At -c 'select (select count(*) from ledger where n <= {confirmed}),
           coalesce(sum(delta), 0) = all (select sum(bbalance) from pgbench_branches
             union select sum(tbalance) from pgbench_tellers
             union select sum(abalance) from pgbench_accounts),
           count(*) from pgbench_history'"
    ))?;
    let [found, is_balanced, count] = answer.split('|').collect::<Vec<_>>()[..] else {
        bail!("{answer}")
    };
    ensure!(found == confirmed.to_string(), "{confirmed} were confirmed, and {found} are there");
    ensure!(is_balanced == "t", "a transaction of pgbench is lost in part");
    Ok([confirmed, count.parse()?])
}

/// pgbench, and a client that commits one number after the other. Neither connects again.
pub struct Clients {
    ledger: Arc<Ledger>,
    pgbench: Process,
    psql: Process,
}

#[derive(Default)]
struct Ledger {
    confirmed: AtomicU64,
    longest_wait_ms: AtomicU64,
    error: OnceLock<String>,
}

impl Clients {
    /// Continues after so many confirmed transactions.
    pub fn start(guest: &Lean, confirmed: u64) -> Result<Self> {
        let mut pgbench = Lean::postgres("pgbench");
        pgbench.args([
            "--no-vacuum",
            "--time=86400",
            "--protocol=prepared",
            "--client=2",
            "--rate=10",
        ]);
        let pgbench = guest.lab.spawn_in(&guest.outside(), "pgbench", &mut pgbench)?;
        let (ours, theirs) = UnixStream::pair()?;
        let end = || theirs.try_clone().map(OwnedFd::from);
        let mut psql = Lean::postgres("psql");
        psql.arg("-AtX").stdin(end()?).stdout(end()?).stderr(end()?);
        let psql = Process::start(guest.lab.prefix(), &guest.outside(), "psql", &mut psql)?;
        let ledger = Arc::new(Ledger { confirmed: confirmed.into(), ..Ledger::default() });
        let clients = Self { ledger: ledger.clone(), pgbench, psql };
        thread::spawn(move || {
            ledger.commit(&ours).or_else(|why| ledger.error.set(why.to_string()))
        });
        Ok(clients)
    }

    pub fn confirmed(&self) -> u64 {
        self.ledger.confirmed.load(Relaxed)
    }

    /// Since the last call.
    pub fn longest_wait(&self) -> Duration {
        Duration::from_millis(self.ledger.longest_wait_ms.swap(0, Relaxed))
    }

    /// Fails if one has had an error, or lost its connection.
    pub fn check(&mut self, guest: &Lean) -> Result<()> {
        ensure!(self.pgbench.ended()?.is_none(), "{}", guest.lab.printed("pgbench"));
        self.ledger.error.get().map_or(Ok(()), |why| bail!("{why}"))
    }
}

impl Ledger {
    fn commit(&self, mut psql: &UnixStream) -> Result<()> {
        let (mut answers, first) = (BufReader::new(psql), self.confirmed.load(Relaxed) + 1);
        for number in first..u64::MAX {
            let (sent, mut answer) = (Instant::now(), String::new());
            // An earlier client may have committed it without hearing of that.
            let conflict = if number == first { "on conflict do nothing" } else { "" };
            writeln!(psql, "insert into ledger values ({number}) {conflict};")?;
            answers.read_line(&mut answer)?;
            ensure!(answer.starts_with("INSERT"), "transaction {number}: {answer}");
            self.longest_wait_ms.fetch_max(sent.elapsed().as_millis() as u64, Relaxed);
            self.confirmed.store(number, Relaxed);
            thread::sleep(PAUSE);
        }
        Ok(())
    }
}

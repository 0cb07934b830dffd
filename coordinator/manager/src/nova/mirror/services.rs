//! The compute services, and Nova's clock, which their heartbeats show.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use jiff::{Timestamp, civil::DateTime, tz::Offset};
use rackferry_model::HostName;

use crate::Result;
use crate::nova::{Nova, records::Service};

/// Nova can list only all services or one. An idle coordinator lists all after this time for each.
const REST_PER_SERVICE: Duration = Duration::from_millis(100);

/// One moment by both clocks.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    pub ours: Instant,
    /// Seconds since 1970. Rather too few than too many.
    novas: i64,
}

impl Mark {
    /// The filter for all that has changed since some time before this mark, even if Nova's clock
    /// has been set since.
    pub fn changes(self, overlap: Duration, now: Self) -> String {
        let novas = self.novas.min(now.novas - (now.ours - self.ours).as_secs() as i64);
        let since = Timestamp::from_second((novas - overlap.as_secs() as i64).max(0));
        format!("changes-since={}", since.unwrap_or_default())
    }
}

#[derive(Default)]
pub(super) struct Services {
    pub all: Vec<Service>,
    read: Option<Mark>,
    turn: usize,
}

impl Services {
    pub fn outdate(&mut self) {
        self.read = None;
    }

    /// Nova's names of the hosts that may be these, without those of cells that are down.
    pub fn named(&self, hosts: &BTreeSet<HostName>) -> BTreeSet<String> {
        let label = |name: &str| name.split('.').next().unwrap_or(name).to_ascii_lowercase();
        let labels: BTreeSet<_> = hosts.iter().map(|host| label(host.as_str())).collect();
        let named =
            self.all.iter().filter(|it| !it.is_hidden() && labels.contains(&label(&it.host)));
        named.map(|it| it.host.clone()).collect()
    }

    /// Between two lists it asks for one of these hosts in turn, which soon shows a cell's failure.
    /// Returns the time, and whether it has read all.
    pub fn renew(&mut self, nova: &Nova, hosts: &BTreeSet<HostName>) -> Result<(Mark, bool)> {
        let now = nova.now();
        let rest = REST_PER_SERVICE * self.all.len() as u32;
        let Some(read) = self.read.filter(|read| now < read.ours + rest) else {
            return Ok((self.read(nova)?, true));
        };
        let named = self.named(hosts);
        // A prime, because neighbours are in the same cell.
        self.turn = (self.turn + 7919) % named.len().max(1);
        if let Some(host) = named.iter().nth(self.turn) {
            let state = |all: &[Service]| {
                all.iter()
                    .find(|it| it.host == *host)
                    .map(|it| (it.state(), it.is_up(), it.is_hidden()))
            };
            if state(&nova.services(Some(host.as_str()))?) != state(&self.all) {
                return Ok((self.read(nova)?, true));
            }
        }
        Ok((Mark { ours: now, novas: read.novas + (now - read.ours).as_secs() as i64 }, false))
    }

    pub fn read(&mut self, nova: &Nova) -> Result<Mark> {
        self.all = nova.services(None)?;
        // Conductors stamp heartbeats and servers alike. A `Date` header may be a proxy's.
        let stamp = |it: &Service| {
            let time: DateTime = it.updated_at.as_ref()?.get(..19)?.parse().ok()?;
            Offset::UTC.to_timestamp(time).ok().map(Timestamp::as_second)
        };
        let mut up: Vec<_> = self.all.iter().filter(|it| it.is_up()).filter_map(stamp).collect();
        up.sort_unstable();
        let middle = up.get(up.len().saturating_sub(1) / 2).copied();
        let novas = middle.or_else(|| self.all.iter().filter_map(stamp).max()).unwrap_or(0);
        Ok(*self.read.insert(Mark { ours: nova.now(), novas }))
    }
}

//! A copy of Nova's records of the hosts with agents, kept by asking for changes (decision 107).
//!
//! Invariants:
//! 1. A host whose servers were not read, or whose cell is down, is listed as down.
//! 2. A server leaves a host only if Nova says so. Nova's lists pass over silent cells.
//! 3. A list that fails moves no mark, and keeps the hosts that it has read.

mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rackferry_model::manager::{ListScope, Listing, ManagedHostState, ManagerError::Refused};

use self::services::{Mark, Services};
use super::Nova;
use super::pages::{MOVES, PAGE, SERVERS};
use super::records::{Migration, OPEN, Server, Service};
use crate::Result;

/// Nova stamps a change before it commits it, and its hosts' clocks differ.
const OVERLAP: Duration = Duration::from_secs(20);
/// A review asks again for all changes since the last one, with a longer overlap.
const REVIEW_EVERY: Duration = Duration::from_secs(60);
const REVIEW_OVERLAP: Duration = Duration::from_secs(120);
/// Some changes have no stamp. So hosts are read again in turn, at this rate and age.
const AUDIT_BYTES_PER_SECOND: usize = 5000;
const AUDIT_AGE: Duration = Duration::from_secs(120);
/// After such a pause another coordinator has led.
const KEPT: Duration = Duration::from_secs(600);
/// Hosts that are read at a time.
const READERS: usize = 4;
/// A list outlasts so many servers that Nova fails to show.
const FAILURES: usize = 2;

/// What other calls have learned or changed since the last list began.
#[derive(Default)]
pub(super) struct Outdated {
    pub services: bool,
    pub servers: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct Mirror {
    services: Services,
    /// Hosts whose servers are known, and when they were read.
    read: BTreeMap<String, Instant>,
    /// Those on these hosts, and those that move from or to them.
    servers: BTreeMap<String, Server>,
    /// Servers to ask for, unless a list shows them first.
    doubted: BTreeSet<String>,
    /// The cloud's open migrations, by UUID.
    moves: Option<BTreeMap<String, Migration>>,
    /// The marks of the last list and the last review.
    marks: Option<(Mark, Mark)>,
    /// Hosts of cells that are down.
    hidden: BTreeSet<String>,
    /// Nova ignores the filter by host, as it does without an admin's policy.
    is_unfiltered: bool,
    next_audit: Option<Instant>,
    used: Option<Instant>,
}

impl Mirror {
    pub fn list(&mut self, nova: &Nova, scope: &ListScope) -> Result<Listing> {
        if self.used.is_some_and(|used| nova.now() > used + KEPT) {
            *self = Self::default();
        }
        let outdated = std::mem::take(&mut *nova.outdated.lock());
        self.doubted.extend(outdated.servers);
        if outdated.services || scope.is_thorough {
            self.services.outdate();
        }
        let renewed = self.renew(nova, scope).inspect_err(|_| self.services.outdate());
        self.used = Some(nova.now());
        renewed.map(|()| self.listing(scope))
    }

    fn renew(&mut self, nova: &Nova, scope: &ListScope) -> Result<()> {
        let (now, knows_cells) = self.services.renew(nova, &scope.hosts)?;
        let (listed, reviewed) = *self.marks.get_or_insert((now, now));
        let reviews = scope.is_thorough || knows_cells && now.ours >= reviewed.ours + REVIEW_EVERY;
        let changes = match reviews {
            true => reviewed.changes(REVIEW_OVERLAP, now),
            false => listed.changes(OVERLAP, now),
        };
        let sources = self.services.named(&scope.sources);
        self.read.retain(|host, _| !sources.contains(host));
        self.read_missing_hosts(nova, scope)?;
        self.audit(nova, scope.is_thorough.then_some(now.ours))?;
        // After the hosts: a server may have moved from one that was read later to an earlier one.
        let changed = nova.pages(&SERVERS, &changes, self.servers.len() + 1)?;
        if !changed.is_whole {
            // The cloud has more changes than these hosts have servers.
            self.servers.retain(|_, it| is_on(&self.read, it));
            self.read.clear();
        }
        changed.items.into_iter().for_each(|server| self.put(server));
        self.read_missing_hosts(nova, scope)?;
        self.follow_moves(nova, &changes)?;
        self.settle_doubts(nova)?;
        let moving: BTreeSet<String> = self.our_moves().into_keys().cloned().collect();
        self.servers.retain(|id, it| is_on(&self.read, it) || moving.contains(id));
        self.marks = Some((now, if reviews { now } else { reviewed }));
        Ok(())
    }

    /// Forgets hosts that have lost their agents or cells, and returns those that are to be read.
    fn follow_services(&mut self, scope: &ListScope) -> Vec<String> {
        let hidden = self.services.all.iter().filter(|it| it.is_hidden());
        let hidden = hidden.map(|it| it.host.clone()).collect();
        self.moves.take_if(|_| !self.hidden.is_subset(&hidden));
        self.hidden = hidden;
        let ours = self.services.named(&scope.hosts);
        self.read.retain(|host, _| ours.contains(host));
        ours.into_iter().filter(|host| !self.read.contains_key(host)).collect()
    }

    fn read_missing_hosts(&mut self, nova: &Nova, scope: &ListScope) -> Result<()> {
        let missing = self.follow_services(scope);
        for hosts in missing.chunks(READERS) {
            if self.is_unfiltered {
                let all: Vec<Server> = nova.pages(&SERVERS, "deleted=false", usize::MAX)?.items;
                missing.iter().try_for_each(|host| self.put_host(host, &all, nova.now()))?;
                break;
            }
            let answers: Vec<_> = std::thread::scope(|threads| {
                let readers: Vec<_> = hosts
                    .iter()
                    .map(|host| threads.spawn(move || nova.servers_of::<Server>(host)))
                    .collect();
                readers.into_iter().map(|it| it.join().expect("a reader does not panic")).collect()
            });
            for (host, answer) in hosts.iter().zip(answers) {
                self.put_host(host, &answer?.items, nova.now())?;
            }
        }
        if !missing.is_empty() {
            // A cell may have failed meanwhile, so that its hosts only seemed empty.
            self.services.read(nova)?;
            self.follow_services(scope);
        }
        Ok(())
    }

    /// A thorough list gives its start. It reads some host, because a list of no changes comes
    /// even while Nova cannot show any server.
    fn audit(&mut self, nova: &Nova, thorough: Option<Instant>) -> Result<()> {
        let now = nova.now();
        let due = self.read.iter().min_by_key(|(_, at)| **at).filter(|(_, at)| {
            Some(**at) < thorough || now >= **at + AUDIT_AGE && Some(now) >= self.next_audit
        });
        let Some(host) = due.map(|(host, _)| host.clone()) else { return Ok(()) };
        let pages = nova.servers_of::<Server>(&host)?;
        let rest = Duration::from_secs((pages.bytes / AUDIT_BYTES_PER_SECOND) as u64);
        self.next_audit = Some(now + rest);
        self.put_host(&host, &pages.items, now)
    }

    fn put_host(&mut self, host: &str, servers: &[Server], now: Instant) -> Result<()> {
        if !servers.is_empty() && servers.iter().all(|it| it.host.is_none()) {
            return Err(Refused(format!(
                "Nova's list of the servers on {host} does not show their host; the credential \
                 needs the admin role, or the policy os-extended-server-attributes"
            )));
        }
        let is_here =
            |it: &Server| it.host.as_ref().is_some_and(|its| its.eq_ignore_ascii_case(host));
        if !self.is_unfiltered && !servers.iter().all(is_here) {
            self.is_unfiltered = true;
            tracing::warn!(
                "Nova ignores the filter by host, so the whole cloud is read; give the credential \
                 the admin role, or the policy servers:allow_all_filters"
            );
        }
        let known = self.servers.values().filter(|it| it.host.as_deref() == Some(host));
        self.doubted.extend(known.map(|it| it.id.clone()));
        self.read.insert(host.to_owned(), now);
        servers.iter().filter(|it| is_here(it)).for_each(|server| self.put(server.clone()));
        Ok(())
    }

    fn put(&mut self, server: Server) {
        self.doubted.remove(&server.id);
        if server.is_hidden() {
            self.lose(&server.id);
        } else {
            self.servers.insert(server.id.clone(), server);
        }
    }

    /// Nova does not show a server, so its host is not known either.
    fn lose(&mut self, id: &str) {
        if let Some(host) = self.servers.remove(id).and_then(|known| known.host) {
            self.read.remove(&host);
            self.services.outdate();
        }
    }

    fn follow_moves(&mut self, nova: &Nova, changes: &str) -> Result<()> {
        let changed = nova.pages(&MOVES, changes, OPEN.len() * PAGE)?;
        let mut records: Vec<Migration> = changed.items;
        if self.moves.is_none() || !changed.is_whole {
            for status in OPEN {
                records.extend(
                    nova.pages::<Migration>(&MOVES, &format!("status={status}"), usize::MAX)?.items,
                );
            }
            self.moves = None;
        }
        let moves = self.moves.get_or_insert_default();
        moves.extend(records.into_iter().map(|it| (it.uuid.clone().unwrap_or_default(), it)));
        moves.retain(|_, it| it.is_open());
        // Records stay open after a crash. Only its server tells whether one is under way.
        let unknown = self.our_moves().into_keys().filter(|id| !self.servers.contains_key(*id));
        let unknown: Vec<String> = unknown.cloned().collect();
        self.doubted.extend(unknown);
        Ok(())
    }

    /// For each server its latest open migration, if that has an end on a known host.
    fn our_moves(&self) -> BTreeMap<&String, &Migration> {
        let mut all: Vec<_> = self.moves.iter().flat_map(BTreeMap::values).collect();
        all.sort_by_key(|it| it.id);
        let mut latest = BTreeMap::new();
        latest.extend(all.into_iter().map(|it| (&it.instance_uuid, it)));
        latest.retain(|_, it| it.ends().any(|host| self.read.contains_key(host)));
        latest
    }

    fn settle_doubts(&mut self, nova: &Nova) -> Result<()> {
        let mut failures = 0;
        while let Some(id) = self.doubted.pop_first() {
            if self.servers.get(&id).is_some_and(|it| !is_on(&self.read, it)) {
                continue;
            }
            match nova.server(&id).inspect_err(|_| self.lose(&id)) {
                Ok(Some(server)) => self.put(server),
                Ok(None) => {
                    self.servers.remove(&id);
                    self.moves
                        .iter_mut()
                        .for_each(|all| all.retain(|_, it| it.instance_uuid != id));
                }
                Err(error) if failures == FAILURES => return Err(error),
                Err(error) => {
                    failures += 1;
                    tracing::warn!(
                        error = error.text(),
                        "a server's hosts are not known to be empty"
                    );
                }
            }
        }
        Ok(())
    }

    fn listing(&self, scope: &ListScope) -> Listing {
        let ours = self.services.named(&scope.hosts);
        let mut hosts: Vec<_> = self.services.all.iter().map(Service::host).collect();
        for host in &mut hosts {
            if ours.contains(host.name.as_str()) && !self.read.contains_key(host.name.as_str()) {
                host.state = ManagedHostState::Down;
            }
        }
        for (id, migration) in self.our_moves() {
            match self.servers.get(id) {
                Some(server) if server.may_have_two_hosts() => migration.occupy(server, &mut hosts),
                Some(_) => {}
                None => migration.occupy(&Server::unknown(id), &mut hosts),
            }
        }
        let servers = self.servers.values().filter(|it| is_on(&self.read, it));
        Listing { hosts, vms: servers.cloned().filter_map(Server::vm).collect() }
    }
}

fn is_on(hosts: &BTreeMap<String, Instant>, server: &Server) -> bool {
    !server.is_deleted() && server.host.as_ref().is_some_and(|host| hosts.contains_key(host))
}

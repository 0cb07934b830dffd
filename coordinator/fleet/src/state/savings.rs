//! Whether a manager's next migration will be deduplicated and limited (decision 187). The
//! manager's settings cannot be read, so its latest migrations stand for the next.

use std::collections::BTreeMap;

use rackferry_model::{Connection, End, HostName, LinkLimit, LinkName, RackName};

use super::State;
use crate::records::{MigrationRecord, Stage, Store, Unsaved};

#[derive(Debug, Default)]
pub(crate) struct Savings {
    /// The source of the site's latest migration, if that saved nothing for a lasting cause.
    latest: Option<(HostName, Unsaved)>,
    /// Why the latest migration from each host saved nothing, if so. It counts while that agent
    /// stays connected.
    of_hosts: BTreeMap<HostName, (Connection, Option<Unsaved>)>,
    /// Migrations that have saved nothing, and that the metrics lack.
    pub(crate) uncounted: u64,
}

impl Savings {
    /// As records say.
    pub(crate) fn new(store: &Store) -> Self {
        let tells = |one: &&MigrationRecord| {
            one.managed.is_some()
                && matches!(one.stage, Stage::Ended { end: End::Moved, .. })
                && one.result.unsaved.map_or(one.result.counters.wire > 0, Unsaved::lasts)
        };
        let latest = store.migrations().values().rev().find(tells);
        let latest = latest.and_then(|one| Some((one.source.clone(), one.result.unsaved?)));
        Self { latest, ..Self::default() }
    }
}

impl State {
    /// A migration from this host has moved its VM, with a saving or without.
    pub(crate) fn learn_saving(&mut self, source: &HostName, unsaved: Option<Unsaved>) {
        let connection = self.connection_of(source);
        let savings = &mut self.manager.savings;
        savings.uncounted += u64::from(unsaved.is_some());
        if unsaved.is_none_or(Unsaved::lasts) {
            savings.latest = unsaved.map(|why| (source.clone(), why));
            savings.of_hosts.extend(connection.map(|it| (source.clone(), (it, unsaved))));
        }
    }

    /// The hosts whose latest migrations say that later ones will save nothing.
    pub(crate) fn unsaving_hosts(&self) -> BTreeMap<&HostName, Unsaved> {
        let Savings { latest, of_hosts, .. } = &self.manager.savings;
        let own = of_hosts.keys().filter_map(|host| Some((host, self.own_latest(host)??)));
        own.chain(latest.iter().map(|(host, why)| (host, *why))).collect()
    }

    fn own_latest(&self, host: &HostName) -> Option<Option<Unsaved>> {
        let (connection, unsaved) = *self.manager.savings.of_hosts.get(host)?;
        (self.connection_of(host) == Some(connection)).then_some(unsaved)
    }

    /// Why a migration from this host to another rack will save nothing, whatever its target is.
    pub(crate) fn unsaved_from(&self, source: &HostName) -> Option<Unsaved> {
        if self.lacks_carrier(source, source) {
            return Some(Unsaved::NoCarrier);
        }
        let of_site = self.manager.savings.latest.as_ref().map(|(_, why)| *why);
        self.own_latest(source).unwrap_or(of_site)
    }

    /// Why a migration will save nothing. Within a rack there is nothing to save.
    pub(crate) fn unsaved(&self, source: &HostName, target: &HostName) -> Option<Unsaved> {
        let of_target = self.lacks_carrier(target, source).then_some(Unsaved::NoCarrier);
        let why = of_target.or_else(|| self.unsaved_from(source))?;
        (self.rack_of(source) != self.rack_of(target)).then_some(why)
    }

    /// A link between two racks that has a limit of the site's, or one of these.
    fn limited_link(
        &self,
        from: &RackName,
        to: &RackName,
        own: &BTreeMap<LinkName, LinkLimit>,
    ) -> Option<LinkName> {
        let site = self.store.limits();
        let topology = self.topology().filter(|_| !site.is_empty() || !own.is_empty())?;
        let mut links = topology.route(from, to).into_keys().map(|lane| lane.link);
        links.find(|link| site.contains_key(link) || own.contains_key(link))
    }

    /// Why the manager must not be asked for a migration, and what to do: it would exceed a limit.
    pub(crate) fn over_limit(
        &self,
        source: &HostName,
        target: &HostName,
        own: &BTreeMap<LinkName, LinkLimit>,
    ) -> Option<(String, String)> {
        let why = self.unsaved(source, target).filter(|why| why.escapes_limits())?;
        let link = self.limited_link(&self.rack_of(source), &self.rack_of(target), own)?;
        let cause = format!("the limit of the link {link} would not hold, because {}", why.cause());
        Some((cause, format!("remove that limit, or {}", why.fix_and_proof())))
    }
}

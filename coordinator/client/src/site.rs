//! A copy of the whole site, kept current by its changes.

use std::{collections::BTreeMap, sync::Arc};

use rackferry_model::{protection::Protection, view};
use rackferry_proto::{convert::all, v1};

const EVENTS: usize = 100;

/// By name or id. Rows are shared, so a clone copies no text.
pub type Rows<T> = BTreeMap<Arc<str>, Arc<T>>;

#[derive(Clone, Debug, Default)]
pub struct Site {
    pub hosts: BTreeMap<String, view::Host>,
    pub vms: Rows<view::Vm>,
    /// Ended ones too, while they are in the history.
    pub migrations: Rows<view::Migration>,
    /// Without their migrations.
    pub evacuations: Rows<view::Evacuation>,
    pub links: Vec<view::Link>,
    pub protections: Vec<Protection>,
    /// None until the first check has ended.
    pub problems: Option<Arc<[view::Problem]>>,
    /// The latest ones, the oldest first.
    pub events: Vec<view::Event>,
}

impl Site {
    #[must_use]
    pub fn after(mut self, changes: v1::WatchSiteResponse) -> Self {
        self.hosts.retain(|name, _| !changes.removed_hosts.contains(name));
        self.hosts.extend(changes.hosts.into_iter().map(|host| (host.name.clone(), host.into())));
        update(&mut self.vms, all(changes.vms), &changes.removed_vms, |it| &it.name);
        update(&mut self.migrations, all(changes.migrations), &changes.removed_migrations, |it| {
            &it.id
        });
        update(
            &mut self.evacuations,
            all(changes.evacuations),
            &changes.removed_evacuations,
            |it| &it.id,
        );
        (self.links, self.protections) = (all(changes.links), all(changes.protections));
        self.problems = changes.problems.map(|list| all(list.problems).into()).or(self.problems);
        for event in changes.events.into_iter().map(view::Event::from) {
            // A repeated event has a new id, and replaces what it repeats.
            let is_repeated = |old: &view::Event| {
                old.count < event.count
                    && (old.first_unix_ms, &old.action, &old.subject)
                        == (event.first_unix_ms, &event.action, &event.subject)
            };
            self.events.retain(|old| !is_repeated(old));
            self.events.push(event);
        }
        self.events.drain(..self.events.len().saturating_sub(EVENTS));
        self
    }
}

fn update<T>(rows: &mut Rows<T>, changed: Vec<T>, removed: &[String], key: fn(&T) -> &str) {
    for key in removed {
        rows.remove(key.as_str());
    }
    rows.extend(changed.into_iter().map(|row| (key(&row).into(), Arc::new(row))));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_replace_rows_and_keep_the_rest() {
        let vm = |name: &str, host: &str| v1::Vm {
            name: name.into(),
            host: host.into(),
            ..Default::default()
        };
        let event = |count| v1::Event { count, ..Default::default() };
        let site = Site::default().after(v1::WatchSiteResponse {
            vms: vec![vm("a", "h1"), vm("b", "h1"), vm("c", "h1")],
            events: vec![event(1)],
            problems: Some(v1::ListProblemsResponse {
                problems: vec![v1::Problem::default()],
                advice: Vec::new(),
            }),
            ..Default::default()
        });
        let site = site.after(v1::WatchSiteResponse {
            vms: vec![vm("a", "h2")],
            removed_vms: vec!["b".into()],
            events: vec![event(2)],
            ..Default::default()
        });
        assert!(site.vms.values().map(|vm| (&*vm.name, &*vm.host)).eq([("a", "h2"), ("c", "h1")]));
        assert_eq!((site.events.len(), site.events[0].count), (1, 2));
        assert_eq!(site.problems.map(|all| all.len()), Some(1));
    }
}

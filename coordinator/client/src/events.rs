//! Searches in the event log.

use std::collections::BTreeSet;

use rackferry_model::view::{Event, Host, Migration};
use rackferry_proto::v1;

use crate::{Client, Error, rpc};

/// All that is given must hold.
#[derive(Clone, Debug, Default)]
pub struct EventQuery {
    pub since_unix_ms: u64,
    pub until_unix_ms: Option<u64>,
    /// The id of an event; empty: none.
    pub after: String,
    pub host: Option<String>,
    pub vm: Option<String>,
    /// A name in a certificate, a role or an address.
    pub caller: Option<String>,
}

/// A query with what else stands for its host and VM in events.
#[derive(Debug)]
pub struct EventFilter {
    query: EventQuery,
    topics: Vec<Topic>,
}

#[derive(Debug)]
struct Topic {
    name: String,
    rack: Option<String>,
    /// The ids of the topic's migrations, evacuations and batches.
    ids: BTreeSet<String>,
}

impl EventFilter {
    pub fn new<'a>(
        query: EventQuery,
        mut hosts: impl Iterator<Item = &'a Host>,
        migrations: impl Iterator<Item = &'a Migration> + Clone,
    ) -> Self {
        let topic = |name: &String, rack, takes_part: &dyn Fn(&&Migration) -> bool| {
            let ids = migrations.clone().filter(takes_part).flat_map(|it| {
                [Some(it.id.clone()), it.evacuation_id.clone(), it.batch_id.clone()]
            });
            Topic { name: name.clone(), rack, ids: ids.flatten().collect() }
        };
        let of_host = query.host.as_ref().map(|name| {
            let rack = hosts.find(|host| host.name == *name).map(|host| host.rack.clone());
            topic(name, rack, &|it| [&it.source_host, &it.target_host].contains(&name))
        });
        let of_vm = query.vm.as_ref().map(|name| topic(name, None, &|it| it.vm == *name));
        Self { topics: of_host.into_iter().chain(of_vm).collect(), query }
    }

    pub fn admits(&self, event: &Event) -> bool {
        let callers = [event.name.as_ref(), Some(&event.role), event.address.as_ref()];
        self.query.caller.as_ref().is_none_or(|caller| callers.contains(&Some(caller)))
            && self.query.until_unix_ms.is_none_or(|until| event.first_unix_ms <= until)
            && self.topics.iter().all(|topic| topic.is_in(event))
    }
}

impl Topic {
    fn is_in(&self, event: &Event) -> bool {
        let texts = [&event.subject, &event.detail, &event.name]
            .map(|text| text.as_deref().unwrap_or_default());
        let mut words = texts.iter().flat_map(|text| text.split(|c| !is_in_name(c)));
        texts.iter().any(|text| names(text, &self.name))
            || self.rack.as_ref().is_some_and(|rack| names(texts[0], rack))
            || words.any(|word| self.ids.contains(word))
    }
}

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || "-_./".contains(c)
}

fn names(text: &str, name: &str) -> bool {
    text.match_indices(name).any(|(at, _)| {
        !text[..at].ends_with(is_in_name) && !text[at + name.len()..].starts_with(is_in_name)
    })
}

impl Client {
    pub async fn event_filter(&self, query: EventQuery) -> Result<EventFilter, Error> {
        let (hosts, migrations) = match (&query.host, &query.vm) {
            (None, None) => Default::default(),
            _ => (self.hosts("").await?, self.migrations(false).await?),
        };
        Ok(EventFilter::new(query, hosts.iter(), migrations.iter()))
    }

    /// The latest events that a filter admits, the oldest first, and the id from which to watch.
    pub async fn events(
        &self,
        filter: &EventFilter,
        limit: u32,
    ) -> Result<(Vec<Event>, String), Error> {
        let mut request = v1::ListEventsRequest {
            since_unix_ms: filter.query.since_unix_ms,
            after: filter.query.after.clone(),
            page_size: limit,
            ..Default::default()
        };
        let mut events = Vec::new();
        let mut latest = None;
        while events.len() < limit as usize {
            let page = rpc!(self, events.list_events, request.clone()).await?;
            events.extend(page.events.into_iter().map(Event::from).filter(|it| filter.admits(it)));
            latest.get_or_insert(page.latest);
            if page.next_page_token.is_empty() {
                break;
            }
            (request.page_token, request.page_size) = (page.next_page_token, 0);
        }
        events.truncate(limit as usize);
        events.reverse();
        Ok((events, latest.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_found_by_its_name_its_rack_and_its_migrations() {
        let host = v1::Host { name: "a-1".into(), rack: "a".into(), ..Default::default() }.into();
        let target_host = "a-1".into();
        let evacuation_id = "evac-1".into();
        let moved =
            v1::Migration { id: "mig-1".into(), target_host, evacuation_id, ..Default::default() }
                .into();
        let query = EventQuery { host: Some("a-1".into()), ..Default::default() };
        let filter = EventFilter::new(query, [&host].into_iter(), [&moved].into_iter());
        for (subject, detail, is_found) in [
            ("a-1, a-2", "", true),
            ("a to b", "", true),
            ("b", "as evac-1", true),
            ("mig-1", "", true),
            ("a-10", "", false),
            ("evac-12", "", false),
            ("b-1", "a certificate was issued", false),
        ] {
            let event =
                v1::Event { subject: subject.into(), detail: detail.into(), ..Default::default() };
            assert_eq!(filter.admits(&event.into()), is_found, "{subject}: {detail}");
        }
    }
}

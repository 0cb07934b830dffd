//! Fetches the facts for the servers of some hosts. All but the servers may be missing: each such
//! part leaves a gap.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::{panic::resume_unwind, thread};

use rackferry_model::HostName;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use super::facts::{Facts, Holders, Server, ServerGroup, Service};
use crate::nova::pages::{PAGE, escaped};

const COMPUTE: &str = "compute 2.84";
/// Caracal. It is the first that shows whether a server is pinned to its zone.
const COMPUTE_WITH_PINS: &str = "compute 2.96";
/// Rocky. It is the first that finds providers by trait.
const PLACEMENT: &str = "placement 1.18";
const IMAGE: &str = "image";
/// Requests at a time.
const THREADS: usize = 4;
/// Each costs a request, and tenants can give their images any number.
const TRAITS: usize = 64;
/// Nova loads all groups of the cloud for each page, and cuts a page to its `max_limit` by itself.
const GROUPS: usize = 10_000;

pub(super) struct Failure {
    /// 0 without a valid answer.
    pub status: u16,
    pub why: String,
}

type Result<T> = std::result::Result<T, Failure>;

/// Takes a service type with its microversion, and a path.
pub(super) type Get<'a> = dyn Fn(&str, &str) -> Result<Value> + Sync + 'a;

pub(super) fn facts(get: &Get<'_>, services: Vec<Service>, hosts: &[HostName]) -> Result<Facts> {
    let servers = |api: &str| -> Result<Vec<Server>> {
        let path = |host: &HostName| {
            format!("/servers/detail?all_tenants=1&host={}&", escaped(host.as_str()))
        };
        let read = |host: &HostName| pages::<Server>(get, api, &path(host), "servers");
        let Some((first, others)) = hosts.split_first() else { return Ok(Vec::new()) };
        let mut all = read(first)?;
        // Otherwise Nova has ignored the filter, and these are all of the cloud.
        if all.iter().all(|it| it.host.as_ref() == Some(first)) {
            all.extend(each(others, read)?.into_iter().flatten());
        }
        all.retain(|it| it.host.as_ref().is_some_and(|host| hosts.contains(host)));
        Ok(all)
    };
    let servers = match servers(COMPUTE_WITH_PINS) {
        Err(Failure { status: 406, .. }) => servers(COMPUTE),
        found => found,
    }?;
    let mut facts = Facts { services, servers, ..Facts::default() };
    let aggregates = get(COMPUTE, "/os-aggregates").and_then(|it| part(&it, "aggregates"));
    facts.aggregates = or_gap(aggregates, "aggregates", &mut facts.gaps);
    facts.groups = or_gap(groups(get), "server groups", &mut facts.gaps).unwrap_or_default();
    let images = images(get, &facts.servers, &mut facts.gaps);
    facts.images = or_gap(images, "traits of images", &mut facts.gaps).unwrap_or_default();
    let of_flavors = facts.servers.iter().flat_map(|it| it.flavor.traits()).map(|(name, _)| name);
    let mut seen = BTreeSet::new();
    let names = of_flavors.chain(facts.images.values().flatten().map(String::as_str));
    let mut names: Vec<_> = names.filter(|name| is_plain(name) && seen.insert(*name)).collect();
    if names.len() > TRAITS {
        facts.gaps.push(format!("traits of hosts: only {TRAITS} of {} are read", names.len()));
        names.truncate(TRAITS);
    }
    facts.traits =
        or_gap(traits(get, &names), "traits of hosts", &mut facts.gaps).unwrap_or_default();
    Ok(facts)
}

fn or_gap<T>(found: Result<T>, what: &str, gaps: &mut Vec<String>) -> Option<T> {
    found.map_err(|failure| gaps.push(format!("{what}: {}", failure.why))).ok()
}

/// It may stand in a URL.
fn is_plain(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
}

fn invalid(why: String) -> Failure {
    Failure { status: 0, why }
}

fn part<T: DeserializeOwned>(body: &Value, key: &str) -> Result<T> {
    T::deserialize(&body[key]).map_err(|error| invalid(format!("no valid {key}: {error}")))
}

/// Each thread stops at its first failure.
fn each<I: Sync, T: Send>(items: &[I], read: impl Fn(&I) -> Result<T> + Sync) -> Result<Vec<T>> {
    let read = &read;
    thread::scope(|scope| {
        let threads: Vec<_> = items
            .chunks(items.len().div_ceil(THREADS).max(1))
            .map(|some| scope.spawn(move || some.iter().map(read).collect::<Result<Vec<T>>>()))
            .collect();
        let mut all = Vec::new();
        for thread in threads {
            all.extend(thread.join().unwrap_or_else(|panic| resume_unwind(panic))?);
        }
        Ok(all)
    })
}

/// `path` ends where another parameter can follow.
fn pages<T: DeserializeOwned>(get: &Get<'_>, api: &str, path: &str, key: &str) -> Result<Vec<T>> {
    let mut all = Vec::new();
    let mut marker = String::new();
    let mut markers = BTreeSet::new();
    while markers.insert(marker.clone()) {
        let page = get(api, &format!("{path}limit={PAGE}{marker}"))?;
        all.extend(part::<Vec<T>>(&page, key)?);
        let last = page[key].as_array().and_then(|items| items.last()?["id"].as_str());
        match last.filter(|_| page[format!("{key}_links")][0].is_object()) {
            Some(last) => marker = format!("&marker={last}"),
            None => return Ok(all),
        }
    }
    Err(invalid(format!("Nova repeats a page of its {key}")))
}

/// This list has no links, and Nova's largest page is not known.
fn groups(get: &Get<'_>) -> Result<Vec<ServerGroup>> {
    let mut all = BTreeMap::new();
    loop {
        let offset = all.len();
        let page = get(
            COMPUTE,
            &format!("/os-server-groups?all_projects=1&limit={GROUPS}&offset={offset}"),
        )?;
        let groups: Vec<ServerGroup> = part(&page, "server_groups")?;
        all.extend(groups.into_iter().map(|group| (group.id.clone(), group)));
        if all.len() == offset {
            return Ok(all.into_values().collect());
        }
    }
}

/// Nova shows a server's image properties from 2.98 on, but not the traits among them.
fn images(
    get: &Get<'_>,
    servers: &[Server],
    gaps: &mut Vec<String>,
) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let ids: BTreeSet<_> =
        servers.iter().filter_map(Server::image).filter(|id| is_plain(id)).collect();
    let read = |id: &str| -> Result<(String, BTreeSet<String>)> {
        let image = match get(IMAGE, &format!("/v2/images/{id}")) {
            // Servers outlive their images.
            Err(Failure { status: 404, .. }) => Value::Null,
            image => image?,
        };
        let required = image.as_object().into_iter().flatten().filter(|(_, it)| **it == "required");
        let names = required.filter_map(|(key, _)| Some(key.strip_prefix("trait:")?.to_owned()));
        Ok((id.to_owned(), names.collect::<BTreeSet<_>>()))
    };
    // A Glance that is down must not cost a timeout for each image.
    let outages = AtomicUsize::new(0);
    let found = each(&Vec::from_iter(ids), |id| {
        let image = (outages.load(Relaxed) < THREADS).then(|| read(id));
        if matches!(image, Some(Err(Failure { status: 0 | 401 | 502..=504, .. }))) {
            outages.fetch_add(1, Relaxed);
        }
        Ok(image)
    })?;
    let failure = found.iter().flatten().find_map(|it| it.as_ref().err());
    gaps.extend(failure.map(|it| format!("traits of images: {}", it.why)));
    Ok(found.into_iter().flatten().flatten().collect())
}

#[derive(Deserialize)]
struct Hypervisor {
    /// Also that of its root provider.
    id: String,
    service: HypervisorService,
}

#[derive(Deserialize)]
struct HypervisorService {
    host: HostName,
}

#[derive(Deserialize)]
struct Provider {
    uuid: String,
    root_provider_uuid: String,
}

fn traits(get: &Get<'_>, names: &[&str]) -> Result<BTreeMap<String, Holders>> {
    if names.is_empty() {
        return Ok(BTreeMap::new());
    }
    let nodes = pages::<Hypervisor>(get, COMPUTE, "/os-hypervisors/detail?", "hypervisors")?;
    let hosts: BTreeMap<_, _> = nodes.into_iter().map(|it| (it.id, it.service.host)).collect();
    let found = each(names, |name| {
        let providers: Vec<Provider> =
            match get(PLACEMENT, &format!("/resource_providers?required={name}")) {
                Err(Failure { status: 400, why }) if why.contains("No such trait") => Vec::new(),
                page => part(&page?, "resource_providers")?,
            };
        let mut holders = Holders::default();
        for Provider { uuid, root_provider_uuid } in providers {
            holders.roots.extend(hosts.get(&uuid).cloned());
            holders.trees.extend(hosts.get(&root_provider_uuid).cloned());
            holders.is_shared |= !hosts.contains_key(&root_provider_uuid);
        }
        Ok((name.to_string(), holders))
    });
    found.map(BTreeMap::from_iter)
}

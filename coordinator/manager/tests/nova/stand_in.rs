//! Nova's lists, after `nova/db/main/api.py` and `nova/compute/multi_cell_list.py`. Time is played.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use rackferry_manager::nova::{Nova, Sources};
use rackferry_manager::{Manager, Result};
use rackferry_model::manager::{ListScope, Listing};
use rackferry_test_support::http::{self, Answer, Request};
use serde_json::{Value, json};

pub struct Server {
    pub host: usize,
    pub status: &'static str,
    pub updated: i64,
}

#[derive(Default)]
pub struct Cloud {
    pub seconds: u64,
    /// Nova's clock, which is years behind ours.
    pub now: i64,
    pub hosts: usize,
    pub servers: BTreeMap<usize, Server>,
    pub migrations: Vec<Value>,
    /// Hosts of a cell that is down.
    pub silent: BTreeSet<usize>,
    /// Runs before each request, and may give it the status of an error.
    pub before: Option<fn(&mut Self, &str) -> Option<u16>>,
    /// The credential lacks the policy `servers:allow_all_filters`.
    pub ignores_host: bool,
    pub requests: Vec<String>,
    pub bytes: usize,
    disabled: BTreeSet<usize>,
}

pub fn name(host: usize) -> String {
    format!("c{host}.cloud.example.org")
}

impl Cloud {
    pub fn set(&mut self, id: usize, host: usize, status: &'static str) {
        self.servers.insert(id, Server { host, status, updated: self.now });
    }

    pub fn count(&self, part: &str) -> usize {
        self.requests.iter().filter(|it| it.contains(part)).count()
    }

    fn service(&self, host: usize) -> Value {
        if self.silent.contains(&host) {
            return json!({ "binary": "nova-compute", "host": name(host), "status": "UNKNOWN" });
        }
        let beat = Timestamp::from_second(self.now - host as i64 % 10).unwrap().to_string();
        let reason = self.disabled.get(&host).map(|_| "cordoned by Rackferry");
        json!({
            "binary": "nova-compute", "id": format!("{host:036}"), "host": name(host), "zone": "nova",
            "status": reason.map_or("enabled", |_| "disabled"), "disabled_reason": reason,
            "state": "up", "forced_down": false, "updated_at": beat.replace('Z', ".000000"),
        })
    }

    /// It has 2 kB, like the sample in Nova's API reference.
    fn server(&self, id: usize) -> Value {
        let it = &self.servers[&id];
        if self.silent.contains(&it.host) {
            return json!({ "id": id.to_string(), "status": "UNKNOWN" });
        }
        json!({
            "id": id.to_string(), "status": it.status, "OS-EXT-SRV-ATTR:host": name(it.host),
            "flavor": { "ram": 512 }, "description": "x".repeat(1900),
        })
    }

    fn page(&self, query: &BTreeMap<&str, &str>, since: Option<i64>) -> (u16, Value) {
        let marker = query.get("marker").map(|it| it.parse::<usize>().unwrap());
        if marker.is_some_and(|it| !self.servers.contains_key(&it)) {
            return (400, json!({ "badRequest": { "message": "marker not found" } }));
        }
        let host = query.get("host").map(|it| (0..self.hosts).find(|host| name(*host) == *it));
        let limit = query.get("limit").map_or(1000, |it| it.parse().unwrap());
        let all = self.servers.range(..marker.unwrap_or(usize::MAX)).rev().filter(|(_, it)| {
            host.is_none_or(|host| self.ignores_host || host == Some(it.host))
                && since.map_or(it.status != "DELETED", |since| it.updated >= since)
                && !self.silent.contains(&it.host)
        });
        let page: Vec<_> = all.take(limit).map(|(id, _)| self.server(*id)).collect();
        let links = (page.len() == limit).then(|| json!([{ "rel": "next" }]));
        (200, json!({ "servers": page, "servers_links": links }))
    }

    fn answer(&mut self, request: &Request) -> Answer {
        self.requests.push(request.line.clone());
        if let Some(status) = self.before.and_then(|before| before(self, &request.line)) {
            return http::json(status, &"");
        }
        let (path, query) = request.line.split_once('?').unwrap_or((&request.line, ""));
        let query: BTreeMap<_, _> = query.split('&').filter_map(|it| it.split_once('=')).collect();
        let since =
            query.get("changes-since").map(|it| it.parse::<Timestamp>().unwrap().as_second());
        let (status, body) = match path.rsplit_once('/').unwrap() {
            (_, "tokens") if request.body.contains("wrong") => (401, Value::Null),
            (_, "tokens") => return (201, "X-Subject-Token: t\r\n".into(), Vec::new()),
            (_, "detail") => self.page(&query, since),
            (_, "os-services") => {
                let is_asked = |host: &usize| query.get("host").is_none_or(|it| name(*host) == *it);
                let all: Value =
                    (0..self.hosts).filter(is_asked).map(|it| self.service(it)).collect();
                (200, json!({ "services": all }))
            }
            (_, "os-migrations") => {
                let all = self.migrations.iter().filter(|it| it["updated"].as_i64() >= since);
                let all = all.filter(|it| query.get("status").is_none_or(|is| it["status"] == *is));
                (200, json!({ "migrations": all.collect::<Vec<_>>() }))
            }
            ("PUT /v2.1/os-services", id) => {
                (200, self.disabled.insert(id.parse().unwrap()).into())
            }
            (_, id) => match self.servers.get_key_value(&id.parse::<usize>().unwrap()) {
                Some((id, it)) if it.status != "DELETED" => {
                    (200, json!({ "server": self.server(*id) }))
                }
                _ => (404, json!({ "itemNotFound": {} })),
            },
        };
        let answer = http::json(status, &body);
        self.bytes += answer.2.len();
        answer
    }
}

pub struct Site {
    pub nova: Nova,
    pub scope: ListScope,
    cloud: Arc<Mutex<Cloud>>,
    url: String,
    folder: tempfile::TempDir,
}

impl Site {
    /// The first hosts have the agents, and the first servers.
    pub fn new(hosts: usize, agents: usize, per_host: usize) -> Self {
        let mut cloud = Cloud { hosts, ..Cloud::default() };
        (0..hosts * per_host).for_each(|id| cloud.set(id, id / per_host, "ACTIVE"));
        cloud.now = 1_000_000_000;
        let (cloud, folder) = (Arc::new(Mutex::new(cloud)), tempfile::tempdir().unwrap());
        let (served, timed, began) = (cloud.clone(), cloud.clone(), Instant::now());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        http::serve(listener, move |request| served.lock().answer(&request));
        let sources = Sources { folders: vec![folder.path().into()], ..Sources::default() };
        let nova =
            Nova::with_clock(sources, move || began + Duration::from_secs(timed.lock().seconds));
        let hosts = (0..agents).map(|host| format!("c{host}").as_str().into()).collect();
        let site =
            Self { nova, scope: ListScope { hosts, ..ListScope::default() }, cloud, url, folder };
        site.save("password: right");
        site
    }

    pub fn save(&self, credential: &str) {
        let url = &self.url;
        let auth = format!("auth_url: '{url}', username: u, project_name: p, {credential}");
        let text = format!("clouds:\n a:\n  compute_endpoint_override: {url}\n  auth: {{{auth}}}");
        std::fs::write(self.folder.path().join("clouds.yaml"), text).unwrap();
    }

    pub fn cloud(&self) -> MutexGuard<'_, Cloud> {
        self.cloud.lock()
    }

    pub fn list_after(&self, seconds: u64) -> Result<Listing> {
        self.cloud().seconds += seconds;
        self.cloud().now += seconds as i64;
        self.nova.list(&self.scope)
    }

    /// The last of so many lists, as often as an idle coordinator asks for them at most.
    pub fn lists(&self, count: usize) -> Listing {
        (1..count).for_each(|_| drop(self.list_after(10).unwrap()));
        self.list_after(10).unwrap()
    }

    #[track_caller]
    pub fn assert_right_after(&self, lists: usize) {
        let listed = self.lists(lists).vms.into_iter().map(|vm| (vm.uuid, vm.host.to_string()));
        let cloud = self.cloud();
        let ours = cloud
            .servers
            .iter()
            .filter(|(_, it)| it.host < self.scope.hosts.len() && it.status != "DELETED");
        let ours: BTreeSet<_> = ours.map(|(id, it)| (id.to_string(), name(it.host))).collect();
        assert_eq!(listed.collect::<BTreeSet<_>>(), ours);
    }
}

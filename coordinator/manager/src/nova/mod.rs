//! OpenStack Nova as the manager. A server's id is its VM's name: display names are not unique.

mod cloud;
mod login;
mod mirror;
mod pages;
mod records;
mod rules;
mod session;

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use rackferry_model::HostName;
use rackferry_model::manager::ManagerError::{Apart, Refused, Unavailable, Unknown, Unmovable};
use rackferry_model::manager::{
    ListScope, Listing, ManagedHostState, ManagedMigration, ManagedMigrationState, VmStatus,
};
use rackferry_model::rules::RuleBook;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ureq::http::Response;

use crate::{MIGRATIONS, Manager, Result};
pub use cloud::Sources;
use login::Login;
use mirror::{Mirror, Outdated};
use records::{CORDONED, Migration, Server, Service, is_lasting_refusal};
use session::{Session, message};

pub struct Nova {
    sources: Sources,
    clock: Box<dyn Fn() -> Instant + Send + Sync>,
    login: Mutex<Login>,
    /// Only lists wait for it.
    mirror: Mutex<Mirror>,
    outdated: Mutex<Outdated>,
}

impl Nova {
    /// The files are read at each login, so a new credential needs no restart.
    pub fn new(sources: Sources) -> Self {
        Self::with_clock(sources, Instant::now)
    }

    pub fn with_clock(
        sources: Sources,
        clock: impl Fn() -> Instant + Send + Sync + 'static,
    ) -> Self {
        let (login, mirror, outdated) = Default::default();
        Self { sources, clock: Box::new(clock), login, mirror, outdated }
    }

    fn now(&self) -> Instant {
        (self.clock)()
    }

    fn session(&self, expired: Option<&Arc<Session>>) -> Result<Arc<Session>> {
        let mut login = self.login.lock();
        if let Some(expired) = expired {
            login.end(expired);
        }
        login.session(&self.sources, self.now()).map_err(Refused)
    }

    /// Nova has not seen a request that is answered with 401, so that alone is repeated.
    fn exchange(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Response<Value>> {
        let session = self.session(None)?;
        let answer = match session.request(method, path, body) {
            Ok(answer) if answer.status() == 401 => {
                self.session(Some(&session))?.request(method, path, body)
            }
            answer => answer,
        };
        if answer.as_ref().map_or(true, |it| it.status() == 403) {
            // The endpoint or the credential may have been corrected.
            self.login.lock().end(&session);
        }
        answer
    }

    fn request(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        accepted(method, path, self.exchange(method, path, body)?)
    }

    fn get<T: DeserializeOwned>(&self, path: &str, key: &str) -> Result<T> {
        part(&mut self.request("GET", path, None)?, key)
    }

    fn services(&self, host: Option<&str>) -> Result<Vec<Service>> {
        let only = host.map(|host| format!("&host={}", pages::escaped(host))).unwrap_or_default();
        self.get(&format!("/os-services?binary=nova-compute{only}"), "services")
    }

    /// None if Nova says that it is gone.
    fn server(&self, uuid: &str) -> Result<Option<Server>> {
        let path = format!("/servers/{uuid}");
        let answer = self.exchange("GET", &path, None)?;
        if answer.status() == 404 && answer.body().get("itemNotFound").is_some() {
            return Ok(None);
        }
        part(&mut accepted("GET", &path, answer)?, "server").map(Some)
    }

    /// Without a target Nova's scheduler chooses one.
    fn migrate(&self, uuid: &str, target: Option<&HostName>) -> Result<()> {
        let body = json!({ "os-migrateLive": { "host": target, "block_migration": "auto" } });
        let path = format!("/servers/{uuid}/action");
        let answer = self.exchange("POST", &path, Some(&body)).map_err(|error| match error {
            // A failed login is no veto of the target.
            Refused(why) => Unavailable(why),
            other => other,
        })?;
        let (status, text) = (answer.status().as_u16(), message(&answer));
        // Nova does not find a host of another cell.
        let is_apart =
            status == 400 && target.is_some_and(|it| text.contains(&format!("host {it}")));
        match accepted("POST", &path, answer) {
            Err(Refused(why)) if is_apart => Err(Apart(why)),
            Err(Refused(why)) if is_lasting_refusal(status, &text) => Err(Unmovable(why)),
            answer => answer.map(drop),
        }
    }

    /// Whether the service on a server's host is down. The next list then shows that, too.
    fn is_down(&self, server: &Server) -> Result<bool> {
        self.outdated.lock().services = true;
        let Some(host) = server.host.as_deref() else { return Ok(false) };
        Ok(self.services(Some(host))?.iter().any(|it| it.host == host && !it.is_up()))
    }

    /// The reason is in no field of the migration, but in an event of the request.
    fn failure(&self, uuid: &str) -> Result<String> {
        let path = format!("/servers/{uuid}/os-instance-actions");
        let actions: Vec<Value> =
            self.get(&format!("{path}?limit={MIGRATIONS}"), "instanceActions")?;
        let latest = actions.iter().find(|it| it["action"] == "live-migration");
        let Some(request) = latest.and_then(|it| it["request_id"].as_str()) else {
            return Ok(String::new());
        };
        let action: Value = self.get(&format!("{path}/{request}"), "instanceAction")?;
        let details = action["events"]
            .as_array()
            .into_iter()
            .flatten()
            .find_map(|event| event["details"].as_str());
        Ok(format!("{} (see Nova's logs for {request})", details.unwrap_or_default().trim()))
    }
}

fn accepted(method: &str, path: &str, answer: Response<Value>) -> Result<Value> {
    let advice = match answer.status().as_u16() {
        200..300 => return Ok(answer.into_body()),
        401 => {
            "; check the credential's access rules, and service_type in Nova's [keystone_authtoken]"
        }
        403 => "; the credential needs the admin role",
        406 => "; Rackferry needs Nova 21 (Ussuri) or later",
        _ => "",
    };
    let why = format!(
        "Nova answers {method} {} with {}{advice}",
        path.split('?').next().unwrap_or(path),
        message(&answer)
    );
    Err(match answer.status().as_u16() {
        // From the token check, a rate limit or a proxy.
        429 | 503 => Unavailable(why),
        400..500 => Refused(why),
        _ => Unknown(why),
    })
}

fn part<T: DeserializeOwned>(body: &mut Value, key: &str) -> Result<T> {
    let part = body.get_mut(key).map(Value::take).unwrap_or_default();
    serde_json::from_value(part)
        .map_err(|error| Unknown(format!("Nova's answer has no valid {key}: {error}")))
}

impl Manager for Nova {
    fn list(&self, scope: &ListScope) -> Result<Listing> {
        if scope.is_without_vms {
            let hosts = self.services(None)?.iter().map(Service::host).collect();
            return Ok(Listing { hosts, vms: Vec::new() });
        }
        self.mirror.lock().list(self, scope)
    }

    fn disable(&self, host: &HostName, disabled: bool) -> Result<()> {
        let service =
            self.services(Some(host.as_str()))?.into_iter().find(|it| it.host == host.as_str());
        let service =
            service.ok_or_else(|| Refused(format!("Nova has no compute service on {host}")))?;
        let body = match (service.state(), disabled) {
            _ if service.is_hidden() => return Err(Refused("its cell is down".into())),
            (ManagedHostState::Disabled, _) => {
                return Err(Refused("an operator has disabled it in Nova".into()));
            }
            (_, true) => json!({ "status": "disabled", "disabled_reason": CORDONED }),
            (_, false) => json!({ "status": "enabled" }),
        };
        let answer = self.request("PUT", &format!("/os-services/{}", service.id), Some(&body));
        self.outdated.lock().services = true;
        answer.map(drop)
    }

    fn start(&self, uuid: &str, _source: &HostName, target: &HostName) -> Result<()> {
        self.migrate(uuid, Some(target))
    }

    fn start_among(&self, uuid: &str, source: &HostName, hosts: &[HostName]) -> Option<Result<()>> {
        self.is_confined(source, hosts).then(|| self.migrate(uuid, None))
    }

    fn rules(&self, hosts: &[HostName]) -> Result<RuleBook> {
        self.read_rules(hosts)
    }

    fn status(&self, uuid: &str) -> Result<VmStatus> {
        let path = format!(
            "/os-migrations?instance_uuid={uuid}&migration_type=live-migration&limit={MIGRATIONS}"
        );
        let mut migrations: Vec<Migration> = self.get(&path, "migrations")?;
        migrations.sort_by_key(|migration| migration.id);
        let mut migrations: Vec<ManagedMigration> =
            migrations.into_iter().map(Into::into).collect();
        let server = self.server(uuid)?;
        // No later list may be older than this answer.
        self.outdated.lock().servers.insert(uuid.to_owned());
        let Some(server) = server else { return Ok(VmStatus { vm: None, migrations }) };
        if server.is_hidden() {
            return Err(Unknown(format!(
                "Nova does not show the host of {uuid}: is its cell down?"
            )));
        }
        let has_failed = |it: &&mut ManagedMigration| {
            matches!(it.state, ManagedMigrationState::Vetoed | ManagedMigrationState::Failed)
        };
        if let Some(last) = migrations.last_mut().filter(has_failed) {
            last.reason = self
                .failure(uuid)
                .unwrap_or_else(|error| format!("its reason is not known: {}", error.text()));
            // Nova's conductor gives this reason for the source as for the target.
            if last.reason.contains("ComputeServiceUnavailable") && self.is_down(&server)? {
                last.state = ManagedMigrationState::Failed;
                last.reason = format!("Nova reports the source as down; {}", last.reason);
            }
        }
        Ok(VmStatus { vm: server.vm(), migrations })
    }

    fn cancel(&self, uuid: &str, migration: &str) -> Result<()> {
        self.request("DELETE", &format!("/servers/{uuid}/migrations/{migration}"), None).map(drop)
    }
}

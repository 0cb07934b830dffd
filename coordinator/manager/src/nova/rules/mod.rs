//! Where Nova's scheduler lets servers go (decision 106): `read` fetches what the APIs show, and
//! `scheduler` makes rules of that.

mod extra_specs;
mod facts;
mod read;
mod scheduler;
#[cfg(test)]
mod tests;

use std::sync::OnceLock;

use rackferry_model::HostName;
use rackferry_model::manager::ManagerError::Unknown;
use rackferry_model::rules::RuleBook;

use self::{facts::Service, read::Failure};
use super::{Nova, session::message};
use crate::Result;

const SERVICES: &str = "/os-services?binary=nova-compute";

impl Nova {
    pub(super) fn read_rules(&self, hosts: &[HostName]) -> Result<RuleBook> {
        let services = self.get(SERVICES, "services")?;
        let session = self.session(None)?;
        let renewed = OnceLock::new();
        let get = |api: &str, path: &str| {
            let (service, version) = api.split_once(' ').map_or((api, ""), |it| (it.0, api));
            let answer = match session.get_from(service, version, path) {
                // The credential may have been replaced by one with more access rules.
                Ok(answer) if answer.status() == 401 => {
                    match renewed.get_or_init(|| self.session(Some(&session))) {
                        Ok(session) => session.get_from(service, version, path),
                        Err(error) => Err(error.text().to_owned()),
                    }
                }
                answer => answer,
            };
            let answer = answer.map_err(|why| Failure { status: 0, why })?;
            let advice = match answer.status().as_u16() {
                200 => return Ok(answer.into_body()),
                401 => {
                    " (check the credential's access rules, and service_type in [keystone_authtoken])"
                }
                _ => "",
            };
            let path = path.split('?').next().unwrap_or(path);
            let why = format!("GET {path} gives {}{advice}", message(&answer));
            Err(Failure { status: answer.status().as_u16(), why })
        };
        let facts = read::facts(&get, services, hosts).map_err(|it| Unknown(it.why))?;
        Ok(scheduler::rules(&facts))
    }

    /// Whether Nova's scheduler has no hosts but these to choose from. Its API takes one host or
    /// none. A host that is down may be back in a moment.
    pub(super) fn is_confined(&self, source: &HostName, hosts: &[HostName]) -> bool {
        let is_safe = |it: &Service| {
            it.status == "disabled" || it.host == *source || hosts.contains(&it.host)
        };
        let services = self.get::<Vec<Service>>(SERVICES, "services").inspect_err(|error| {
            tracing::warn!(
                error = error.text(),
                "Nova's hosts are not known, so it gets no choice"
            );
        });
        services.is_ok_and(|all| !all.is_empty() && all.iter().all(is_safe))
    }
}

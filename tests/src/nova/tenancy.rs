//! Projects, and what restricts the hosts of their servers.

use anyhow::Result;
use serde_json::{Value, json};

use super::{Cloud, KEYSTONE, NOVA, PLACEMENT, stubs, text};
use crate::Host;
use crate::lab::vm::VmDef;

/// A project, with the administrator's token for it.
#[derive(Debug, Default)]
pub struct Project {
    pub id: String,
    pub(super) user: String,
    pub(super) token: String,
}

/// What a server is made with.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wishes<'a> {
    pub zone: Option<&'a str>,
    pub group: Option<&'a str>,
    /// Key and value, of its flavor.
    pub extra_spec: Option<(&'a str, &'a str)>,
    pub has_port: bool,
}

impl Cloud<'_> {
    pub(super) fn log_in(&self, project: &str) -> Result<Project> {
        let domain = json!({ "id": "default" });
        let user = json!({ "name": "admin", "domain": domain, "password": "lab" });
        let auth = json!({ "auth": {
            "identity": { "methods": ["password"], "password": { "user": user } },
            "scope": { "project": { "name": project, "domain": domain } },
        } });
        let (token, login) = self.exchange(KEYSTONE, "POST /auth/tokens", &auth)?;
        let id = |of: &str| text(&login["token"][of]["id"]);
        Ok(Project { id: id("project")?, user: id("user")?, token })
    }

    pub fn add_project(&self, name: &str) -> Result<Project> {
        let project = json!({ "project": { "name": name, "domain_id": "default" } });
        let id = text(&self.exchange(KEYSTONE, "POST /projects", &project)?.1["project"]["id"])?;
        let roles = self.exchange(KEYSTONE, "GET /roles?name=admin", &Value::Null)?.1;
        let (user, role) = (&self.admin.user, text(&roles["roles"][0]["id"])?);
        let grant = format!("PUT /projects/{id}/users/{user}/roles/{role}");
        self.exchange(KEYSTONE, &grant, &Value::Null)?;
        self.log_in(name)
    }

    /// With the key `availability_zone` it is a zone.
    pub fn add_aggregate(&self, key: &str, value: &str, hosts: &[&str]) -> Result<()> {
        let made = self.nova("POST /os-aggregates", &json!({ "aggregate": { "name": value } }))?;
        let action = format!("POST /os-aggregates/{}/action", made["aggregate"]["id"]);
        self.nova(&action, &json!({ "set_metadata": { "metadata": { key: value } } }))?;
        hosts.iter().try_for_each(|host| {
            self.nova(&action, &json!({ "add_host": { "host": format!("{host}.lab") } })).map(drop)
        })
    }

    pub fn add_trait(&self, name: &str, hosts: &[&str]) -> Result<()> {
        self.exchange(PLACEMENT, &format!("PUT /traits/{name}"), &Value::Null)?;
        for host in hosts {
            let nodes = format!("GET /os-hypervisors?hypervisor_hostname_pattern={host}");
            let node = text(&self.nova(&nodes, &Value::Null)?["hypervisors"][0]["id"])?;
            let path = format!("/resource_providers/{node}/traits");
            let mut known = self.exchange(PLACEMENT, &format!("GET {path}"), &Value::Null)?.1;
            if let Some(traits) = known["traits"].as_array_mut() {
                traits.push(name.into());
            }
            self.exchange(PLACEMENT, &format!("PUT {path}"), &known)?;
        }
        Ok(())
    }

    pub fn add_anti_affinity_group(&self, project: &Project) -> Result<String> {
        let group = json!({ "server_group": { "name": "apart", "policy": "anti-affinity" } });
        let made = self.exchange_as(project, NOVA, "POST /os-server-groups", &group)?.1;
        text(&made["server_group"]["id"])
    }

    /// Makes a server with this guest. Returns its id, by which the lab hears it.
    pub fn create_in(
        &self,
        project: &Project,
        host: &Host,
        def: &VmDef,
        wishes: Wishes,
    ) -> Result<String> {
        self.guest.lock().expect("no panic").command_line = def.kernel_arguments();
        let name = &def.name;
        let flavor =
            json!({ "id": name, "name": name, "ram": def.memory_mib, "vcpus": 1, "disk": 0 });
        self.nova("POST /flavors", &json!({ "flavor": flavor }))?;
        if let Some((key, value)) = wishes.extra_spec {
            let specs = json!({ "extra_specs": { key: value } });
            self.nova(&format!("POST /flavors/{name}/os-extra_specs"), &specs)?;
        }
        let mut server = json!({
            "name": name, "imageRef": stubs::DISK, "flavorRef": name, "networks": "none",
            "host": format!("{}.lab", host.name()),
        });
        if let Some(zone) = wishes.zone {
            server["availability_zone"] = zone.into();
        }
        if wishes.has_port {
            server["networks"] = json!([{ "port": self.ports().add(&project.id) }]);
        }
        let hints = wishes.group.map_or(json!({}), |group| json!({ "group": group }));
        let request = json!({ "server": server, "os:scheduler_hints": hints });
        let made = self.exchange_as(project, NOVA, "POST /servers", &request)?.1;
        let id = text(&made["server"]["id"])?;
        self.settle(&id).map(|()| id)
    }
}

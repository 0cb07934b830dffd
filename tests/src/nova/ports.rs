//! Stands in for Neutron: one network, whose ports are unconnected taps, and their bindings.

use std::collections::BTreeMap;

use rackferry_test_support::http::{Answer, Request, json};
use serde_json::{Value, json};

const NETWORK: &str = "00000000-0000-4000-8000-000000000004";
const HOST: &str = "binding:host_id";

#[derive(Debug, Default)]
pub struct Ports {
    by_id: BTreeMap<String, Value>,
    /// No binding can be activated. Nova tries that when the guest has left its source.
    pub are_stuck: bool,
}

impl Ports {
    pub fn add(&mut self, project: &str) -> String {
        let number = self.by_id.len();
        let id = format!("{number:08}-0000-4000-8000-000000000005");
        let port = json!({
            "id": id, "network_id": NETWORK, "tenant_id": project, "device_id": "",
            "mac_address": format!("fa:16:3e:00:00:{number:02x}"), "fixed_ips": [],
            "ip_allocation": "none", "admin_state_up": true, "status": "ACTIVE",
            "binding:vif_type": "tap", "binding:vnic_type": "normal", "binding:vif_details": {},
        });
        self.by_id.insert(id.clone(), port);
        id
    }

    /// Where the port of a server is bound.
    pub fn host_of(&self, server: &str) -> Option<&str> {
        self.by_id.values().find(|port| port["device_id"] == server)?[HOST].as_str()
    }

    /// `path` is the part after the version.
    pub(super) fn answer(&mut self, request: &Request, path: &[&str]) -> Answer {
        let network = json!({ "id": NETWORK, "name": "lab", "tenant_id": "lab", "port_security_enabled": false });
        let body = match path {
            ["extensions"] => json!({ "extensions": [{ "alias": "binding-extended" }] }),
            ["networks"] => json!({ "networks": [network] }),
            ["networks", _] => json!({ "network": network }),
            ["ports"] => {
                let is_asked = |id: &str| !id.is_empty() && request.line.contains(id);
                let ports = self.by_id.values();
                let ports = ports.filter(|port| port["device_id"].as_str().is_some_and(is_asked));
                json!({ "ports": Vec::from_iter(ports) })
            }
            ["ports", id, rest @ ..] => return self.answer_for_port(request, id, rest),
            _ => json!({ path.concat().replace('-', "_"): [] }),
        };
        json(200, &body)
    }

    fn answer_for_port(&mut self, request: &Request, id: &str, path: &[&str]) -> Answer {
        let Some(port) = self.by_id.get_mut(id) else { return json(404, &"{}") };
        let given: Value = serde_json::from_str(&request.body).unwrap_or_default();
        match path {
            [] => {
                for (key, value) in given["port"].as_object().into_iter().flatten() {
                    port[key] = value.clone();
                }
                return json(200, &json!({ "port": port }));
            }
            [_, _, "activate"] if self.are_stuck => return json(500, &"{}"),
            [_, host, "activate"] => port[HOST] = json!(host),
            _ => {}
        }
        let is_active = path.get(1).is_some_and(|host| port[HOST] == *host);
        let binding = json!({
            "status": if is_active { "ACTIVE" } else { "INACTIVE" },
            "vif_type": "tap", "vnic_type": "normal", "vif_details": {}, "profile": {},
        });
        json(200, &json!({ "binding": binding }))
    }
}

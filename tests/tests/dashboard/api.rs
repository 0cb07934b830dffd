//! The dashboard's JSON as scripts use it, checked against its OpenAPI description.

use std::collections::BTreeSet;
use std::process::Command;

use rackferry_test_support::wait_until;
use rackferry_tests::lab::site::Site;
use rackferry_tests::trials::dashboard::{self, Address};
use serde_json::{Value, json};

/// GET, or POST if there is a body. What is not JSON becomes a string.
pub fn http(url: &str, headers: &[(&str, &str)], body: Option<Value>) -> (u16, Value) {
    let agent =
        ureq::Agent::config_builder().http_status_as_error(false).proxy(None).build().new_agent();
    let mut request = http::Request::builder().uri(url).header("content-type", "application/json");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let answer = match body {
        Some(body) => agent.run(request.method("POST").body(body.to_string()).unwrap()),
        None => agent.run(request.body(()).unwrap()),
    };
    let (head, mut body) = answer.unwrap().into_parts();
    let text = body.read_to_string().unwrap();
    (head.status.as_u16(), serde_json::from_str(&text).unwrap_or(text.into()))
}

/// Keeps all requests and answers with their schemas.
pub struct Script<'a> {
    /// The id of the evacuation or migration in paths.
    id: String,
    address: &'a Address,
    description: Value,
    seen: Vec<(Value, Value)>,
    served: BTreeSet<String>,
}

impl Script<'_> {
    fn call(&mut self, path: &str, body: Option<Value>, status: u16) -> Value {
        let filled = path
            .replace("{id}", &self.id)
            .replace("{vm}", "db-1")
            .replace("{name}", "a-1")
            .replace("{format}", "csv");
        let (url, token) =
            (format!("{}{filled}", self.address.api), format!("Bearer {}", self.address.token));
        assert_eq!(http(&url, &[], body.clone()).0, 401, "{path}");
        assert_eq!(http(&url, &[("authorization", "Bearer 0")], body.clone()).0, 401);
        for foreign in [("origin", "http://127.0.0.1:1"), ("host", "other.example")] {
            assert_eq!(http(&url, &[("authorization", &token), foreign], body.clone()).0, 403);
        }
        let (got, answer) = http(&url, &[("authorization", &token)], body.clone());
        assert_eq!(got, status, "{path}: {answer}");
        let (path, method) =
            (path.split('?').next().unwrap(), if body.is_some() { "post" } else { "get" });
        let operation = &self.description["paths"][path][method];
        let schema = |of: &Value| of.pointer("/content/application~1json/schema").cloned();
        if status == 200 {
            self.served.insert(format!("{method} {path}"));
            self.seen.extend(schema(&operation["requestBody"]).zip(body));
            self.seen.extend(schema(&operation["responses"]["200"]).zip(Some(answer.clone())));
        } else {
            self.seen.push((
                schema(&self.description["components"]["responses"]["Refused"]).unwrap(),
                answer.clone(),
            ));
        }
        answer
    }

    fn post(&mut self, path: &str, body: Value, status: u16) -> Value {
        self.call(path, Some(body), status)
    }

    fn read_all(&mut self) {
        for (path, methods) in self.description["paths"].clone().as_object().unwrap() {
            if methods.get("get").is_some() {
                self.call(path, None, 200);
            }
        }
    }

    /// Every operation was used, and no answer has a key that is not described.
    fn validate(mut self) {
        let paths = self.description["paths"].as_object().unwrap().values();
        assert_eq!(
            self.served.len(),
            paths.map(|it| it.as_object().unwrap().len()).sum::<usize>(),
            "{:?}",
            self.served
        );
        for schema in
            self.description["components"]["schemas"].as_object_mut().unwrap().values_mut()
        {
            schema["additionalProperties"] = false.into();
        }
        let (schemas, values): (Vec<_>, Vec<_>) = self.seen.into_iter().unzip();
        let schema = json!({"prefixItems": schemas, "components": self.description["components"]});
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("schema"), schema.to_string()).unwrap();
        std::fs::write(folder.path().join("values"), json!(values).to_string()).unwrap();
        let arguments = [
            "-m",
            "jsonschema",
            "--validator",
            "Draft202012Validator",
            "--instance",
            "values",
            "schema",
        ];
        assert!(
            Command::new("/usr/bin/python3")
                .args(arguments)
                .current_dir(&folder)
                .status()
                .unwrap()
                .success()
        );
    }
}

/// Leaves two evacuations ended, and the VMs where they were.
pub fn serves_scripts<'a>(site: &Site<'_>, address: &'a Address) -> Script<'a> {
    let description = http(&format!("{}/openapi.json", address.api), &[], None).1;
    let mut script = Script {
        id: "evac-1".into(),
        address,
        description,
        seen: Vec::new(),
        served: BTreeSet::new(),
    };
    script.post("/limits", json!({"limits": ["all=1Mbit"]}), 200);
    script.post("/limits", json!({"limits": ["core0=fast"]}), 400);
    script.post("/plans", json!({"source": "a"}), 422);
    script.post("/plans", json!({"sources": ["a"], "selector": ""}), 400);
    script.post("/plans", json!({"sources": ["a"], "selector": "teir!=db"}), 400);
    script.post("/cordon", json!({"places": vec!["h[1-4096]"; 100]}), 400);
    let limited = json!({"sources": ["a"], "selector": "!frozen", "link_limits": ["all=16Mbit"]});
    let text = script.post("/plans", limited, 200)["text"].to_string();
    assert!(text.contains("core0 16") && text.contains("no VM has the label frozen"), "{text}");
    assert!(script.call("/vms?search=tier!=DB", None, 200)["warnings"].is_array());
    assert_eq!(script.call("/vms?sort=-vm", None, 200)["rows"][0]["name"], "web-1");
    script.call("/vms?sort=size", None, 400);
    script.post("/hosts/{name}/recovery", json!({"force": true}), 409);
    script.call("/events?host=a-01", None, 404);
    let start =
        script.post("/plans", json!({"sources": ["a"], "selector": "tier=db"}), 200)["start"]
            .take();
    for _ in 0..2 {
        let started = script.post("/evacuations", start.clone(), 200);
        assert!(started["id"] == "evac-1" && started["totals"]["vms"] == 1, "{started}");
    }
    wait_until("it moves", || {
        let seen = script.call("/site", None, 200);
        seen["moving"]["total"] == 1 && seen["problems"].is_object()
    });
    script.read_all();
    assert_eq!(script.call("/vms?search=tier%3Ddb", None, 200)["rows"][0]["name"], "db-1");
    script.post("/evacuations/{id}/restore", json!({"validate_only": true}), 409);
    for action in ["pause", "resume", "cancel"] {
        script.post(&format!("/evacuations/{{id}}/{action}"), json!({}), 200);
    }
    assert_eq!(site.cli_code(&["status", "evac-1", "--watch"]).unwrap(), Some(5));
    let single = script.post("/migrations", json!({"vm": "web-1", "target_host": "b-1"}), 200);
    let id = single["id"].as_str().unwrap();
    for (migration, status) in [("mig-999", 404), (id, 200)] {
        script.id = migration.into();
        script.post("/migrations/{id}/cancel", json!({}), status);
    }
    assert_eq!(site.cli_code(&["migration", "show", id, "--watch"]).unwrap(), Some(5));
    assert_eq!(script.post("/migrations/{id}/force-switchover", json!({}), 200)["id"], id);
    script.id = "evac-1".into();
    script.post("/plans", json!({"sources": ["a"], "disruption": "some"}), 400);
    script.read_all();
    wait_until("b is empty", || site.cli_code(&["plan", "b"]).unwrap() == Some(0));
    let of_nothing = script.post("/plans", json!({"sources": ["b"]}), 200)["start"].take();
    script.post("/evacuations", of_nothing, 200);
    script.post("/plans", json!({"sources": ["a"]}), 409);
    script.post("/cordon", json!({"places": ["b"], "reason": "new switch"}), 200);
    script.post("/uncordon", json!({"places": ["b"]}), 200);
    script
}

/// Once `evac-3` has moved the VMs.
pub fn plan_the_way_back(script: &mut Script<'_>) {
    script.id = "evac-3".into();
    script.post("/evacuations/{id}/restore", json!({"validate_only": true}), 200);
}

/// The rest of the script, once `a-1` is empty and its agent is gone.
pub fn finish(site: &Site<'_>, mut script: Script<'_>) {
    wait_until("a-1 is away", || {
        script.call("/hosts/{name}", None, 200)["host"]["connected"] == false
    });
    script.post("/hosts/{name}/recovery", json!({"force": true}), 200);
    let ca = site.lab().folder().join("tls");
    site.cli_json(&["issue", "viewer", "viewer", "--ca", ca.to_str().unwrap()]).unwrap();
    let (_process, address) = dashboard::start(site, "viewer").unwrap();
    let mut script = Script { address: &address, ..script };
    assert_eq!(script.call("/session", None, 200)["may_operate"], false);
    assert_eq!(script.post("/cordon", json!({"places": ["b"]}), 403)["reason"], "NOT_PERMITTED");
    assert_eq!(script.call("/session", None, 200)["may_administer"], false);
    script.post("/hosts/{name}/recovery", json!({"force": true}), 403);
    script.validate();
}

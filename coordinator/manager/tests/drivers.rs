//! The drivers against stubs. The lab has real Nova and `virsh`.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use rackferry_manager::nova::{Nova, Sources};
use rackferry_manager::{Manager, Program, call};
use rackferry_model::manager::{ManagerCall, ManagerError};
use rackferry_test_support::http::{self, Answer, Request};
use rackferry_test_support::write_script;
use serde_json::{Value, json};

const SECRET: &str = "0123";
const CLOUDS: &str = "clouds:\n  one:\n    identity_api_version: 3\n    auth:\n      auth_url: URL/v3/\n      \
    application_credential_id: 1e5\n      application_credential_secret: 0123\n";

struct Stub {
    url: String,
    requests: Arc<Mutex<Vec<Request>>>,
    folder: tempfile::TempDir,
}

impl Stub {
    /// Each login gets another token: the number of requests so far.
    fn new(compute: impl Fn(&Request) -> Answer + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (url, requests) =
            (format!("http://{}", listener.local_addr().unwrap()), Arc::<Mutex<Vec<_>>>::default());
        let at = |interface, region| json!({ "interface": interface, "region_id": region, "url": format!("{url}/{interface}/{region}") });
        let endpoints = [at("internal", "west"), at("public", "east"), at("public", "west")];
        let (catalog, seen) = (
            json!({ "token": { "catalog": [{ "type": "compute", "endpoints": endpoints }] } }),
            requests.clone(),
        );
        http::serve(listener, move |request| {
            let mut seen = seen.lock().unwrap();
            seen.push(request.clone());
            match request.line.as_str() {
                "POST /v3/auth/tokens" => (
                    201,
                    format!("X-Subject-Token: {}\r\n", seen.len()),
                    catalog.to_string().into(),
                ),
                _ => compute(&request),
            }
        });
        Self { url, requests, folder: tempfile::tempdir().unwrap() }
    }

    fn nova(&self, files: &[(&str, &str)], variables: &str) -> Nova {
        for (name, text) in files {
            std::fs::write(
                self.folder.path().join(name),
                text.replace("URL/", &format!("{}/", self.url)),
            )
            .unwrap();
        }
        let variables = variables.split(' ').filter_map(|one| one.split_once('='));
        let variables = variables
            .map(|(name, value)| (name.to_owned(), value.replace("URL", &self.url)))
            .collect();
        Nova::new(Sources { cloud: None, variables, folders: vec![self.folder.path().into()] })
    }

    fn lines(&self) -> Vec<String> {
        self.requests.lock().unwrap().iter().map(|it| it.line.clone()).collect()
    }
}

fn start(manager: &impl Manager) -> Result<(), ManagerError> {
    manager.start("u", &"a".into(), &"b".into())
}

/// What Keystone gets, and the request that follows.
fn login(files: &[(&str, &str)], variables: &str) -> (Value, String) {
    let stub = Stub::new(|_| http::json(202, &""));
    start(&stub.nova(files, variables)).unwrap();
    let mut body: Value = serde_json::from_str(&stub.requests.lock().unwrap()[0].body).unwrap();
    (body["auth"].take(), stub.lines().remove(1))
}

#[test]
fn a_credential_is_found_however_it_is_given() {
    let usual = login(&[("clouds.yaml", CLOUDS)], "");
    assert_eq!(
        usual.0["identity"]["application_credential"],
        json!({ "id": "1e5", "secret": SECRET })
    );
    assert_eq!(usual.1, "POST /public/east/v2.1/servers/u/action");
    let windows = format!("\u{feff}---\n{CLOUDS}").replace('\n', "\r\n");
    let secure = "clouds: {one: {auth: {application_credential_secret: '0123'}}}";
    let merged = CLOUDS.replace("one:", "one: &one") + "  two:\n    <<: *one\n    verify: true\n";
    assert_eq!(login(&[("clouds.yml", &windows)], ""), usual);
    assert_eq!(
        login(&[("clouds.yaml", &CLOUDS.replace(SECRET, "")), ("secure.yaml", secure)], ""),
        usual
    );
    assert_eq!(login(&[("clouds.yaml", &merged)], "OS_CLOUD=two OS_AUTH_URL=elsewhere"), usual);
    assert_eq!(
        login(
            &[],
            "OS_AUTH_URL=URL OS_APPLICATION_CREDENTIAL_ID=1e5 OS_APPLICATION_CREDENTIAL_SECRET=0123"
        ),
        usual
    );
    assert!(login(&[("clouds.yaml", CLOUDS)], "OS_REGION_NAME=west").1.contains("/public/west/"));
}

#[test]
fn an_openrc_with_a_password_works() {
    let (auth, line) = login(
        &[],
        "OS_AUTH_URL=URL OS_USERNAME=u OS_PASSWORD=p OS_USER_DOMAIN_NAME=D OS_TENANT_NAME=t OS_INTERFACE=internal",
    );
    assert_eq!(
        auth["identity"]["password"]["user"],
        json!({ "name": "u", "password": "p", "domain": { "name": "D" } })
    );
    assert_eq!(auth["scope"]["project"], json!({ "name": "t", "domain": { "id": "default" } }));
    assert!(line.contains("/internal/west/"));
}

#[test]
fn mistakes_are_named_and_the_secret_is_not() {
    let clouds = CLOUDS.replace(SECRET, "hunter2");
    let mistakes = [
        (clouds.replace("hunter2", "[hunter2"), "clouds.yaml, line"),
        (clouds.replace("_secret: hunter2", "_secret: {hunter2: 1}"), "clouds.yaml, line 7"),
        (clouds.clone() + "  two: {}\n", "one, two"),
        (clouds.replace("auth_url", "url"), "no auth_url"),
        (clouds.replace("URL/v3/", "URL/echo/"), "check auth_url and the credential"),
        (clouds.clone() + "    region_name: north\n", "no public compute endpoint in north"),
        (clouds + "    auth_type: v3oidcpassword\n", "v3oidcpassword is not supported"),
        (String::new(), "no cloud is known"),
    ];
    for (text, expected) in mistakes {
        let stub =
            Stub::new(|request| http::json(400, &json!({ "error": { "message": request.body } })));
        let error = start(&stub.nova(&[("clouds.yaml", &text)], "")).unwrap_err();
        assert!(error.text().contains(expected) && !error.text().contains("hunter2"), "{error:?}");
    }
}

#[test]
fn only_a_start_with_an_expired_token_is_repeated() {
    let stub = Stub::new(|request| {
        http::json(if request.headers.contains("x-auth-token: 1\r") { 401 } else { 202 }, &"")
    });
    start(&stub.nova(&[("clouds.yaml", CLOUDS)], "")).unwrap();
    assert_eq!(stub.lines().len(), 4);
    for (status, is_refused) in [(409, true), (403, true), (504, false), (307, false), (0, false)] {
        let stub = Stub::new(move |_| (status, "Location: /other\r\n".into(), b"<html>".into()));
        let error = start(&stub.nova(&[("clouds.yaml", CLOUDS)], "")).unwrap_err();
        assert_eq!(
            (matches!(error, ManagerError::Refused(_)), stub.lines().len()),
            (is_refused, 2),
            "{error:?}"
        );
    }
}

#[test]
fn a_refusal_is_lasting_only_if_the_server_is_its_cause() {
    let answers = [
        (400, "Operation 'live-migration' not supported for SEV-enabled instance (u).", true),
        (400, "vTPM live migration is not supported by old nova-compute services.", true),
        (409, "Feature not supported with instances that have shares.", true),
        (403, "Forbidden with instances that have accelerators.", true),
        (400, "Compute host b could not be found.", false),
        (409, "Cannot 'os-migrateLive' instance u while it is in task_state rebooting", false),
        (403, "Policy doesn't allow this to be performed.", false),
        (503, "not supported", false),
    ];
    for (status, message, is_lasting) in answers {
        let stub = Stub::new(move |_| http::json(status, &json!({ "it": { "message": message } })));
        let error = start(&stub.nova(&[("clouds.yaml", CLOUDS)], "")).unwrap_err();
        assert_eq!(matches!(error, ManagerError::Unmovable(_)), is_lasting, "{error:?}");
        assert_eq!(matches!(error, ManagerError::Unavailable(_)), status == 503, "{error:?}");
        assert_eq!(
            matches!(error, ManagerError::Apart(_)),
            message.contains("host b"),
            "{error:?}"
        );
    }
}

#[test]
fn nova_chooses_only_if_it_has_no_host_beside_the_offered() {
    for (status, host) in [("disabled", None), ("enabled", Some("b")), ("UNKNOWN", Some("b"))] {
        let all = [("a", "enabled"), ("b", "enabled"), ("c", "enabled"), ("other", status)];
        let all =
            all.map(|(host, status)| json!({ "host": host, "status": status, "state": "down" }));
        let stub = Stub::new(move |_| http::json(200, &json!({ "services": all })));
        let or_any_of = vec!["b".into(), "c".into()];
        let start = ManagerCall::Start {
            uuid: "u".into(),
            source: "a".into(),
            target: "b".into(),
            or_any_of,
        };
        call(&stub.nova(&[("clouds.yaml", CLOUDS)], ""), &start).unwrap();
        let body = stub.requests.lock().unwrap().pop().unwrap().body;
        let body: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(body["os-migrateLive"].get("host"), Some(&json!(host)));
    }
}

#[test]
fn a_server_is_gone_only_if_nova_says_so() {
    let answers = [
        (404, r#"{"itemNotFound": {}}"#, true),
        (404, "<html>", false),
        (200, r#"{"server": {"id": "u", "status": "UNKNOWN"}}"#, false),
    ];
    for (status, body, is_gone) in answers {
        let stub = Stub::new(move |request| match request.line.contains("os-migrations") {
            true => http::json(200, &r#"{"migrations": []}"#),
            false => http::json(status, &body),
        });
        let status = stub.nova(&[("clouds.yaml", CLOUDS)], "").status("u");
        assert_eq!(status.ok().map(|it| it.vm), is_gone.then_some(None), "{body}");
    }
}

#[test]
fn a_program_is_believed_only_if_its_answer_is_whole() {
    let (folder, runtime) = (tempfile::tempdir().unwrap(), tokio::runtime::Runtime::new().unwrap());
    let program = Program { path: folder.path().join("driver"), runtime: runtime.handle().clone() };
    let vm = r#"{"name": "a", "uuid": "U", "host": "h", "memory_bytes": 1, "state": "running"}"#;
    let (list, status) =
        (ManagerCall::List(Default::default()), ManagerCall::Status { uuid: "u".into() });
    let cases = [
        (
            &status,
            format!(r#"echo warning >&2; echo '{{"vm": {vm}, "migrations": []}}'"#),
            "Ok(Status",
        ),
        (&status, r#"echo '{"migrations": []}'"#.into(), "missing field `vm`"),
        (&list, format!(r#"echo '{{"hosts": [], "vms": [{vm}, {vm}]}}'"#), "twice"),
        (&list, r#"printf %s '{"refused": "no\u001b[2J"}'"#.into(), r#"Refused("no [2J")"#),
        (&list, r#"echo '{"refused": "no", "lasting": true}'"#.into(), r#"Unmovable("no")"#),
        (&list, "true".into(), "driver list` prints is invalid"),
        (&list, "echo '{}'; echo no route >&2; exit 1".into(), "says: no route"),
    ];
    for (asked, script, expected) in cases {
        write_script(&program.path, &script);
        let answer = format!("{:?}", call(&program, asked));
        assert!(answer.contains(expected), "{script}: {answer}");
    }
}

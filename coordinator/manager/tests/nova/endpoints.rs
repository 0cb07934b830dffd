//! Files and variables lead to the endpoint that openstacksdk reaches, or to a refusal.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::process::Command;

use rackferry_manager::Manager;
use rackferry_manager::nova::{Nova, Sources};
use rackferry_test_support::http;
use serde_json::json;

const AUTH: &str =
    "auth_url: 'ROOT/v3', username: u, password: p, project_id: p, user_domain_id: d";
const RC: &str = "auth_url: ROOT/v3;username: u;password: p;project_id: p;user_domain_id: d";

/// Lines of a cloud, and where they lead.
const SETTINGS: [(&str, &str); 33] = [
    ("verify: no", "A/public"),
    ("region_name: B", "B/public"),
    ("region-name: B", "B/public"),
    ("region_name: 7", "7/public"),
    ("region_name: B,A", "B/public"),
    ("region_name: [B, A]", "B/public"),
    ("region_name: ''", "A/public"),
    ("region_name: A;region_name: B", "B/public"),
    ("region_name: A;regions: [B, A]", "B/public"),
    ("regions: []", "A/public"),
    ("regions: [{name: B, values: {interface: admin, region_name: A}}]", "B/admin"),
    ("regions: [A, {name: B, values: {interface: admin}}]", "A/public"),
    ("compute_region_name: 7", "7/public"),
    ("compute_region_name: ''", "A/public"),
    ("compute_region_name: ~", "A/public"),
    ("interface: internal", "A/internal"),
    ("interface: ", "A/public"),
    ("interface: [none, admin, public]", "A/admin"),
    ("interface: !!str admin # a comment", "A/admin"),
    ("interface: >-;  admin", "A/admin"),
    ("endpoint_type: adminURL;interface: internal", "A/admin"),
    ("endpoint_type: ''", "A/public"),
    ("compute-interface: admin", "A/admin"),
    ("compute_endpoint_type: internalURL", "A/internal"),
    ("identity_interface: admin;image_region_name: B", "A/public"),
    ("compute_service_name: second", "second/A/public"),
    ("compute_service_type: legacy", "legacy/A/public"),
    ("compute_endpoint: ROOT/old/v2.1", "old"),
    ("compute_endpoint_override: ROOT/own{region_name}/v2.1/", "own"),
    ("endpoint_override: ROOT/none/v2.1", "A/public"),
    ("compute_api_version: 2", "A/public"),
    ("x: &x {interface: admin};<<: [*x, {interface: internal, region_name: B}]", "B/admin"),
    ("interface: internal;<<: {interface: admin}", "A/internal"),
];

/// Keystone, and a Nova at every other path, which refuses a call by naming it.
fn serve() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let root = format!("http://{}", listener.local_addr().unwrap());
    let services =
        [("legacy", "old", "/legacy"), ("compute", "nova", ""), ("compute", "second", "/second")];
    let catalog = services.map(|(kind, name, path)| {
        let endpoints = ["A", "B", "7"].map(|region| {
            ["internal", "public", "admin"].map(|interface| {
                let url = format!("{root}{path}/{region}/{interface}/v2.1");
                json!({ "interface": interface, "region_id": region, "region": region, "url": url })
            })
        });
        json!({ "type": kind, "name": name, "endpoints": endpoints.concat() })
    });
    let token = json!({ "token": {
        "catalog": catalog, "expires_at": "2099-01-01T00:00:00Z", "methods": ["password"],
        "project": { "id": "p" }, "user": { "id": "u" },
    } });
    let url = root.clone();
    http::serve(listener, move |request| {
        let path = request.line.split_once(' ').unwrap().1.trim_end_matches('/');
        let links = json!([{ "rel": "self", "href": format!("{url}{path}") }]);
        match path.rsplit('/').next().unwrap() {
            "tokens" => (201, "X-Subject-Token: t\r\n".into(), token.to_string().into()),
            id @ ("v3" | "v2.1") => http::json(
                200,
                &json!({ "version": { "id": id, "status": "CURRENT", "links": links } }),
            ),
            _ => http::json(409, &json!({ "it": { "message": format!("{url}{path}") } })),
        }
    });
    root
}

fn endpoint(root: &str, text: &str) -> Result<String, String> {
    let path = text.split_once(root).and_then(|it| it.1.split_once("/v2.1/servers"));
    path.map(|it| it.0.trim_matches('/').to_owned()).ok_or_else(|| text.to_owned())
}

/// The lines of clouds.yaml, secure.yaml and the profile, and the variables.
type Layers = [&'static str; 4];

struct Case {
    folder: tempfile::TempDir,
    variables: BTreeMap<String, String>,
}

impl Case {
    /// Without lines in clouds.yaml the variables are a cloud of their own.
    fn new(root: &str, [own, secure, profile, variables]: [&str; 4]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let files = [
            ("clouds.yaml", format!("clouds:\n a:;auth: {{{AUTH}}};cloud: p;{own}")),
            ("secure.yaml", format!("clouds:\n a:;auth: {{password: q}};{secure}")),
            ("clouds-public.yaml", format!("public-clouds:\n p:;verify: true;{profile}")),
        ];
        for (name, text) in files {
            let text = text.replace(';', "\n  ").replace("ROOT", root);
            std::fs::write(folder.path().join(name), text).unwrap();
        }
        let lines =
            if own.is_empty() { RC } else { "cloud: a" }.split(';').chain(variables.split(';'));
        let variables = lines.filter_map(|it| it.split_once(": ")).map(|(key, value)| {
            (format!("OS_{}", key.to_uppercase()), value.replace("''", "").replace("ROOT", root))
        });
        Self { folder, variables: variables.collect() }
    }

    fn reached(&self, root: &str) -> Result<String, String> {
        let (variables, folders) = (self.variables.clone(), vec![self.folder.path().into()]);
        let nova = Nova::new(Sources { cloud: None, variables, folders });
        endpoint(root, nova.cancel("u", "1").unwrap_err().text())
    }
}

#[test]
fn each_setting_leads_to_its_endpoint() {
    let root = serve();
    for (lines, expected) in SETTINGS {
        let reached = Case::new(&root, [lines, "", "", ""]).reached(&root);
        assert_eq!(reached.as_deref(), Ok(expected), "{lines}");
    }
}

#[test]
fn the_variable_chooses_the_region_of_a_files_cloud() {
    let root = serve();
    for (lines, expected) in [
        ("region_name: A", "B/public"),
        ("profile: other", "B/public"),
        ("regions: [A, {name: B, values: {interface: admin}}]", "B/admin"),
        ("regions: [{name: A, values: {interface: admin}}, B]", "B/public"),
    ] {
        let reached = Case::new(&root, [lines, "", "", "region_name: B"]).reached(&root);
        assert_eq!(reached.as_deref(), Ok(expected), "{lines}");
    }
}

#[test]
fn what_is_ambiguous_or_endless_is_refused() {
    let root = serve();
    let doubling: Vec<_> = (0..25).map(|n| format!("a: &a{} [*a{n}, *a{n}]", n + 1)).collect();
    let doubling = format!("a: &a0 {};{}", "x".repeat(9999), doubling.join(";"));
    let cases = [
        ("compute_interface: admin;compute_endpoint_type: public", "remove one"),
        ("endpoint-type: admin", "write endpoint_type"),
        ("region_name: A;region-name: B", "remove one"),
        ("profile: other", "the profile other is not"),
        ("regions: [{values: {}}]", "name and values"),
        ("password: !vault abc", "line 5"),
        ("a: &a [*a]", "line 5"),
        (doubling.as_str(), "clouds.yaml, line"),
    ];
    for (lines, expected) in cases {
        let refusal = Case::new(&root, [lines, "", "", ""]).reached(&root).unwrap_err();
        assert!(refusal.contains(expected), "{refusal}");
    }
}

/// Each setting alone, and every pair of them in two places.
fn combinations() -> Vec<Layers> {
    let places = [(0, 1), (0, 2), (1, 2), (0, 3)];
    let mut all = Vec::new();
    for (first, (one, _)) in SETTINGS.into_iter().enumerate() {
        all.extend([[one, "", "", ""], ["", "", "", one]]);
        for (second, (other, _)) in SETTINGS.into_iter().enumerate() {
            let (mut layers, (here, there)) =
                (["verify: true", "", "", ""], places[(first + second) % 4]);
            (layers[here], layers[there]) = (one, other);
            all.push(layers);
        }
    }
    all
}

#[test]
#[ignore = "needs the openstacksdk of the lab's Nova, and minutes"]
fn openstacksdk_reaches_the_same_endpoints() {
    let cache = std::env::var("RACKFERRY_CACHE").unwrap_or_else(|_| "/var/cache/rackferry".into());
    let (root, all, file) = (serve(), combinations(), tempfile::NamedTempFile::new().unwrap());
    let cases: Vec<_> = all.iter().map(|layers| Case::new(&root, *layers)).collect();
    let asked: Vec<_> = cases.iter().map(|it| (it.folder.path(), &it.variables)).collect();
    std::fs::write(file.path(), json!(asked).to_string()).unwrap();
    let mut python = Command::new(format!("{cache}/nova/venv/bin/python"));
    let output = python.args(["-c", include_str!("endpoints.py")]).arg(file.path()).output();
    let printed = String::from_utf8(output.expect("the lab's Nova is installed").stdout).unwrap();
    let ambiguous = ["remove one", "openstacksdk ignores"];
    let (mut same, mut refused, mut wrong) = (0, 0, Vec::new());
    for ((layers, case), line) in all.iter().zip(&cases).zip(printed.lines()) {
        let Ok(theirs) = endpoint(&root, line) else { continue };
        match case.reached(&root) {
            Ok(ours) if ours == theirs => same += 1,
            Err(why) if ambiguous.iter().any(|it| why.contains(it)) => refused += 1,
            // Beside a file's cloud the variable counts, as for the command `openstack`.
            _ if !layers[0].is_empty()
                && case.variables.get("OS_REGION_NAME").is_some_and(|it| !it.is_empty()) => {}
            ours => wrong.push(format!("{layers:?}: {ours:?}, not {theirs}")),
        }
    }
    println!("{} cases: {same} with the same endpoint, {refused} refused as ambiguous", all.len());
    assert!(wrong.is_empty() && same > all.len() * 3 / 4, "{}", wrong.join("\n"));
}

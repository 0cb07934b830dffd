//! Chromium, driven by WebDriver.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use base64::prelude::*;
use rackferry_test_support::{Wait, free_port, wait_until};
use rackferry_tests::Lab;
use rackferry_tests::lab::topology::management;
use rackferry_tests::procs::Process;
use serde_json::{Value, json};

use super::api::http;

const WAIT: Duration = Duration::from_secs(120);
pub const TAB: &str = "\u{e004}";
pub const ENTER: &str = "\u{e007}";

pub struct Browser {
    session: String,
    _driver: Process,
}

impl Browser {
    pub fn open(lab: &Lab, url: &str) -> Self {
        let port = free_port();
        let mut driver = Command::new("chromedriver");
        driver.args([format!("--port={port}"), "--silent".into()]).env("TMPDIR", lab.folder());
        let _driver =
            Process::start(lab.prefix(), &management(lab.prefix()), "browser", &mut driver)
                .unwrap();
        wait_until("the driver listens", || {
            std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
        let mut browser = Self { session: format!("http://127.0.0.1:{port}/session"), _driver };
        // Labs run as root, for whom Chromium has no sandbox.
        let args = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--hide-scrollbars",
            "--disable-component-update",
            "--no-proxy-server",
            "--window-size=1280,900",
        ];
        let wanted = json!({"goog:chromeOptions": {"args": args}, "goog:loggingPrefs": {"browser": "SEVERE"}});
        let session = browser.post("", json!({"capabilities": {"alwaysMatch": wanted}})).unwrap();
        browser.session += &format!("/{}", session["sessionId"].as_str().unwrap());
        browser.visit(url);
        browser
    }

    fn post(&self, path: &str, body: Value) -> Result<Value, Value> {
        let (status, mut answer) = http(&format!("{}{path}", self.session), &[], Some(body));
        if status == 200 {
            Ok(answer["value"].take())
        } else {
            Err(answer["value"]["message"].take())
        }
    }

    pub fn visit(&self, url: &str) {
        self.post("/url", json!({"url": url})).unwrap();
    }

    /// The value of an expression.
    pub fn eval(&self, script: &str) -> Value {
        self.post("/execute/sync", json!({"script": format!("return {script}"), "args": []}))
            .unwrap()
    }

    pub fn devtools(&self, command: &str, params: Value) -> Value {
        self.post("/goog/cdp/execute", json!({"cmd": command, "params": params})).unwrap()
    }

    pub fn text(&self) -> String {
        self.eval("document.body.innerText").as_str().unwrap().to_owned()
    }

    /// The page changes under the test.
    fn retry(&self, attempt: impl Fn() -> Result<Value, Value>) {
        if let Err(why) = Wait::within(WAIT).every_ms(200).retry(attempt) {
            panic!("{why}\n{}\n{:?}", self.text(), self.errors());
        }
    }

    pub fn sees(&self, text: &str) {
        self.retry(|| {
            self.text().contains(text).then_some(Value::Null).ok_or(json!({"missing": text}))
        });
    }

    fn act(&self, path: &str, action: &str, body: &Value) {
        self.retry(|| {
            let found = self.post(
                "/element",
                json!({"using": "xpath", "value": format!("({path})[last()]")}),
            )?;
            let id = found.as_object().unwrap().values().next().unwrap().as_str().unwrap();
            self.post(&format!("/element/{id}/{action}"), body.clone())
        });
    }

    /// The button or link of this name.
    pub fn click(&self, name: &str) {
        self.act(
            &format!("(//button|//a)[@aria-label='{name}' or text()='{name}']"),
            "click",
            &json!({}),
        );
    }

    /// Types into what has the focus.
    pub fn keys(&self, text: &str) {
        let press =
            |key: char| ["keyDown", "keyUp"].map(|kind| json!({"type": kind, "value": key}));
        let actions: Vec<_> = text.chars().flat_map(press).collect();
        self.post(
            "/actions",
            json!({"actions": [{"type": "key", "id": "keys", "actions": actions}]}),
        )
        .unwrap();
    }

    pub fn fill(&self, id: &str, text: &str) {
        self.act(&format!("//input[@id='{id}']"), "value", &json!({"text": text}));
    }

    /// The errors of scripts and of the security policy.
    pub fn errors(&self) -> Vec<Value> {
        let log = self.post("/se/log", json!({"type": "browser"})).unwrap();
        log.as_array().unwrap().iter().filter(|it| it["source"] != "network").cloned().collect()
    }

    /// Checks that the page fits a phone and a desktop. Saves pictures in `RACKFERRY_PICTURES`.
    pub fn look(&self, name: &str) {
        for (device, width, height) in [("phone", 375, 1700), ("desktop", 1280, 1020)] {
            let size =
                json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
            self.devtools("Emulation.setDeviceMetricsOverride", size);
            assert_eq!(
                self.eval("document.documentElement.scrollWidth <= innerWidth"),
                true,
                "{name} on a {device}"
            );
            let Some(folder) = std::env::var_os("RACKFERRY_PICTURES") else { continue };
            for scheme in ["dark", "light"] {
                let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
                self.devtools("Emulation.setEmulatedMedia", json!({"features": features}));
                let picture = self.devtools("Page.captureScreenshot", json!({}));
                let picture = BASE64_STANDARD.decode(picture["data"].as_str().unwrap()).unwrap();
                std::fs::write(
                    Path::new(&folder).join(format!("{name}-{device}-{scheme}.png")),
                    picture,
                )
                .unwrap();
            }
        }
    }
}

//! A site on loopback: a coordinator and an agent for each `agent-*.toml`, in one folder, with real
//! QEMUs.

use std::cell::RefCell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rackferry_test_support::Wait;
use serde_json::Value;

use super::Answer;
use super::requests::{Recorded, Recorder, replay};
use crate::image::Qemu;
use crate::procs::{self, Process};

/// Marks its processes.
const PREFIX: &str = "rf-released";
/// Where the coordinator is, as its settings say.
const COORDINATOR: &str = "127.77.0.1:7400";
/// What is not a recording's, and what stands for it there.
const SITE: &str = "@SITE@";
const FIRMWARE: &str = "'@FIRMWARE@'";
const QEMU: &str = "@QEMU@";
/// By it an agent tells a copy of its state from the original.
const MACHINE: &str = "/sys/class/dmi/id/product_uuid";
const LIMIT: Duration = Duration::from_secs(120);

/// A running site; it ends when it is dropped, its VMs too.
pub(super) struct Site {
    folder: PathBuf,
    programs: PathBuf,
    daemons: Vec<Process>,
    recorder: Recorder,
    /// The last evacuation, or `evac-1`.
    last: RefCell<String>,
}

impl Site {
    /// Starts programs on a recorded site.
    pub(super) fn unpack(recorded: &Path, programs: &Path) -> Result<Self> {
        procs::sweep(PREFIX)?;
        let folder = std::env::temp_dir().join(PREFIX);
        if folder.exists() {
            fs::remove_dir_all(&folder)?;
        }
        copy(recorded, &folder, &|name, bytes| {
            let bytes = match name.ends_with(".redb") {
                true => zstd::decode_all(bytes)?,
                false => bytes.to_vec(),
            };
            Ok(replaced(bytes, &folder, false))
        })?;
        let mut site = Self {
            recorder: Recorder::start(COORDINATOR)?,
            folder,
            programs: programs.to_owned(),
            daemons: Vec::new(),
            last: RefCell::new("evac-1".to_owned()),
        };
        let settings = site.folder.join("coordinator.toml");
        site.start("rackferry-coordinator", &settings)?;
        for agent in site.agents()? {
            let settings = site.settings(&agent);
            site.start("rackferry-agent", &settings)?;
        }
        site.wait_connected()?;
        Ok(site)
    }

    fn settings(&self, agent: &str) -> PathBuf {
        self.folder.join(format!("agent-{agent}.toml"))
    }

    fn agents(&self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let name = name.strip_prefix("agent-").and_then(|name| name.strip_suffix(".toml"));
            names.extend(name.map(str::to_owned));
        }
        names.sort();
        Ok(names)
    }

    fn start(&mut self, program: &str, settings: &Path) -> Result<()> {
        let name = settings.file_stem().context("no name")?.to_string_lossy();
        // A daemon of the last site ends a little after its `unshare`.
        let table: toml::Table = fs::read_to_string(settings)?.parse()?;
        let listen = table.get("listen").and_then(toml::Value::as_str).unwrap_or(COORDINATOR);
        let metrics = table.get("metrics_listen").and_then(toml::Value::as_str);
        for address in [listen].into_iter().chain(metrics) {
            self.wait("the address is free", || Ok(std::net::TcpListener::bind(address).is_ok()))?;
        }
        let log = fs::File::create(self.folder.join(format!("{name}.log")))?;
        // In one process namespace, each agent would report the QEMUs of the others as left on its
        // host.
        let mut command = Command::new("unshare");
        command.args(["--pid", "--kill-child", "--mount-proc"]).arg(self.programs.join(program));
        command.arg("--config").arg(settings).current_dir(&self.folder);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.daemons.push(Process::start_here(PREFIX, program, &mut command)?);
        Ok(())
    }

    fn wait_connected(&self) -> Result<()> {
        let agents = self.agents()?.len();
        self.wait("its agents connect", || {
            let hosts = self.rackferry(&["host", "list"])?.1;
            let hosts = hosts["hosts"].as_array().cloned().unwrap_or_default();
            Ok(hosts.iter().filter(|host| host["connected"] == true).count() == agents)
        })
    }

    fn wait(&self, what: &str, holds: impl Fn() -> Result<bool>) -> Result<()> {
        let what = format!("{what}; see {}", self.folder.display());
        Wait::within(LIMIT).every_ms(200).try_until(&what, holds)
    }

    /// The command line, in JSON: its exit code, and the last that it printed.
    fn rackferry(&self, arguments: &[&str]) -> Result<(i32, Value)> {
        let mut command = Command::new(self.programs.join("rackferry"));
        command.args(["--coordinator", self.recorder.address(), "--tls", "off"]);
        command.args(["--output", "ndjson"]).args(arguments);
        let output = command.current_dir(&self.folder).stdin(Stdio::null()).output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        let json = said.lines().rev().find_map(|line| serde_json::from_str(line).ok());
        Ok((output.status.code().unwrap_or(-1), json.unwrap_or_default()))
    }

    /// The answers to everything in `offered.txt`: lines for `rackferry`, or for an agent
    /// (`@HOST vm ...`); `LAST` is the last evacuation.
    pub(super) fn answers(&self) -> Result<Vec<Answer>> {
        let text = fs::read_to_string(self.folder.join("offered.txt"))?;
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines.map(|line| self.answer(line)).collect()
    }

    fn answer(&self, line: &str) -> Result<Answer> {
        let last = self.last.borrow().clone();
        let words: Vec<&str> =
            line.split_whitespace().map(|word| if word == "LAST" { &last } else { word }).collect();
        let (code, json) = match words[0].strip_prefix('@') {
            Some(agent) => (self.order(agent, &words[1..])?, Value::Null),
            None => self.rackferry(&words)?,
        };
        if let Some(id) = json["id"].as_str().filter(|id| id.starts_with("evac-")) {
            self.last.replace(id.to_owned());
        }
        Ok(Answer { line: line.to_owned(), code, json })
    }

    /// An order to an agent; the coordinator has heard of what came of it when this returns.
    fn order(&self, agent: &str, order: &[&str]) -> Result<i32> {
        let mut command = Command::new(self.programs.join("rackferry-agent"));
        command.arg("--config").arg(self.settings(agent)).args(order);
        let output = command.current_dir(&self.folder).stdin(Stdio::null()).output()?;
        let Some(code) = output.status.code() else { bail!("{order:?} was killed") };
        if let ["vm", "start", spec] = order
            && code == 0
        {
            let vm = spec.trim_end_matches(".toml");
            self.wait("the VM runs", || Ok(self.rackferry(&["check", vm])?.0 == 0))?;
        }
        Ok(code)
    }

    /// Ends everything as a power failure would, and writes down what is stored.
    pub(super) fn pack(mut self, to: &Path) -> Result<()> {
        self.daemons.clear();
        procs::sweep(PREFIX)?;
        if to.exists() {
            fs::remove_dir_all(to)?;
        }
        copy(&self.folder, to, &|name, bytes| {
            let bytes = replaced(bytes.to_vec(), &self.folder, true);
            Ok(if name.ends_with(".redb") { zstd::encode_all(&bytes[..], 19)? } else { bytes })
        })
    }

    /// What clients have said.
    pub(super) fn requests(&self) -> Vec<Recorded> {
        self.recorder.requests()
    }

    /// Says it again; returns what was not understood.
    pub(super) fn replay(&self, requests: &[Recorded]) -> Result<Vec<String>> {
        replay(COORDINATOR, requests)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.daemons.clear();
        if let Err(error) = procs::sweep(PREFIX) {
            eprintln!("{error:#}");
        }
    }
}

/// Makes of a file, by its name and content, what is written in its place.
type Change<'a> = &'a dyn Fn(&str, &[u8]) -> Result<Vec<u8>>;

/// Copies a folder's files, changed, without what is no file and without logs.
fn copy(from: &Path, to: &Path, change: Change<'_>) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let to = to.join(&name);
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &to, change)?;
        } else if entry.file_type()?.is_file() && !name.ends_with(".log") {
            fs::write(to, change(&name, &fs::read(entry.path())?)?)?;
        }
    }
    Ok(())
}

/// A text with what is this machine's, or with what stands for it.
fn replaced(bytes: Vec<u8>, site: &Path, pack: bool) -> Vec<u8> {
    let text = match String::from_utf8(bytes) {
        Ok(text) => text,
        Err(error) => return error.into_bytes(),
    };
    let firmware = Qemu::V10_0.firmware();
    let firmware: Vec<String> =
        firmware.iter().map(|path| format!("'{}'", path.display())).collect();
    let pairs = [
        (site.display().to_string(), SITE),
        (Qemu::V10_0.binary().display().to_string(), QEMU),
        (firmware.join(", "), FIRMWARE),
    ];
    let text = pairs.iter().fold(text, |text, (here, mark)| match pack {
        true => text.replace(here, mark),
        false => text.replace(mark, here),
    });
    let machine = fs::read_to_string(MACHINE).unwrap_or_default();
    match machine.trim() {
        machine if pack && !machine.is_empty() => text.replace(machine, ""),
        _ => text,
    }
    .into_bytes()
}

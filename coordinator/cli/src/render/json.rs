//! JSON output: the model's views, with `result_code` beside them.

use std::{collections::BTreeMap, path::Path};

use rackferry_model::{trace::Trace, view};
use rackferry_proto::v1;
use serde::Serialize;
use serde_json::{Map, Value};

use super::{
    follow,
    plan::{by_target, movable},
    trace::Simulated,
};
use crate::exit::{self, Code, Failure};

/// A value with the result beside it.
#[derive(Serialize)]
struct Resulting<T> {
    result_code: Code,
    #[serde(flatten)]
    value: T,
}

fn text(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).expect("values of plain structs can be written")
}

pub fn resulting(result_code: Code, value: impl Serialize) -> String {
    text(&Resulting { result_code, value })
}

/// The answer of a command that has succeeded.
pub fn done<T: Serialize>(value: &T) -> String {
    resulting(Code::Done, value)
}

/// A list under its name.
pub fn list(name: &str, all: &[impl Serialize]) -> String {
    resulting(Code::Done, BTreeMap::from([(name, all)]))
}

/// A value as one line. Strings in JSON hold no ends of lines.
pub fn line(text: &str) -> String {
    text.lines().map(str::trim_start).collect()
}

/// One evacuation as an answer. `staying` were left out of it.
pub fn evacuation(one: &view::Evacuation, staying: &[view::Staying], code: Code) -> String {
    resulting(code, evacuation_view(one, staying))
}

/// Without its own result: the command's stands beside it.
fn evacuation_view(one: &view::Evacuation, staying: &[view::Staying]) -> view::Evacuation {
    view::Evacuation { staying: staying.to_vec(), result_code: None, ..one.clone() }
}

/// The answer of `status` without an evacuation.
pub fn status(evacuations: &[view::Evacuation], preparations: &[view::Preparation]) -> String {
    #[derive(Serialize)]
    struct Status<'a> {
        evacuations: &'a [view::Evacuation],
        preparations: &'a [view::Preparation],
    }
    done(&Status { evacuations, preparations })
}

/// One migration as an answer.
pub fn migration(one: &view::Migration, code: Code) -> String {
    resulting(code, one)
}

pub fn migrations(all: &[view::Migration]) -> String {
    list("migrations", all)
}

/// An evacuation that was started and is not waited for.
pub fn detached_evacuation(one: &view::Evacuation, staying: &[view::Staying]) -> String {
    detached(&one.id, evacuation_view(one, staying))
}

/// A migration that was started and is not waited for.
pub fn detached_migration(one: &view::Migration) -> String {
    detached(&one.id, one)
}

fn detached(id: &str, value: impl Serialize) -> String {
    #[derive(Serialize)]
    struct Detached<T> {
        follow: String,
        #[serde(flatten)]
        value: T,
    }
    resulting(Code::Done, Detached { follow: follow::command(id), value })
}

/// One batch of moves as an answer.
pub fn batch(one: &view::Batch, code: Code) -> String {
    // The command's result stands in the place of its own.
    resulting(code, view::Batch { result_code: None, ..one.clone() })
}

pub fn batches(all: &[view::Batch]) -> String {
    list("batches", all)
}

pub fn events(all: &[view::Event]) -> String {
    list("events", all)
}

/// One event as it comes: there is no result yet.
pub fn event(one: &view::Event) -> String {
    text(one)
}

pub fn vms(all: &[view::Vm]) -> String {
    list("vms", all)
}

/// One VM with every copy of it.
pub fn vm(detail: &view::VmDetail) -> String {
    resulting(exit::of_problems(&detail.problems), detail)
}

pub fn hosts(all: &[view::Host]) -> String {
    list("hosts", all)
}

/// One host with its VMs and problems.
pub fn host(host: &view::Host, vms: &[view::Vm], problems: &[view::Problem]) -> String {
    resulting(
        exit::of_problems(problems),
        serde_json::json!({"host": host, "vms": vms, "problems": problems}),
    )
}

/// Links with their limits and their use.
pub fn links(all: &[view::Link]) -> String {
    list("links", all)
}

/// What an import has done.
pub fn imported(changed: bool, summary: &view::Summary) -> String {
    #[derive(Serialize)]
    struct Imported {
        changed: bool,
        summary: view::Summary,
    }
    resulting(Code::Done, Imported { changed, summary: *summary })
}

/// A file without mistakes.
pub fn checked(summary: &view::Summary) -> String {
    resulting(Code::Done, BTreeMap::from([("summary", summary)]))
}

/// Problems of the site, and what was removed.
pub fn problems(all: &[view::Problem], repaired: &[view::Problem]) -> String {
    resulting(exit::of_problems(all), BTreeMap::from([("problems", all), ("repaired", repaired)]))
}

/// What keeps VMs from moving. `unmanaged`: QEMUs that no agent manages.
pub fn checks(vms: &[view::VmCheck], unmanaged: &[view::VmCheck]) -> String {
    #[derive(Serialize)]
    struct Checks {
        vms: Vec<view::VmCheck>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        unmanaged: Vec<view::VmCheck>,
    }
    let value = Checks { vms: vms.to_vec(), unmanaged: unmanaged.to_vec() };
    resulting(exit::of_checks(vms, unmanaged), value)
}

/// What would be done, and where that is written.
pub fn plan(
    plan: &view::Evacuation,
    [blocked, warned]: [&[view::VmCheck]; 2],
    simulated: Option<&Simulated>,
    file: Option<&str>,
    code: Code,
) -> String {
    #[derive(Serialize)]
    struct Host<'a> {
        host: &'a str,
        vms: usize,
        memory_bytes: u64,
    }
    #[derive(Serialize)]
    struct Move {
        #[serde(flatten)]
        planned: view::PlannedMove,
        #[serde(skip_serializing_if = "Option::is_none")]
        forecast: Option<view::MigrationForecast>,
        #[serde(skip_serializing_if = "Option::is_none")]
        policies: Option<view::AppliedPolicies>,
    }
    #[derive(Serialize)]
    struct Simulation<'a> {
        #[serde(flatten)]
        answer: &'a Map<String, Value>,
        assumed: &'a [String],
    }
    #[derive(Serialize)]
    struct Plan<'a> {
        file: Option<&'a str>,
        sources: &'a [String],
        targets: &'a [String],
        moves: Vec<Move>,
        hosts: Vec<Host<'a>>,
        blocked: Vec<view::VmCheck>,
        warned: Vec<view::VmCheck>,
        left_out: Vec<view::Staying>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        definitions: Vec<view::MovedDefinition>,
        #[serde(skip_serializing_if = "Option::is_none")]
        forecast: Option<view::EvacuationForecast>,
        #[serde(skip_serializing_if = "Option::is_none")]
        simulation: Option<Simulation<'a>>,
    }
    let planned = |one: &view::Migration| Move {
        planned: one.into(),
        forecast: one.forecast.clone(),
        policies: one.policies.clone(),
    };
    let movable = movable(plan, blocked);
    let hosts = by_target(&movable).into_iter();
    let hosts = hosts.map(|(host, (vms, memory_bytes))| Host { host, vms, memory_bytes });
    let value = Plan {
        file,
        sources: &plan.sources,
        targets: &plan.targets,
        moves: movable.iter().map(|&one| planned(one)).collect(),
        hosts: hosts.collect(),
        blocked: blocked.to_vec(),
        warned: warned.to_vec(),
        left_out: plan.left_out.to_vec(),
        definitions: plan.definitions.clone(),
        forecast: plan.forecast.clone(),
        simulation: simulated.map(|one| Simulation { answer: &one.answer, assumed: &one.assumed }),
    };
    resulting(code, value)
}

/// A trace that was written.
pub fn trace(trace: &Trace, file: &Path) -> String {
    #[derive(Serialize)]
    struct Saved {
        file: String,
        vms: usize,
        vms_unknown: usize,
    }
    let vms_unknown = trace.vms.iter().filter(|vm| vm.content.is_none()).count();
    let file = file.display().to_string();
    resulting(Code::Done, Saved { file, vms: trace.vms.len(), vms_unknown })
}

/// A token, and when it expires.
pub fn token(created: &v1::CreateTokenResponse) -> String {
    #[derive(Serialize)]
    struct Token<'a> {
        token: &'a str,
        expires_unix_ms: u64,
    }
    let v1::CreateTokenResponse { token, expires_unix_ms } = created;
    resulting(Code::Done, Token { token, expires_unix_ms: *expires_unix_ms })
}

/// Folders that certificates were written to, each under its key.
pub fn folders(all: &[(&str, impl AsRef<Path>)]) -> String {
    let all = all.iter().map(|(key, dir)| (key, dir.as_ref().display().to_string()));
    resulting(Code::Done, all.collect::<std::collections::BTreeMap<_, _>>())
}

/// A backup that was written.
pub fn backup(file: &Path, bytes: usize) -> String {
    #[derive(Serialize)]
    struct Backup {
        file: String,
        bytes: usize,
    }
    resulting(Code::Done, Backup { file: file.display().to_string(), bytes })
}

/// Certificates that are expelled.
pub fn expelled(all: &[v1::ExpelledCertificate]) -> String {
    #[derive(Serialize)]
    struct Certificate {
        name: String,
        serial: Option<String>,
        by: String,
        expelled_unix_ms: u64,
    }
    impl From<v1::ExpelledCertificate> for Certificate {
        fn from(one: v1::ExpelledCertificate) -> Self {
            let v1::ExpelledCertificate { name, serial, by, expelled_unix_ms } = one;
            Self { name, serial: (!serial.is_empty()).then_some(serial), by, expelled_unix_ms }
        }
    }
    list("expelled", &Vec::from_iter(all.iter().cloned().map(Certificate::from)))
}

/// Why a command failed.
pub fn failure(failure: &Failure) -> String {
    #[derive(Serialize)]
    struct Error {
        error: String,
        reason: Option<&'static str>,
    }
    let reason = failure.reason().map(|reason| reason.as_str());
    resulting(failure.code(), Error { error: failure.text(), reason })
}

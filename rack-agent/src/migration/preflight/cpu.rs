//! Properties of CPU models on this host, as QEMU reports them: they depend on its version, the
//! machine type, and under KVM on the host's CPU, microcode and kernel. Asked of a QEMU without a
//! guest, once for each model.

use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use rackferry_migrator::qmp::{CpuDefinition, Expansion, cpu_questions};
use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

use crate::host::qemu_probe::Probes;
use crate::host::storage::Storage;
use crate::host::user::{QemuUids, User};
use crate::spec::{Needs, Qemu};

/// The most bytes of QEMU's answers; ten times what QEMU 10.0 says.
const ANSWER_BYTES_MAX: u64 = 4 << 20;
/// QEMU's own choice where a spec names no model.
const DEFAULT_MODEL: &str = "qemu64";

/// A CPU model as one QEMU makes it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Model {
    qemu: Qemu,
    machine: String,
    accel: String,
    /// With its options, as behind `-cpu`.
    cpu: String,
    kvm: bool,
}

impl Model {
    /// The model of a spec; `own` is this host's QEMU.
    pub fn of(needs: &Needs<'_>, own: &Qemu) -> Self {
        Self {
            qemu: needs.qemu.unwrap_or(own).clone(),
            machine: needs.machine.to_owned(),
            accel: needs.accel.to_owned(),
            kvm: needs.kvm,
            cpu: needs.cpu.unwrap_or(DEFAULT_MODEL).to_owned(),
        }
    }
}

/// What a QEMU makes of a model on this host. Both lists are sorted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Properties {
    /// Names of the features that the guest has: QEMU's static expansion, which is the same in all
    /// of its versions.
    pub features: Vec<String>,
    /// These, and switches of this version of QEMU: earlier agents report them too.
    pub all: Vec<String>,
}

/// What QEMUs have said of models. An agent lives no longer than its host's kernel does.
#[derive(Debug)]
pub struct Models {
    uids: QemuUids,
    probes: Probes<Model, Properties>,
}

impl Models {
    /// None are known yet.
    pub fn new(uids: QemuUids) -> Self {
        Self { uids, probes: Probes::default() }
    }

    /// What the model has here. Cancel safe.
    ///
    /// # Errors
    /// QEMU does not know the model, this host cannot run it, or QEMU does not answer.
    pub async fn get(&self, storage: &Storage, model: &Model) -> Result<Arc<Properties>> {
        let user = self.uids.in_force().map(|range| range.of_questions(model.kvm));
        self.probes.get(storage, &model.qemu.binary, model, ask(model.clone(), user)).await
    }

    /// What [`Models::get`] said last; none if it was not asked.
    pub fn last(&self, model: &Model) -> Option<Arc<Properties>> {
        self.probes.last(model)
    }
}

async fn ask(model: Model, user: Option<User>) -> Result<Properties> {
    let (name, cpu) = asked(&model.cpu);
    let mut command = Command::new(&model.qemu.binary);
    for folder in &model.qemu.firmware {
        command.arg("-L").arg(folder);
    }
    let machine = format!("{},accel={}", model.machine, model.accel);
    command.args(["-S", "-nodefaults", "-no-user-config", "-display", "none", "-qmp", "stdio"]);
    // QEMU reads the options itself, and expands the model with them.
    command.args(["-machine", &machine, "-cpu", &cpu]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    if let Some(User { uid, gid }) = user {
        command.uid(uid).gid(gid);
    }
    let program = model.qemu.binary.display();
    let mut qemu = command.spawn().with_context(|| format!("cannot start {program}"))?;
    let mut said = Vec::new();
    let mut complaints = Vec::new();
    let questions = cpu_questions(name);
    let talk = async {
        let mut input = qemu.stdin.take()?;
        let mut output = qemu.stdout.take()?.take(ANSWER_BYTES_MAX);
        let mut errors = qemu.stderr.take()?.take(ANSWER_BYTES_MAX);
        let read = async {
            tokio::join!(output.read_to_end(&mut said), errors.read_to_end(&mut complaints))
        };
        // QEMU may end before it has read everything: its answers say why.
        let _ = tokio::join!(input.write_all(questions.as_bytes()), read);
        qemu.wait().await.ok()
    };
    talk.await.with_context(|| format!("{program} does not list its CPU models"))?;
    let complaints = String::from_utf8_lossy(&complaints);
    properties(name, &said).with_context(|| format!("{program}: {}", complaints.trim()))
}

/// The name of a model, and the model as QEMU is asked about it: it starts also where the host
/// lacks features of it, and says which.
fn asked(cpu: &str) -> (&str, String) {
    let says_what_a_lack_does = |option: &&str| {
        let key = option.split('=').next().unwrap_or_default();
        !matches!(key.trim_start_matches(['+', '-']), "enforce" | "check")
    };
    let options: Vec<&str> = cpu.split(',').map(str::trim).filter(says_what_a_lack_does).collect();
    (options.first().copied().unwrap_or_default(), options.join(","))
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Answer {
    Return(Value),
    Error { desc: String },
}

/// The properties that are true, and that this host can give.
fn properties(model: &str, said: &[u8]) -> Result<Properties> {
    let lines = said.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    let mut answers = lines.filter_map(|line| serde_json::from_slice::<Answer>(line).ok());
    let mut next = |what| match answers.next() {
        Some(Answer::Return(value)) => Ok(value),
        Some(Answer::Error { desc }) => bail!("{what}: {desc}"),
        None => bail!("it ended before it said anything of {what}"),
    };
    next("its monitor")?;
    let features: Expansion = serde_json::from_value(next(model)?)?;
    let all: Expansion = serde_json::from_value(next(model)?)?;
    let definitions: Vec<CpuDefinition> = serde_json::from_value(next("its CPU models")?)?;
    let features = features.available(model, &definitions);
    let mut all = all.available(model, &definitions);
    all.retain(|name| is_reported(name));
    ensure!(!features.is_empty(), "{model} has no feature at all");
    Ok(Properties { features, all })
}

/// Properties of these names say how QEMU goes about it, which the machine type pins. No agent
/// reports them.
fn is_reported(name: &str) -> bool {
    !["x-", "legacy-"].iter().any(|prefix| name.starts_with(prefix)) && name != "realized"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_model_is_asked_with_its_options_as_they_are_written() {
        let cpu = "EPYC, hv_relaxed,hv-spinlocks=0x1fff,+avx,-svm,enforce,check=off";
        let (name, cpu) = asked(cpu);
        assert_eq!((name, cpu.as_str()), ("EPYC", "EPYC,hv_relaxed,hv-spinlocks=0x1fff,+avx,-svm"));
        let asked: Value =
            serde_json::from_str(cpu_questions(name).lines().nth(1).unwrap()).unwrap();
        let arguments = json!({ "type": "static", "model": { "name": "EPYC" } });
        assert_eq!(asked["arguments"], arguments);
    }

    fn said(features: &Value, all: &Value, lacks: &[&str]) -> Vec<u8> {
        let lines = [
            json!({ "QMP": { "version": {} } }),
            json!({ "return": {} }),
            json!({ "timestamp": {}, "event": "RESUME" }),
            json!({ "return": { "model": { "name": "base", "props": features } } }),
            json!({ "return": { "model": { "name": "M", "props": all } } }),
            json!({ "return": [{ "name": "M", "unavailable-features": lacks, "typename": "t" }] }),
            json!({ "return": {} }),
        ];
        lines.iter().map(|line| format!("{line}\r\n")).collect::<String>().into_bytes()
    }

    #[test]
    fn a_model_has_what_is_true_and_what_the_host_can_give() {
        let features = json!({ "avx": true, "avx512f": true, "svm": false, "min-level": 13 });
        let all = json!({
            "avx": true, "avx512f": true, "svm": false, "min-level": 13, "legacy-cache": true, "x-pv": true,
            "fill-mtrr-mask": true,
        });
        let found = properties("M", &said(&features, &all, &["avx512f"])).unwrap();
        assert_eq!(found.features, ["avx"], "switches of one version of QEMU are no features");
        assert_eq!(found.all, ["avx", "fill-mtrr-mask"]);
        let refused = b"{\"return\": {}}\n{\"error\": {\"class\": \"GenericError\", \"desc\": \"no model M\"}}\n";
        assert_eq!(properties("M", refused).unwrap_err().to_string(), "M: no model M");
        properties("M", b"").unwrap_err();
    }
}

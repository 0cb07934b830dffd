//! CPU features of a guest, as QEMU reports them.

use std::collections::{BTreeMap, HashSet};

use qapi::qmp::{
    CpuModelExpansionType, CpuModelInfo, qmp_capabilities, query_cpu_definitions,
    query_cpu_model_expansion, query_cpus_fast, quit,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Command, Qmp, QmpError};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Cpu {
    qom_path: String,
}

/// Answer to `query-cpu-model-expansion`.
#[derive(Debug, Deserialize)]
pub struct Expansion {
    model: Expanded,
}

#[derive(Debug, Deserialize)]
struct Expanded {
    props: BTreeMap<String, Value>,
}

/// A part of the answer to `query-cpu-definitions`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct CpuDefinition {
    name: String,
    /// Not told by all architectures.
    unavailable_features: Option<Vec<String>>,
}

impl Expansion {
    /// Names of the properties of a model that are true, and that this host can give. Sorted.
    #[must_use]
    pub fn available(self, model: &str, definitions: &[CpuDefinition]) -> Vec<String> {
        let own = definitions.iter().find(|definition| definition.name == model);
        let lacks = own.and_then(|own| own.unavailable_features.as_ref());
        let lacks: HashSet<&String> = lacks.into_iter().flatten().collect();
        let props = self.model.props.into_iter();
        let is_there =
            |(name, value): &(String, Value)| *value == json!(true) && !lacks.contains(name);
        props.filter(is_there).map(|(name, _)| name).collect()
    }
}

fn expand(model: &str, type_: CpuModelExpansionType) -> Command {
    query_cpu_model_expansion { type_, model: CpuModelInfo { name: model.into(), props: None } }
        .into()
}

/// The input for a QEMU that is only started to describe a CPU model. After its greeting it gives an
/// empty answer, the static and the full [`Expansion`], and all [`CpuDefinition`]s; then it ends.
#[must_use]
pub fn cpu_questions(model: &str) -> String {
    let all = [
        qmp_capabilities { enable: None }.into(),
        expand(model, CpuModelExpansionType::static_),
        expand(model, CpuModelExpansionType::full),
        query_cpu_definitions {}.into(),
        quit {}.into(),
    ];
    all.map(|command| command.line(None)).concat()
}

impl Qmp {
    /// Names of the features that the guest's CPU has, sorted: the same in all versions of QEMU.
    /// Cancel safe.
    pub async fn cpu_features(&self) -> Result<Vec<String>, QmpError> {
        let cpus: Vec<Cpu> = self.call(query_cpus_fast {}).await?;
        let Some(Cpu { qom_path }) = cpus.into_iter().next() else { return Ok(Vec::new()) };
        let name: Value = self.property(&qom_path, "type").await?;
        let name = name.as_str().and_then(|name| name.strip_suffix("-x86_64-cpu"));
        let name = name.unwrap_or_default();
        // With the options that this QEMU was started with.
        let expansion: Expansion = self.call(expand(name, CpuModelExpansionType::static_)).await?;
        let definitions: Vec<CpuDefinition> = self.call(query_cpu_definitions {}).await?;
        Ok(expansion.available(name, &definitions))
    }
}

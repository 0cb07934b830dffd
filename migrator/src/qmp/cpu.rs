//! CPU features of a guest, as QEMU reports them.

use std::collections::{BTreeMap, HashSet};

use serde::Deserialize;
use serde_json::{Value, json};

use super::{Qmp, QmpError};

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

impl Qmp {
    /// Names of the features that the guest's CPU has, sorted: the same in all versions of QEMU.
    /// Cancel safe.
    pub async fn cpu_features(&self) -> Result<Vec<String>, QmpError> {
        let cpus: Vec<Cpu> = self.query("query-cpus-fast").await?;
        let Some(Cpu { qom_path }) = cpus.into_iter().next() else { return Ok(Vec::new()) };
        let name: Value =
            self.call("qom-get", json!({"path": qom_path, "property": "type"})).await?;
        let name = name.as_str().and_then(|name| name.strip_suffix("-x86_64-cpu"));
        let name = name.unwrap_or_default();
        // With the options that this QEMU was started with.
        let model = json!({"type": "static", "model": {"name": name}});
        let expansion: Expansion = self.call("query-cpu-model-expansion", model).await?;
        let definitions: Vec<CpuDefinition> = self.query("query-cpu-definitions").await?;
        Ok(expansion.available(name, &definitions))
    }
}

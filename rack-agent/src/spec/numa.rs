//! Host NUMA nodes of a guest's memory.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};
use toml::Spanned;

use super::{Place, SpecError, VmSpec};

/// The spec's `[numa]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Numa {
    nodes: Spanned<Vec<u16>>,
    #[serde(default)]
    policy: Policy,
}

/// What the kernel does with the nodes, in QEMU's words.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Policy {
    /// Takes pages of these nodes alone.
    #[default]
    Bind,
    /// Takes pages of others, too, when the node has none left.
    Preferred,
    /// Takes a page of each node in turn.
    Interleave,
}

impl Numa {
    pub(super) fn check(&self, at: &Place<'_>) -> Result<(), SpecError> {
        let advice = match (self.nodes.get_ref().len(), self.policy) {
            (0, _) => "name at least one node of the host, like nodes = [0]",
            (2.., Policy::Preferred) => "policy \"preferred\" takes one node",
            _ => return Ok(()),
        };
        Err(at.refuse("numa.nodes", &self.nodes, advice))
    }

    /// Further options of QEMU's memory backend. QEMU sets the policy for the mapping, so that it
    /// holds for pages that the agent writes, too.
    pub(super) fn options(&self) -> String {
        let policy = match self.policy {
            Policy::Bind => "bind",
            Policy::Preferred => "preferred",
            Policy::Interleave => "interleave",
        };
        let mut options = format!(",policy={policy}");
        for node in self.nodes.get_ref() {
            let _ = write!(options, ",host-nodes={node}");
        }
        options
    }
}

impl VmSpec {
    /// The NUMA nodes of the host that its memory lies in; empty: any.
    #[must_use]
    pub fn numa_nodes(&self) -> &[u16] {
        self.fields.numa.as_ref().map_or(&[], |numa| numa.nodes.get_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(numa: &str) -> Result<String, String> {
        let spec = VmSpec::parse(&format!("name = 'a'\nmemory = '2MiB'\n[numa]\n{numa}"));
        let spec = spec.and_then(|spec| spec.with_machine("pc-q35-10.0"));
        Ok(spec.map_err(|error| error.to_string())?.fields.numa.expect("it is kept").options())
    }

    #[test]
    fn nodes_become_options_of_the_memory() {
        assert_eq!(options("nodes = [1]").unwrap(), ",policy=bind,host-nodes=1");
        let two = options("nodes = [0, 3]\npolicy = 'interleave'").unwrap();
        assert_eq!(two, ",policy=interleave,host-nodes=0,host-nodes=3");
    }

    #[test]
    fn what_the_kernel_would_refuse_is_refused_with_its_line() {
        for (numa, hint) in [
            ("nodes = []", "line 4: numa.nodes = []: name at least one"),
            ("nodes = [0, 1]\npolicy = 'preferred'", "takes one node"),
            ("nodes = [0]\npolicy = 'strict'", "strict"),
        ] {
            let refused = options(numa).unwrap_err();
            assert!(refused.contains(hint), "{refused}");
        }
    }
}

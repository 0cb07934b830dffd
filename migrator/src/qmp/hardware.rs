//! Hardware of a running VM, as QEMU reports it; its spec may be incomplete if others started or
//! changed the VM.

use std::path::PathBuf;

use qapi::qmp::{qom_get, qom_list, query_named_block_nodes};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Qmp, QmpError};

/// How a VM's CPUs are arranged: a guest sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Topology {
    /// CPUs that it was started with.
    pub cpus: u32,
    /// CPUs that there may be.
    pub maxcpus: u32,
    pub sockets: u32,
    /// Dies of a socket.
    #[serde(default = "one")]
    pub dies: u32,
    /// Modules of a die.
    #[serde(default = "one")]
    pub modules: u32,
    /// Cores of a module, or of a die.
    pub cores: u32,
    /// Threads of a core.
    pub threads: u32,
}

fn one() -> u32 {
    1
}

#[derive(Debug, Deserialize)]
pub(super) struct Child {
    pub(super) name: String,
    pub(super) r#type: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct Node {
    drv: String,
    file: PathBuf,
    ro: bool,
}

impl Qmp {
    /// The children and the properties of an object in QEMU's tree.
    pub(super) async fn children(&self, path: &str) -> Result<Vec<Child>, QmpError> {
        self.call(qom_list { path: path.into() }).await
    }

    /// A property of an object in QEMU's tree.
    pub(super) async fn property<T: DeserializeOwned>(
        &self,
        path: &str,
        name: &str,
    ) -> Result<T, QmpError> {
        self.call(qom_get { path: path.into(), property: name.into() }).await
    }

    /// All block nodes, each without those below it.
    pub(super) async fn block_nodes<T: DeserializeOwned>(&self) -> Result<Vec<T>, QmpError> {
        self.call(query_named_block_nodes { flat: Some(true) }).await
    }

    /// How the VM's CPUs are arranged. Cancel safe.
    pub async fn topology(&self) -> Result<Topology, QmpError> {
        self.property("/machine", "smp").await
    }

    /// QOM paths and types of the devices that are not part of the machine type. Cancel safe.
    pub async fn peripherals(&self) -> Result<Vec<(String, String)>, QmpError> {
        let mut found = Vec::new();
        for path in ["/machine/peripheral", "/machine/peripheral-anon"] {
            for Child { name, r#type } in self.children(path).await? {
                let kind = r#type.strip_prefix("child<").and_then(|rest| rest.strip_suffix('>'));
                found.extend(kind.map(|kind| (format!("{path}/{name}"), kind.to_owned())));
            }
        }
        Ok(found)
    }

    /// Ids and types of the devices that were plugged in since the VM was started. Cancel safe.
    pub async fn plugged_in(&self) -> Result<Vec<(String, String)>, QmpError> {
        let mut found = Vec::new();
        for (path, kind) in self.peripherals().await? {
            let name = path.rsplit('/').next().unwrap_or_default().to_owned();
            match self.property(&path, "hotplugged").await {
                Ok(Value::Bool(true)) => found.push((name, kind)),
                // No device, or one that has just gone.
                Ok(_) | Err(QmpError::Refused { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// The size of the file in a domain's flash with its firmware, as QEMU has it open. Cancel safe.
    pub async fn firmware_bytes(&self) -> Result<Option<u64>, QmpError> {
        let nodes: Vec<Value> = self.block_nodes().await?;
        let file = nodes.iter().find(|node| node["node-name"] == "libvirt-pflash0-storage");
        Ok(file.and_then(|file| file["image"]["virtual-size"].as_u64()))
    }

    /// Files and devices that the VM's disks are written to, by the names that QEMU has for them.
    /// Cancel safe.
    pub async fn written_files(&self) -> Result<Vec<PathBuf>, QmpError> {
        let nodes: Vec<Node> = self.block_nodes().await?;
        let is_file = |node: &Node| !node.ro && matches!(&*node.drv, "file" | "host_device");
        Ok(nodes.into_iter().filter(is_file).map(|node| node.file).collect())
    }
}

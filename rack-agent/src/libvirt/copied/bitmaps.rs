//! Bitmaps that were made since a domain's start. QEMU writes them to their images only at its end.

use std::time::Duration;

use anyhow::Result;
use rackferry_libvirt::status::Status;
use rackferry_libvirt::wire::call;
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;

use super::Survey;
use crate::libvirt::{CopiedDisk, status_file};

const QUERY: &str = r#"{"execute":"query-named-block-nodes","arguments":{"flat":true}}"#;
const ANSWERED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
struct Answer {
    r#return: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    /// A path, or `json:{...}` with the path in it.
    file: String,
    #[serde(rename = "dirty-bitmaps", default)]
    bitmaps: Vec<Bitmap>,
}

#[derive(Deserialize)]
struct Bitmap {
    /// Those of block jobs have none.
    name: Option<String>,
}

impl Survey {
    /// Adds them to what the copies leave behind. The question would taint a domain, so it is only
    /// put to one whose monitor was used before. Others get bitmaps only from libvirt's checkpoints.
    pub async fn add_new_bitmaps(&self, copied: &mut [CopiedDisk]) -> Result<()> {
        let status = status_file(&self.domain);
        if copied.is_empty()
            || !Status::parse(&std::fs::read_to_string(status)?)?.was_monitor_used()
        {
            return Ok(());
        }
        let answer = self.client.call(call::monitor(&self.domain, QUERY));
        let answer: Answer = serde_json::from_str(&timeout(ANSWERED_WITHIN, answer).await??)?;
        for disk in copied {
            let path = disk.path.to_string_lossy();
            let quoted = json!(path).to_string();
            let nodes =
                answer.r#return.iter().filter(|it| it.file == path || it.file.contains(&quoted));
            for name in nodes.flat_map(|it| &it.bitmaps).filter_map(|it| it.name.as_ref()) {
                let bitmap = format!("bitmap {name}");
                if !disk.left_behind.contains(&bitmap) {
                    disk.left_behind.push(bitmap);
                }
            }
        }
        Ok(())
    }
}

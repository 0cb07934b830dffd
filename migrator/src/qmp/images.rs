//! What QEMU knows of the images of its disks. Hosts need not have `qemu-img`.

use std::iter::successors;

use qapi::qmp::query_block;
use serde::Deserialize;
use serde_json::Value;

use super::{Qmp, QmpError};

/// An image as the source of a mirror.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageFacts {
    pub node: String,
    /// What the guest sees.
    pub bytes: u64,
    /// What it takes on storage with its bases, bytes.
    pub used: u64,
    pub cluster_size: Option<u64>,
    /// The options of its format, named as by `qemu-img info`; null for a raw image.
    pub options: Value,
    /// What it has, and a full mirror has not.
    pub left_behind: Vec<String>,
}

/// A bitmap with a name, which somebody has added to a block node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bitmap {
    /// The node's path, or `json:{...}` with the path in it.
    pub file: String,
    pub name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct NodeBitmaps {
    file: String,
    #[serde(default)]
    dirty_bitmaps: Vec<Named>,
}

#[derive(Deserialize)]
struct Drive {
    inserted: Option<Node>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Node {
    node_name: String,
    image: Image,
    #[serde(default)]
    dirty_bitmaps: Vec<Named>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Image {
    virtual_size: u64,
    actual_size: Option<u64>,
    cluster_size: Option<u64>,
    backing_image: Option<Box<Image>>,
    #[serde(default)]
    snapshots: Vec<Named>,
    #[serde(default)]
    format_specific: Value,
}

#[derive(Deserialize)]
struct Named {
    /// The bitmaps of jobs have none.
    name: Option<String>,
}

impl From<Node> for ImageFacts {
    fn from(Node { node_name, image, dirty_bitmaps }: Node) -> Self {
        let mut left_behind = Vec::new();
        for (kind, all) in [("snapshot", &image.snapshots), ("bitmap", &dirty_bitmaps)] {
            let names = all.iter().filter_map(|it| it.name.as_ref());
            left_behind.extend(names.map(|name| format!("{kind} {name}")));
        }
        if image.backing_image.is_some() {
            left_behind.push("the link to its base, which is merged into it".to_owned());
        }
        let options = image.format_specific["data"].clone();
        if options.get("data-file").is_some() {
            left_behind.push("the link to its data file, which is merged into it".to_owned());
        }
        let bytes = image.virtual_size;
        let chain = successors(Some(&image), |image| image.backing_image.as_deref());
        let used: u64 = chain.map(|image| image.actual_size.unwrap_or(bytes)).sum();
        Self {
            node: node_name,
            bytes,
            used: used.min(bytes),
            cluster_size: image.cluster_size,
            options,
            left_behind,
        }
    }
}

impl Qmp {
    /// The images that the guest's devices use directly.
    pub async fn images(&self) -> Result<Vec<ImageFacts>, QmpError> {
        let drives: Vec<Drive> = self.call(query_block {}).await?;
        Ok(drives.into_iter().filter_map(|drive| drive.inserted).map(Into::into).collect())
    }

    /// The names of the bases and data files that QEMU has opened by itself, because a header names
    /// them. It numbers such nodes, as it does the filters of block jobs.
    pub async fn images_from_headers(&self) -> Result<Vec<String>, QmpError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "kebab-case")]
        struct Opened {
            node_name: String,
            drv: String,
            file: String,
        }
        const OF_JOBS: [&str; 5] =
            ["mirror_top", "commit_top", "copy-on-read", "copy-before-write", "backup-top"];
        let mut all: Vec<Opened> = self.block_nodes().await?;
        all.retain(|it| it.node_name.starts_with('#') && !OF_JOBS.contains(&&*it.drv));
        Ok(all.into_iter().map(|it| it.file).collect())
    }

    /// The bitmaps of all block nodes, also those that are not in their images yet.
    pub async fn bitmaps(&self) -> Result<Vec<Bitmap>, QmpError> {
        let mut all = Vec::new();
        for NodeBitmaps { file, dirty_bitmaps } in self.block_nodes().await? {
            let names = dirty_bitmaps.into_iter().filter_map(|bitmap| bitmap.name);
            all.extend(names.map(|name| Bitmap { file: file.clone(), name }));
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_a_mirror_leaves_behind_is_named() {
        let facts = |node| ImageFacts::from(serde_json::from_value::<Node>(node).unwrap());
        let raw = json!({"virtual-size": 9, "actual-size": 3});
        assert_eq!(facts(json!({"node-name": "a", "image": raw})).left_behind, [""; 0]);
        let image = json!({
            "virtual-size": 9, "actual-size": 2, "backing-image": raw,
            "snapshots": [{"name": "monday"}], "format-specific": {"data": {"data-file": "b"}},
        });
        let bitmaps = json!([{"name": "new"}, {}]);
        let overlay = facts(json!({"node-name": "a", "image": image, "dirty-bitmaps": bitmaps}));
        assert_eq!(overlay.left_behind[..2], ["snapshot monday", "bitmap new"]);
        assert_eq!((overlay.used, overlay.left_behind.len()), (5, 4));
    }
}

//! The least that an evacuation could send: the distinct 4 KiB blocks that the target rack lacks,
//! under zstd level 1. Shares no code with the product.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

const BLOCK: usize = 4096;
/// Compressed together.
const BATCH: usize = 1 << 20;

#[derive(Default)]
pub struct Bound(HashSet<blake3::Hash>);

impl Bound {
    /// The compressed size of the blocks that no earlier file had.
    pub fn add(&mut self, file: &Path) -> Result<u64> {
        let mut file = BufReader::with_capacity(BATCH, File::open(file)?);
        let mut block = [0; BLOCK];
        let mut batch = Vec::new();
        let mut bytes = 0;
        while !file.fill_buf()?.is_empty() {
            file.read_exact(&mut block)?;
            if block != [0; BLOCK] && self.0.insert(blake3::hash(&block)) {
                batch.extend_from_slice(&block);
            }
            if batch.len() == BATCH {
                bytes += zstd::bulk::compress(&batch, 1)?.len();
                batch.clear();
            }
        }
        Ok((bytes + zstd::bulk::compress(&batch, 1)?.len()) as u64)
    }

    /// Adds the blocks that a qcow2 image has itself, as `add` does. Overwrites and deletes
    /// `scratch`.
    pub fn add_qcow2(&mut self, image: &Path, scratch: &Path) -> Result<u64> {
        let file = serde_json::json!({"driver": "file", "filename": image});
        let image = serde_json::json!({"driver": "qcow2", "backing": null, "file": file});
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-U", "-O", "raw", &format!("json:{image}")]).arg(scratch);
        ensure!(convert.status()?.success(), "{convert:?} has failed");
        let bytes = self.add(scratch)?;
        fs::remove_file(scratch)?;
        Ok(bytes)
    }
}

//! The options that a qcow2 image was created with.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// Named as by `qemu-img info`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Layout {
    pub cluster_size: u64,
    pub(super) compat: String,
    pub(super) refcount_bits: u8,
    pub(super) lazy_refcounts: bool,
    pub(super) extended_l2: bool,
    pub(super) compression_type: String,
}

impl Default for Layout {
    fn default() -> Self {
        Self {
            cluster_size: 1 << 16,
            compat: "1.1".to_owned(),
            refcount_bits: 16,
            lazy_refcounts: false,
            extended_l2: false,
            compression_type: "zlib".to_owned(),
        }
    }
}

impl Layout {
    /// The nearest layout to which the agent can add a LUKS header.
    pub fn for_luks(&self) -> Self {
        let Self { cluster_size, compat, refcount_bits, .. } = Self::default();
        Self { cluster_size, compat, refcount_bits, ..self.clone() }
    }

    /// For `qemu-img create -o`.
    pub fn options(&self) -> Result<String> {
        let Self { cluster_size, compat, refcount_bits, compression_type, .. } = self;
        // They come from another host, and a comma would add an option such as `data_file`.
        for word in [compat, compression_type] {
            let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || c == '.');
            ensure!(is_plain, "{word:?} is no value of a qcow2 option");
        }
        let mut options =
            format!("cluster_size={cluster_size},compat={compat},refcount_bits={refcount_bits}");
        if self.lazy_refcounts {
            options += ",lazy_refcounts=on";
        }
        if self.extended_l2 {
            options += ",extended_l2=on";
        }
        Ok(format!("{options},compression_type={compression_type}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_cannot_add_options() {
        let layout = Layout { compat: "1.1,data_file=a".to_owned(), ..Layout::default() };
        assert!(layout.options().is_err());
    }
}

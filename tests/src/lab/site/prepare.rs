//! Prepares the evacuation of rack `a`.

use anyhow::{Result, ensure};
use serde_json::Value;

use super::Site;

impl Site<'_> {
    /// Sends the content of rack `a` ahead to rack `b`, or refreshes it. Returns the preparation,
    /// and fails unless all its VMs are ready.
    pub fn prepare(&self, options: &[&str]) -> Result<Value> {
        let mut outcome = self.cli_outcome(&[&["prepare", "a", "--to", "b"], options].concat())?;
        ensure!(outcome["preparation"]["state"] == "ready", "{outcome:#}");
        Ok(outcome["preparation"].take())
    }

    /// The first preparation that `status` lists; null if there is none.
    pub fn preparation(&self) -> Result<Value> {
        Ok(self.cli_outcome(&["status"])?["preparations"][0].clone())
    }
}

//! The local disks and bases of prepared VMs. None are sent ahead yet.

use std::sync::Arc;

use anyhow::{Result, bail};
use rackferry_model::preparation::{HeldFigures, HoldOrder};

use super::Sending;
use crate::libvirt::Domains;
use crate::migration::moves::AgentContext;
use crate::peer::Call;

#[derive(Debug)]
pub struct Disks;

impl Disks {
    pub fn new(_: &AgentContext, _: Arc<Domains>) -> Self {
        Self
    }

    pub fn keep(&self, _: &[HoldOrder]) {}

    pub fn held(&self, _: &str) -> HeldFigures {
        HeldFigures::default()
    }

    pub fn loss(&self, _: &str) -> Option<String> {
        None
    }

    pub async fn send(&self, _: &Sending) -> Result<()> {
        Ok(())
    }

    pub async fn receive(&self, _: &HoldOrder, _: u64, _: Call) -> Result<()> {
        bail!("this agent takes no disks ahead")
    }
}

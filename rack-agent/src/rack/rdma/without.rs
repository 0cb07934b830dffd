//! Stub for builds without RDMA: pages of neighbours come over TCP.

use std::net::IpAddr;
use std::sync::Arc;

use rackferry_agent_core::MigrationId;
use rackferry_migrator::conn::{ConnError, Framed};
use rackferry_migrator::rack::Rack;
use rackferry_migrator::receiver::lane::Awaited;
use rackferry_migrator::sender::lane::Lane;

use super::{Fabric, Settings};
use crate::peer::Address;

/// There is none.
#[derive(Debug)]
pub enum Rdma {}

impl Rdma {
    /// Says so, if it is asked for.
    pub fn begin(settings: &Settings, _: IpAddr, _: &Arc<Rack>) -> Option<Arc<Self>> {
        if settings.fabric == Fabric::Off {
            super::say_what_is_unused();
        } else {
            tracing::warn!("this agent was built without RDMA; using TCP");
        }
        None
    }

    /// Cannot be called.
    pub fn sends_disks(&self) -> bool {
        match *self {}
    }

    /// Cannot be called.
    pub async fn serve(&self, _: Arc<Rack>, _: u32, _: Framed) -> Result<(), ConnError> {
        match *self {}
    }

    /// Cannot be called.
    pub async fn open_lane(&self, _: &Rack, _: (MigrationId, u8), _: Address<'_>) -> Option<Lane> {
        match *self {}
    }

    /// Cannot be called.
    pub async fn accept_lane(&self, _: &Rack, _: (MigrationId, u8), _: Framed) {
        match *self {}
    }

    /// Cannot be called.
    pub fn take_lane(&self, _: (MigrationId, u8)) -> Awaited {
        match *self {}
    }

    /// Cannot be called.
    pub fn sample(&self) {
        match *self {}
    }
}

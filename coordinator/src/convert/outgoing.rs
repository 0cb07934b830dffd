//! Conversion of orders to agents.

use rackferry_fleet::{Limits, Order};
use rackferry_proto::v1::{ConnectResponse, connect_response::Message};

use crate::key::DomainKey;

/// An order as its message; the key goes with a welcome.
pub fn order(order: Order, key: &DomainKey, incarnation: u64, limits: &Limits) -> ConnectResponse {
    let mut message = Message::from(order);
    if let Message::Welcome(welcome) = &mut message {
        welcome.domain_key = key.expose().to_vec();
        welcome.incarnation = incarnation;
        welcome.details_apart = true;
        welcome.protects = true;
        welcome.dedup_domains = true;
        welcome.recovers_by_itself = limits.recovery.after_ns > 0;
    }
    ConnectResponse { message: Some(message) }
}

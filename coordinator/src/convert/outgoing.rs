//! Conversion of orders to agents.

use rackferry_fleet::Order;
use rackferry_proto::v1::{ConnectResponse, connect_response::Message};

use crate::key::DomainKey;

/// An order as its message; the key goes with a welcome.
pub fn order(order: Order, key: &DomainKey, incarnation: u64) -> ConnectResponse {
    let mut message = Message::from(order);
    if let Message::Welcome(welcome) = &mut message {
        welcome.domain_key = key.expose().to_vec();
        welcome.incarnation = incarnation;
        welcome.details_apart = true;
        welcome.protects = true;
        welcome.dedup_domains = true;
    }
    ConnectResponse { message: Some(message) }
}

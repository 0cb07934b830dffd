//! Calls that follow the leader.

use std::sync::Arc;

use rackferry_proto::{Reason, reason_of};
use tokio::sync::watch;
use tonic::{Response, Status};

use crate::{Connection, Coordinators, Error};

/// How often a call is repeated at another leader.
const LEADERS: u32 = 3;

/// Calls any gRPC method: `rpc!(client, inventory.list_links, request).await`.
#[macro_export]
macro_rules! rpc {
    ($client:expr, $service:ident.$method:ident, $request:expr) => {
        $client.call($request, |connection, request| async move {
            connection.$service().$method(request).await
        })
    };
}

/// Clones share the connection.
#[derive(Clone)]
pub struct Client {
    coordinators: Arc<Coordinators>,
    connection: watch::Sender<Connection>,
}

impl Client {
    /// Connects to the leader, and waits for an election if there is none.
    pub async fn connect(coordinators: Coordinators) -> Result<Self, Error> {
        let connection = watch::Sender::new(Connection::connect(&coordinators).await?);
        Ok(Self { coordinators: coordinators.into(), connection })
    }

    /// Connects to the leader, or to another coordinator that answers.
    pub async fn connect_any(coordinators: Coordinators) -> Result<Self, Error> {
        let connection = watch::Sender::new(Connection::connect_any(&coordinators).await?);
        Ok(Self { coordinators: coordinators.into(), connection })
    }

    pub fn coordinators(&self) -> &Coordinators {
        &self.coordinators
    }

    /// By the leader's clock, like all times in views.
    pub fn now_unix_ms(&self) -> u64 {
        self.connection.borrow().now_unix_ms()
    }

    /// Refuses a `feature` that the leader would silently ignore.
    pub fn require(&self, api_level: u32, feature: &'static str) -> Result<(), Error> {
        if self.connection.borrow().api_level < api_level {
            Err(Error::TooOld(feature))
        } else {
            Ok(())
        }
    }

    pub(crate) fn connection(&self) -> Connection {
        self.connection.borrow().clone()
    }

    pub(crate) async fn reconnect(&self) -> Result<(), Error> {
        self.connection.send_replace(Connection::connect(&self.coordinators).await?);
        Ok(())
    }

    /// Sends an idempotent request to the leader; if that leads no more, to the next one.
    pub async fn call<R: Clone, T, F>(
        &self,
        request: R,
        send: impl Fn(Connection, R) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_needing(0, "", request, send).await
    }

    /// During an upgrade the next leader may be older, so each is checked.
    pub(crate) async fn call_needing<R: Clone, T, F>(
        &self,
        api_level: u32,
        feature: &'static str,
        request: R,
        send: impl Fn(Connection, R) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut left = LEADERS;
        loop {
            self.require(api_level, feature)?;
            match send(self.connection(), request.clone()).await {
                Err(status) if left > 0 && self.leads_no_more(&status) => left -= 1,
                answer => return Ok(answer?.into_inner()),
            }
            self.reconnect().await?;
        }
    }

    /// The coordinator reports that, or is gone while there are others.
    fn leads_no_more(&self, status: &Status) -> bool {
        match reason_of(status) {
            Some(reason) => reason == Reason::NotLeader,
            None => {
                self.coordinators.addresses.len() > 1 && status.code() == tonic::Code::Unavailable
            }
        }
    }
}

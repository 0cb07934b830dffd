//! The carrier: diverts the connections of a manager's migrations, and carries them to the agent of
//! their target (decision 71).
//!
//! | task | ends when |
//! |---|---|
//! | rules, reports, the looks for QEMUs, their disks and streams in clear, the watchdog, two listeners | the agent ends |
//! | one per connection | both its directions have ended, or one breaks |
//! | one per migration, which also follows its mirrors | its outcome has been reported for a while |

mod disks;
mod in_clear;
mod inbound;
mod migration;
mod mirrors;
mod outbound;
mod refusal;
mod rules;
mod shared;
mod sockets;
mod upkeep;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use rackferry_migrator::conn::Framed;
use rackferry_migrator::rack::Rack;
use rackferry_model::carrier::Carry;
use rackferry_model::control::Order;
use sd_notify::NotifyState;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use crate::config::Undiverted;
use crate::host::watchdog;
use crate::migration::moves::AgentContext;
use shared::Shared;

/// An agent that is told to end waits so long for the migrations that it carries.
const DRAIN: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub struct Carrier(Arc<Shared>);

impl Carrier {
    /// None if the settings have none. Must be called within a runtime.
    pub(crate) fn start(context: &AgentContext) -> Result<Option<Self>> {
        let Some(settings) = context.config.carrier.clone() else {
            let state = context.config.state_dir.clone();
            tokio::spawn(async move {
                rules::Rules::remove(&state)
                    .await
                    .inspect_err(|error| warn!(%error, "cannot remove the table inet rackferry"))
            });
            return Ok(None);
        };
        let AgentContext { config, vms, peers, memories, images, inputs, .. } = context.clone();
        let shared = Arc::new(Shared {
            config,
            vms,
            peers,
            memories,
            images,
            inputs,
            settings,
            accepted: TaskTracker::new(),
            connections: TaskTracker::new(),
            changed: Notify::new(),
            redirected: Notify::new(),
            state: Mutex::default(),
        });
        let old =
            sockets::listen(Ipv4Addr::LOCALHOST.into()).context("the carrier cannot listen")?;
        let new = sockets::listen(Ipv6Addr::LOCALHOST.into())
            .inspect_err(|error| warn!(%error, "migrations over IPv6 are not diverted"));
        let ports = [Some(old), new.ok()].map(|listener| {
            let port = listener.as_ref()?.local_addr().ok()?.port();
            tokio::spawn(outbound::accept(shared.clone(), listener?));
            Some(port)
        });
        tokio::spawn(upkeep::keep_rules(shared.clone(), ports));
        tokio::spawn(in_clear::watch(shared.clone()));
        tokio::spawn(disks::measure(shared.clone()));
        tokio::spawn(upkeep::report(shared.clone()));
        tokio::spawn(upkeep::offer_memories(shared.clone()));
        tokio::spawn(async { watchdog::guard().await.inspect_err(|error| warn!("{error:#}")) });
        Ok(Some(Self(shared)))
    }

    /// False if the order is not for the carrier.
    pub(crate) fn obey(&self, order: &Order) -> bool {
        let mut state = self.0.state();
        match order {
            Order::Carriers(peers) => {
                // A new leader's first list may lack hosts, whose migrations would be rejected.
                let keeps = self.0.settings.undiverted == Undiverted::Reject;
                let named: BTreeSet<_> = peers.iter().map(|peer| &peer.member.host).collect();
                let kept =
                    state.peers.iter().filter(|it| keeps && !named.contains(&it.member.host));
                state.peers = peers.iter().chain(kept).cloned().collect();
                state.in_clear.learn(peers, &self.0.config.rack);
                self.0.redirected.notify_one();
            }
            Order::Carry(order) => {
                for migration in state.migrations.iter().filter(|it| it.session == order.session) {
                    migration.steer(order, self.0.settings.prefer);
                    migration.order.send_replace(Some(*order));
                }
            }
            Order::SetRate(id, rate) => {
                let its = state.migrations.iter().rev().find_map(|it| {
                    let order = *it.order.borrow();
                    Some((it, order.filter(|order| order.migration == *id)?))
                });
                let Some((migration, order)) = its else { return false };
                migration.steer(&Carry { rate: *rate, ..order }, self.0.settings.prefer);
            }
            _ => return false,
        }
        true
    }

    /// Without a coordinator migrations go the stock way, if the site allows that.
    pub(crate) fn set_connected(&self, is_connected: bool) {
        if is_connected {
            self.0.changed.notify_one();
        } else if self.0.settings.undiverted == Undiverted::Allow {
            self.obey(&Order::Carriers(Arc::default()));
        }
    }

    pub(crate) async fn receive(
        &self,
        rack: Arc<Rack>,
        session: u64,
        to: SocketAddr,
        framed: Framed,
    ) {
        let _busy = self.0.connections.token();
        if let Err(error) = inbound::receive(&self.0, rack, session, to, framed).await {
            info!(%to, error = format!("{error:#}"), "a carried connection has broken");
        }
    }

    /// Takes no more migrations, and waits for those under way.
    pub async fn drain(&self) {
        let Shared { connections, changed, redirected, .. } = &*self.0;
        connections.close();
        changed.notify_one();
        redirected.notify_one();
        if !connections.is_empty() {
            info!("ending after the migrations that it carries; a second signal breaks them");
            if let Err(error) =
                sd_notify::notify(&[NotifyState::ExtendTimeoutUsec(DRAIN.as_micros() as u32)])
            {
                warn!(%error, "cannot ask systemd for more time");
            }
        }
        if timeout(DRAIN, connections.wait()).await.is_err() {
            warn!("carried migrations have not ended, and break now");
        }
    }
}

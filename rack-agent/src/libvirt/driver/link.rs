//! A connection to libvirt that outlasts its daemon.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt, unfold};
use parking_lot::Mutex;
use rackferry_libvirt::client::{Attachment, Client, Error};
use rackferry_libvirt::wire::{Call, Domain, Lifecycle, call};
use rackferry_migrator::qmp::{QemuVersion, Qmp};
use rackferry_text::causes;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

/// Pause before a daemon that was lost is looked for.
const AGAIN: Duration = Duration::from_millis(100);

/// For everything but the phases of migrations, which have connections of their own. Clones share
/// it.
#[derive(Clone, Debug)]
pub(super) struct Link(Arc<Mutex<Client>>);

impl Link {
    pub(super) async fn new(client: Client) -> Result<Self, Error> {
        client.call(call::subscribe()).await?;
        Ok(Self(Arc::new(Mutex::new(client))))
    }

    fn last(&self) -> Client {
        self.0.lock().clone()
    }

    /// The connection; a new one if it was lost.
    pub(super) async fn client(&self) -> Result<Client, Error> {
        let last = self.last();
        if !last.is_closed() {
            return Ok(last);
        }
        let again = last.again().await?;
        again.call(call::subscribe()).await?;
        let mut kept = self.0.lock();
        if kept.is_closed() {
            *kept = again;
        }
        Ok(kept.clone())
    }

    pub(super) async fn call<A>(&self, call: Call<A>) -> Result<A, Error> {
        self.client().await?.call(call).await
    }

    /// The monitor of a domain's QEMU of this process id. Using it taints the domain.
    pub(super) fn monitor(&self, domain: &Domain, qemu: Option<u32>, version: QemuVersion) -> Qmp {
        let shared = Arc::new((self.clone(), domain.clone()));
        Qmp::through(domain.name.clone().into(), version, move |command, file| {
            let shared = shared.clone();
            async move {
                let (link, domain) = &*shared;
                if crate::libvirt::pid(domain) != qemu {
                    return Err("its QEMU has ended".to_owned());
                }
                let call = if file.is_some() { call::monitor_with_file } else { call::monitor };
                let call = call(domain, &command);
                let file = file.map(Attachment::File);
                let answer = async { link.client().await?.call_with(call, file).await };
                answer.await.map_err(|error| causes(&error))
            }
        })
    }

    /// What happens to a domain from now on; none where events may have been missed. Never ends.
    pub(super) fn events(&self, domain: &Domain) -> BoxStream<'static, Option<Lifecycle>> {
        let uuid = domain.uuid;
        let events =
            unfold((self.clone(), self.last().events()), move |(link, mut events)| async move {
                loop {
                    match events.recv().await {
                        Ok(event) if event.domain.uuid == uuid => {
                            return Some((Some(event.what), (link, events)));
                        }
                        Ok(_) => {}
                        Err(RecvError::Lagged(_)) => return Some((None, (link, events))),
                        Err(RecvError::Closed) => {
                            sleep(AGAIN).await;
                            if let Ok(client) = link.client().await {
                                return Some((None, (link, client.events())));
                            }
                        }
                    }
                }
            });
        events.boxed()
    }
}

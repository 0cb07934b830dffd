//! The dashboard's copy of the site. One watch serves all its readers.

use std::{sync::Arc, time::Instant};

use axum::http::StatusCode;
use rackferry_client::{Client, Error, Site, watch::WholeSite};
use rackferry_text::{causes, print};
use tokio::sync::watch;

use super::{loads::Loads, refusal::Refusal};

#[derive(Clone)]
pub struct Mirror {
    pub client: Client,
    /// Without a coordinator the site is unknown, not as last seen.
    site: watch::Receiver<Result<Arc<Site>, String>>,
    pub loads: watch::Receiver<Loads>,
}

impl Mirror {
    /// Returns once the site is known.
    pub async fn start(client: Client) -> Result<Self, Error> {
        let mut sites = client.watch(WholeSite);
        let site = watch::Sender::new(Ok(sites.next().await?.clone().into()));
        let loads = watch::Sender::<Loads>::default();
        let mirror = Self { client, site: site.subscribe(), loads: loads.subscribe() };
        let began = Instant::now();
        tokio::spawn(async move {
            loop {
                let next = sites
                    .next()
                    .await
                    .map(|it| Arc::new(it.clone()))
                    .map_err(|error| causes(&error));
                match (&next, site.borrow().is_ok()) {
                    (Ok(now), _) => {
                        loads.send_modify(|it| it.note(began.elapsed().as_secs_f64(), &now.links))
                    }
                    (Err(why), true) => {
                        print::note(format_args!("No coordinator answers; trying again: {why}"))
                    }
                    (Err(_), false) => {}
                }
                drop(site.send_replace(next));
            }
        });
        Ok(mirror)
    }

    pub fn site(&self) -> Result<Arc<Site>, Refusal> {
        self.site.borrow().clone().map_err(|why| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, why))
    }
}

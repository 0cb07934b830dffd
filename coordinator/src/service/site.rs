//! The gRPC service that streams the whole site.

use std::{sync::Arc, time::Duration};

use rackferry_fleet::{EvacuationView, Fleet, MigrationView, Published};
use rackferry_proto::v1::{
    self, ListProblemsResponse, WatchSiteRequest, WatchSiteResponse,
    site_service_server::SiteService,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};
use tonic::{Request, Response, Status};

use super::{
    Reply, Services,
    evacuation::with_rest,
    page::ROWS,
    watch::{Answers, Client, serve},
};
use crate::{convert, gate::Away};

const PACE: Duration = Duration::from_secs(1);
const EVENTS: usize = 100;
/// A check for problems asks every agent, so it is followed by a pause of so many times its length.
const PROBLEMS_PAUSE: u32 = 20;
const PROBLEMS_PAUSE_MAX: Duration = Duration::from_secs(20);

#[tonic::async_trait]
impl SiteService for Services {
    type WatchSiteStream = Answers<WatchSiteResponse>;

    async fn watch_site(&self, _: Request<WatchSiteRequest>) -> Reply<Self::WatchSiteStream> {
        // Refused at once rather than in the stream.
        let term = self.handle.published().await?.revision().term;
        let this = self.clone();
        let watch = async move |client: Client<_>| {
            let (found, problems) = mpsc::channel(1);
            let ended = tokio::select! {
                ended = this.find_problems(found) => ended,
                ended = this.send_changes(term, problems, &client) => ended,
            };
            if let Err(status) = ended {
                // The client may have gone too.
                let _ = client.send(Err(status)).await;
            }
        };
        Ok(Response::new(serve(self.shutdown.clone(), watch)))
    }
}

impl Services {
    async fn find_problems(&self, found: mpsc::Sender<ListProblemsResponse>) -> Result<(), Status> {
        while let Ok(room) = found.reserve().await {
            let began = Instant::now();
            room.send(self.problems().await?);
            sleep((began.elapsed() * PROBLEMS_PAUSE).clamp(2 * PACE, PROBLEMS_PAUSE_MAX)).await;
        }
        Ok(())
    }

    async fn send_changes(
        &self,
        term: u64,
        mut problems: mpsc::Receiver<ListProblemsResponse>,
        client: &Client<WatchSiteResponse>,
    ) -> Result<(), Status> {
        let mut before = Arc::default();
        loop {
            let now = self.handle.published().await?;
            // Revisions of two terms cannot be compared.
            if now.revision().term != term {
                return Err(Away::NotLeader { leader: None }.into());
            }
            let lists = |fleet: &Fleet, _| (convert::links(fleet), fleet.protections(None));
            let (links, protections) = self.handle.ask(lists).await?;
            let protections = protections.into_iter().map(Into::into).collect();
            let problems = problems.try_recv().ok();
            let answer =
                WatchSiteResponse { links, protections, problems, ..self.changes(&before, &now) };
            for part in in_parts(answer) {
                if client.send(Ok(part)).await.is_err() {
                    return Ok(());
                }
            }
            before = now;
            sleep(PACE).await;
        }
    }

    fn changes(&self, before: &Published, now: &Published) -> WatchSiteResponse {
        fn names(all: Vec<impl ToString>) -> Vec<String> {
            all.iter().map(ToString::to_string).collect()
        }
        let changes = now.changes(before);
        let calendar = now.calendar();
        let migration = |view: &MigrationView<'_>| {
            let plan = view.record.evacuation.and_then(|id| self.forecaster.forecast(id));
            let forecast =
                plan.and_then(|plan| plan.vms.get(&view.record.vm).map(convert::vm_forecast));
            v1::Migration { forecast, ..convert::migration(view, calendar) }
        };
        let evacuation = |mut view: EvacuationView<'_>| {
            view.migrations.clear();
            with_rest(&self.forecaster, now, view.record.id, convert::evacuation(&view, calendar))
        };
        let known = before.events_before(None).next().map(|event| event.id);
        let events: Vec<_> = now
            .events_before(None)
            .take(EVENTS)
            .take_while(|event| Some(event.id) > known)
            .collect();
        WatchSiteResponse {
            hosts: changes.hosts.into_iter().cloned().map(convert::host).collect(),
            vms: changes.vms.into_iter().cloned().map(convert::vm).collect(),
            migrations: changes.migrations.iter().map(migration).collect(),
            evacuations: changes.evacuations.into_iter().map(evacuation).collect(),
            events: events.into_iter().rev().map(|event| convert::event(event, calendar)).collect(),
            removed_hosts: names(changes.removed_hosts),
            removed_vms: names(changes.removed_vms),
            removed_migrations: names(changes.removed_migrations),
            removed_evacuations: names(changes.removed_evacuations),
            ..WatchSiteResponse::default()
        }
    }
}

/// gRPC clients limit the size of a message.
fn in_parts(mut answer: WatchSiteResponse) -> Vec<WatchSiteResponse> {
    let mut parts = Vec::new();
    while answer.vms.len() + answer.migrations.len() > ROWS {
        let vms = answer.vms.split_off(answer.vms.len().saturating_sub(ROWS / 2));
        let migrations =
            answer.migrations.split_off(answer.migrations.len().saturating_sub(ROWS / 2));
        parts.push(WatchSiteResponse { vms, migrations, more: true, ..Default::default() });
    }
    parts.push(answer);
    parts
}

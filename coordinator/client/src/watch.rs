//! Streams of views that continue across restarts and failovers of coordinators.

use std::{collections::BTreeMap, time::Duration};

use rackferry_model::view;
use rackferry_proto::{convert::all, v1};
use tokio::time::{sleep, timeout};
use tonic::{Response, Status, Streaming};

use crate::{Client, Connection, Error, Site};

/// The pause before a stream is opened again.
const RETRY: Duration = Duration::from_millis(500);

type Opened<T> = Result<Response<Streaming<T>>, Status>;

/// What can be watched.
pub trait Subject {
    type Snapshot;
    type Answer;

    /// A coordinator that sends nothing for so long counts as unreachable.
    const SILENCE: Duration = Duration::MAX;

    /// Opens a stream: of what has changed since a revision, or of all if that is empty.
    fn open(
        &self,
        at: Connection,
        since: String,
    ) -> impl Future<Output = Opened<Self::Answer>> + Send;

    /// Empty if the next stream must begin with all.
    fn revision(_: &Self::Answer) -> String {
        String::new()
    }

    /// The next answer belongs to the same snapshot.
    fn is_partial(_: &Self::Answer) -> bool {
        false
    }

    fn snapshot(answer: Self::Answer, latest: Option<Self::Snapshot>) -> Option<Self::Snapshot>;
}

pub struct Watch<S: Subject> {
    client: Client,
    subject: S,
    stream: Option<Streaming<S::Answer>>,
    latest: Option<S::Snapshot>,
    revision: String,
    is_broken: bool,
}

impl Client {
    pub fn watch<S: Subject>(&self, subject: S) -> Watch<S> {
        Watch {
            client: self.clone(),
            subject,
            stream: None,
            latest: None,
            revision: String::new(),
            is_broken: false,
        }
    }
}

impl<S: Subject> Watch<S> {
    /// The next snapshot. After an error, call it again to reconnect. Cancel safe.
    pub async fn next(&mut self) -> Result<&S::Snapshot, Error> {
        if self.is_broken {
            sleep(RETRY).await;
            self.client.reconnect().await.map_err(|error| match error {
                Error::Refused(status) => severed(*status),
                other => other,
            })?;
            self.is_broken = false;
        }
        loop {
            let silent = |_| Err(Status::unavailable("the coordinator is silent"));
            match timeout(S::SILENCE, Box::pin(self.receive())).await.unwrap_or_else(silent) {
                Ok(true) => return self.latest.as_ref().ok_or(Error::Answer("a snapshot")),
                Ok(false) => {}
                Err(status) => {
                    (self.stream, self.is_broken) = (None, true);
                    return Err(severed(status));
                }
            }
        }
    }

    pub fn into_latest(self) -> Option<S::Snapshot> {
        self.latest
    }

    /// Applies one answer. True if it completes a snapshot.
    async fn receive(&mut self) -> Result<bool, Status> {
        let ended = || Status::unavailable("the coordinator has ended the stream");
        let answer = if let Some(stream) = &mut self.stream {
            stream.message().await?.ok_or_else(ended)?
        } else {
            let opened = self.subject.open(self.client.connection(), self.revision.clone());
            let mut stream = opened.await?.into_inner();
            let first = stream.message().await?.ok_or_else(ended)?;
            self.stream = Some(stream);
            self.latest.take_if(|_| self.revision.is_empty());
            first
        };
        let is_partial = S::is_partial(&answer);
        self.revision = S::revision(&answer);
        self.latest = S::snapshot(answer, self.latest.take());
        Ok(!is_partial && self.latest.is_some())
    }
}

/// A coordinator that dies in the middle of a stream is away, whatever the transport calls it.
fn severed(status: Status) -> Error {
    let ours = rackferry_proto::reason_of(&status).is_some();
    if !ours
        && matches!(
            status.code(),
            tonic::Code::Unknown | tonic::Code::Internal | tonic::Code::Cancelled
        )
    {
        return Error::from(Status::unavailable(status.message()));
    }
    Error::from(status)
}

/// The site, once per second.
pub struct WholeSite;

impl Subject for WholeSite {
    type Snapshot = Site;
    type Answer = v1::WatchSiteResponse;

    const SILENCE: Duration = Duration::from_secs(10);

    async fn open(&self, at: Connection, _: String) -> Opened<Self::Answer> {
        at.site().watch_site(v1::WatchSiteRequest {}).await
    }

    fn is_partial(answer: &Self::Answer) -> bool {
        answer.more
    }

    fn snapshot(answer: Self::Answer, latest: Option<Site>) -> Option<Site> {
        Some(latest.unwrap_or_default().after(answer))
    }
}

/// An evacuation, by its id.
pub struct Evacuation(pub String);

impl Subject for Evacuation {
    type Snapshot = view::Evacuation;
    type Answer = v1::WatchEvacuationResponse;

    async fn open(&self, at: Connection, since: String) -> Opened<Self::Answer> {
        let request = v1::WatchEvacuationRequest { id: self.0.clone(), changes_only: true, since };
        at.evacuations().watch_evacuation(request).await
    }

    fn revision(answer: &Self::Answer) -> String {
        answer.revision.clone()
    }

    fn snapshot(answer: Self::Answer, latest: Option<Self::Snapshot>) -> Option<Self::Snapshot> {
        // Older coordinators send no revision, and always all.
        let is_all = answer.complete || answer.revision.is_empty();
        match (answer.evacuation.map(Into::into), latest) {
            (Some(changes), Some(latest)) if !is_all => Some(merged(latest, changes)),
            (evacuation, latest) => evacuation.or(latest),
        }
    }
}

/// Each migration that has changed replaces the one of the same VM.
fn merged(latest: view::Evacuation, changes: view::Evacuation) -> view::Evacuation {
    let mut changed: BTreeMap<_, _> =
        changes.vms.into_iter().map(|one| (one.vm.clone(), one)).collect();
    let mut vms: Vec<_> =
        latest.vms.into_iter().map(|one| changed.remove(&one.vm).unwrap_or(one)).collect();
    vms.extend(changed.into_values());
    view::Evacuation { vms, ..changes }
}

/// A migration, by its id.
pub struct Migration(pub String);

impl Subject for Migration {
    type Snapshot = view::Migration;
    type Answer = v1::WatchMigrationsResponse;

    async fn open(&self, at: Connection, _: String) -> Opened<Self::Answer> {
        let request =
            v1::WatchMigrationsRequest { ids: vec![self.0.clone()], ..Default::default() };
        at.migrations().watch_migrations(request).await
    }

    fn snapshot(answer: Self::Answer, _: Option<Self::Snapshot>) -> Option<Self::Snapshot> {
        answer.migrations.into_iter().next().map(Into::into)
    }
}

/// A batch of moves, by its id.
pub struct Batch(pub String);

impl Subject for Batch {
    type Snapshot = view::Batch;
    type Answer = v1::WatchMoveBatchResponse;

    async fn open(&self, at: Connection, since: String) -> Opened<Self::Answer> {
        at.balance().watch_move_batch(v1::WatchMoveBatchRequest { id: self.0.clone(), since }).await
    }

    fn revision(answer: &Self::Answer) -> String {
        answer.revision.clone()
    }

    fn snapshot(answer: Self::Answer, latest: Option<Self::Snapshot>) -> Option<Self::Snapshot> {
        answer.batch.map(Into::into).or(latest)
    }
}

/// A preparation, by its id. The snapshot is none once it has ended.
pub struct Preparation(pub String);

impl Subject for Preparation {
    type Snapshot = Option<view::Preparation>;
    type Answer = v1::WatchPreparationResponse;

    async fn open(&self, at: Connection, _: String) -> Opened<Self::Answer> {
        let request = v1::WatchPreparationRequest { id: self.0.clone() };
        at.preparations().watch_preparation(request).await
    }

    fn snapshot(answer: Self::Answer, _: Option<Self::Snapshot>) -> Option<Self::Snapshot> {
        Some(answer.preparation.map(Into::into))
    }
}

/// New events, after the one with this id.
pub struct Events(pub String);

impl Subject for Events {
    type Snapshot = Vec<view::Event>;
    type Answer = v1::WatchEventsResponse;

    async fn open(&self, at: Connection, since: String) -> Opened<Self::Answer> {
        let after = if since.is_empty() { self.0.clone() } else { since };
        at.events().watch_events(v1::WatchEventsRequest { after }).await
    }

    fn revision(answer: &Self::Answer) -> String {
        answer.events.last().map(|event| event.id.clone()).unwrap_or_default()
    }

    fn snapshot(answer: Self::Answer, _: Option<Self::Snapshot>) -> Option<Self::Snapshot> {
        Some(all(answer.events))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(
        complete: bool,
        revision: &str,
        moves: &[(&str, u32)],
    ) -> v1::WatchEvacuationResponse {
        let one = |&(vm, round): &(&str, u32)| v1::Migration {
            vm: vm.to_owned(),
            round,
            ..v1::Migration::default()
        };
        let migrations = moves.iter().map(one).collect();
        let evacuation = Some(v1::Evacuation { migrations, ..Default::default() });
        v1::WatchEvacuationResponse { evacuation, revision: revision.to_owned(), complete }
    }

    fn rounds(evacuation: &view::Evacuation) -> Vec<(&str, u32)> {
        evacuation.vms.iter().map(|one| (one.vm.as_str(), one.round)).collect()
    }

    #[test]
    fn changes_are_merged_into_what_is_known() {
        let all = answer(true, "1.1", &[("a", 1), ("b", 1)]);
        let known = Evacuation::snapshot(all, None).unwrap();
        let changes = answer(false, "1.2", &[("c", 1), ("b", 2)]);
        let known = Evacuation::snapshot(changes, Some(known)).unwrap();
        assert_eq!(rounds(&known), [("a", 1), ("b", 2), ("c", 1)]);
        let none = answer(false, "1.3", &[]);
        assert_eq!(rounds(&Evacuation::snapshot(none, Some(known.clone())).unwrap()).len(), 3);
        let anew = answer(true, "2.1", &[("a", 3)]);
        assert_eq!(rounds(&Evacuation::snapshot(anew, Some(known)).unwrap()), [("a", 3)]);
    }

    #[test]
    fn an_earlier_coordinator_always_says_all() {
        let all = answer(true, "1.1", &[("a", 1), ("b", 1)]);
        let known = Evacuation::snapshot(all, None).unwrap();
        let all = answer(false, "", &[("b", 2)]);
        assert_eq!(rounds(&Evacuation::snapshot(all, Some(known)).unwrap()), [("b", 2)]);
    }
}

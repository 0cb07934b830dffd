//! Follows running work to its end, across restarts and failovers of coordinators.

use std::{
    pin::Pin,
    time::{Duration, Instant},
};

use rackferry_client::watch::Subject;
use rackferry_text::print;
use tokio::signal::unix::{SignalKind, signal};

use super::Context;
use crate::{
    exit::{Code, Failure},
    progress::Shown,
};

/// How long a coordinator may be away.
const AWAY_LIMIT: Duration = Duration::from_secs(60);
/// After how long that is reported; a change of the leader takes 3 s.
const AWAY_TOLD: Duration = Duration::from_secs(5);
/// How long work that is stuck is followed: time for an agent or a coordinator that is restarted to
/// come back.
const STUCK: Duration = Duration::from_secs(15);

/// What follows after a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// More.
    GoesOn,
    /// Nothing, unless an agent comes back.
    Stuck,
    /// Nothing.
    Ends,
}

/// Follows work until a snapshot is the last, it has been stuck for 15 s, the time is over or the
/// user interrupts; gives the latest snapshot.
///
/// # Errors
/// If the work is not known, or the coordinator is away for too long.
pub async fn follow<W: Subject>(
    context: &Context,
    work: W,
    timeout: Option<Duration>,
    mut after: impl AsyncFnMut(&W::Snapshot) -> Next,
) -> Result<Option<W::Snapshot>, Failure> {
    let mut stream = context.client.watch(work);
    let mut away: Option<(Instant, bool)> = None;
    let mut expired: Pin<Box<dyn Future<Output = ()>>> = match timeout {
        Some(timeout) => Box::pin(tokio::time::sleep(timeout)),
        None => Box::pin(std::future::pending()),
    };
    // One listener for the whole loop: a signal between two listeners would be lost.
    let mut interrupts = signal(SignalKind::interrupt())?;
    let mut stuck_since: Option<Instant> = None;
    loop {
        let gives_up = async {
            match stuck_since {
                Some(since) => tokio::time::sleep_until((since + STUCK).into()).await,
                None => std::future::pending().await,
            }
        };
        let snapshot = tokio::select! {
            snapshot = stream.next() => snapshot,
            () = &mut expired => return Ok(stream.into_latest()),
            () = gives_up => return Ok(stream.into_latest()),
            _ = interrupts.recv() => return Ok(stream.into_latest()),
        };
        let snapshot = match snapshot {
            Ok(snapshot) => snapshot,
            Err(error) => {
                let (since, is_told) =
                    away.get_or_insert((Instant::now(), context.shown() == Shown::Not));
                if error.code() != Code::Unreachable || since.elapsed() > AWAY_LIMIT {
                    return Err(error.into());
                }
                if since.elapsed() > AWAY_TOLD && !std::mem::replace(is_told, true) {
                    print::note(
                        "No coordinator answers. The work continues; trying again for a minute.",
                    );
                }
                continue;
            }
        };
        away = None;
        match after(snapshot).await {
            Next::GoesOn => stuck_since = None,
            Next::Stuck => stuck_since = stuck_since.or_else(|| Some(Instant::now())),
            Next::Ends => return Ok(stream.into_latest()),
        }
    }
}

//! `migration show --watch`: snapshots of a migration until it has ended.

use std::time::Duration;

use rackferry_client::{ending, view::Migration, watch};

use super::{
    Context,
    follow::{Next, follow},
};
use crate::{
    exit::{Code, Failure},
    progress::Progress,
    render,
};

/// Shows a migration until it has ended, then what became of it. `migration` is how it stood at
/// first.
pub async fn to_the_end(
    context: &Context,
    migration: Migration,
    timeout: Option<Duration>,
) -> Result<Code, Failure> {
    let mut progress = Progress::new(context.shown());
    let work = watch::Migration(migration.id.clone());
    let last = follow(context, work, timeout, async |snapshot| {
        progress.show_one(snapshot);
        if snapshot.ended_unix_ms.is_some() {
            return Next::Ends;
        }
        context.print_snapshot(|| render::json::migration(snapshot, Code::StillRunning));
        if ending::is_stuck_one(snapshot) { Next::Stuck } else { Next::GoesOn }
    });
    let last = last.await?;
    progress.finish();
    let migration = last.unwrap_or(migration);
    let code = ending::of_migration(&migration);
    let text = || {
        if migration.ended_unix_ms.is_some() {
            render::migration::outcome(&migration)
        } else if ending::is_stuck_one(&migration) {
            render::migration::stuck_alone(&migration)
        } else {
            render::follow::goes_on(&migration.id)
        }
    };
    context.print(text, || render::json::migration(&migration, code));
    Ok(code)
}

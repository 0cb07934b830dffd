//! Refuses to boot a domain by its saved definition if its host has outlived its agent (decision
//! 138). No image shows that nobody has attached a disk or made a snapshot somewhere in that time.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use rackferry_proto::v1::{Definition, DiskUsage, Unwatched};

use super::Outdated;
use crate::host::files::unless_missing;
use crate::host::storage::users::permitted;
use crate::migration::preflight::disks::judge;
use crate::vm::VmManager;

/// Covers the last writes of a host that dies with its agent, and the clock of its storage.
const MARGIN: Duration = Duration::from_secs(2);

/// The times of writes that only a host without its agent can have made.
fn window(unwatched: &Unwatched, now: SystemTime) -> Option<Range<SystemTime>> {
    let ago = |ms| now.checked_sub(Duration::from_millis(ms));
    Some(ago(unwatched.began_ms_ago)? + MARGIN..ago(unwatched.ended_ms_ago)?)
}

/// Precedes a boot. `ordered`: when the order has arrived.
///
/// # Errors
/// [`Outdated`], or storage that fails.
pub async fn refuse(
    vms: &VmManager,
    unwatched: &Unwatched,
    ordered: SystemTime,
    definition: &Definition,
) -> Result<()> {
    let mut is_outlived = unwatched.certain;
    let window = window(unwatched, ordered);
    for disk in definition.disks.iter().filter(|it| it.usage() == DiskUsage::Written && !it.device)
    {
        // The comparison of disks reports those that are not here.
        let Ok(path) = judge::locate(vms, disk).await else { continue };
        let modified = |path: &Path| unless_missing(permitted(|| fs::metadata(path)?.modified()));
        let modified =
            vms.storage().ask(&path, modified).await.with_context(|| disk.path.clone())?;
        is_outlived |= window.as_ref().zip(modified).is_some_and(|(it, at)| it.contains(&at));
    }
    let why = "its host may have run on without its agent, so a snapshot, a block copy or an attached \
               disk may be missing from its definition; if so, start it by hand, else recover with \
               --as-saved";
    ensure!(!is_outlived, Outdated(why.to_owned()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::DiskPlace;

    use super::*;
    use crate::vm::manager::tests::open_in;

    #[tokio::test]
    async fn a_disk_that_was_written_after_its_agents_end_stops_the_restart() {
        let temp = tempfile::tempdir().unwrap();
        let vms = open_in(temp.path()).await;
        let (path, now) = (temp.path().join("disk"), SystemTime::now());
        let disk = DiskPlace {
            path: path.display().to_string(),
            usage: DiskUsage::Written.into(),
            ..Default::default()
        };
        let definition = Definition { disks: vec![disk], ..Default::default() };
        for (case, written_s_ago, certain, is_refused) in [
            ("it died with its agent", 59, false, false),
            ("its guest went on", 50, false, true),
            ("a later start has failed", 30, false, false),
            ("its agent was stopped", 70, true, true),
        ] {
            let written = now - Duration::from_secs(written_s_ago);
            fs::File::create(&path).unwrap().set_modified(written).unwrap();
            let unwatched = Unwatched { began_ms_ago: 60_000, ended_ms_ago: 40_000, certain };
            let found = refuse(&vms, &unwatched, now, &definition).await;
            assert_eq!(
                found.err().map(|it| it.is::<Outdated>()),
                is_refused.then_some(true),
                "{case}"
            );
        }
    }
}

//! When libvirt is told to abort a migration.
//!
//! An abort that meets QEMU in `pre-switchover` resumes the guest while libvirt is about to wait for
//! its pause. libvirt (9.0 to 11.3) then waits for ever, and the domain stays locked. A closed
//! stream has no such race: QEMU stays paused until libvirt lets it go on, and fails then. So only
//! a migration that outlasts its closed stream is aborted.

use std::time::Duration;

use tokio::time::sleep;

/// Time for a migration to fail by its closed stream, and between two aborts.
const ABORT_AFTER: Duration = Duration::from_secs(1);

/// Waits for the `end` of a migration whose stream is closed, and aborts it while that is late.
pub(super) async fn abort_if_late<T, A: Future<Output = ()>>(
    end: impl Future<Output = T>,
    abort: impl Fn() -> A,
) -> T {
    let aborts = async move {
        loop {
            sleep(ABORT_AFTER).await;
            abort().await;
        }
    };
    tokio::select! {
        biased;
        end = end => end,
        never = aborts => never,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_migration_that_outlasts_its_stream_is_aborted() {
        for (lasts, expected) in [(ABORT_AFTER / 2, 0), (ABORT_AFTER * 5 / 2, 2)] {
            let aborts = Cell::new(0);
            let abort = || {
                aborts.set(aborts.get() + 1);
                ready(())
            };
            abort_if_late(sleep(lasts), abort).await;
            assert_eq!(aborts.get(), expected, "{lasts:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_abort_does_not_hide_the_end() {
        let ended = abort_if_late(sleep(ABORT_AFTER * 2), pending::<()>);
        assert!(tokio::time::timeout(ABORT_AFTER * 3, ended).await.is_ok());
    }
}

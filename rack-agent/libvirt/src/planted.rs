//! Bugs made on purpose: the simulation must find each of them. Only with the feature
//! `planted-bugs`.

use std::cell::Cell;

/// A bug made on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// A source whose connection is lost counts as stopped.
    LostIsOver,
    /// A source whose stream has failed counts as stopped.
    FailedIsSent,
    /// A source that is stopped goes on when its connection is lost, as libvirt's own migration has
    /// it.
    StoppedGoesOn,
    /// A source that its migration has paused goes on, though the target may have everything.
    PausedGoesOn,
    /// A copy that may have run at the target is said never to have run, as soon as it is off.
    OffNeverRan,
}

thread_local! {
    static PLANTED: Cell<Option<PlantedBug>> = const { Cell::new(None) };
}

/// Puts a bug into every domain's migration of this thread, or takes it out.
pub fn plant(bug: Option<PlantedBug>) {
    PLANTED.set(bug);
}

pub(crate) fn is(bug: PlantedBug) -> bool {
    PLANTED.get() == Some(bug)
}

//! The site's own time, and its relation to wall clocks.
//!
//! Clocks on the wall are set: after a power failure, by NTP, and the next leader has another one.
//! Whatever the fleet decides by is a time of its own, [`Moment`]: it goes on by clocks that nobody
//! sets, and each leader takes it up where it has heard it last. Time in which no coordinator ran
//! does not count if its machine was started again meanwhile: only the wall clock could tell how
//! long that was. What people read is translated by the [`Calendar`].

use serde::{Deserialize, Serialize};

use super::{migration::Stage, name::Moment, record::Record};

const SECOND_NS: u64 = 1_000_000_000;
pub(crate) const MINUTE_NS: u64 = 60 * SECOND_NS;
/// Steps that are remembered.
const STEPS: usize = 64;

/// What the clocks of a machine show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clocks {
    /// Which start of the machine it is.
    pub boot: u64,
    /// Nanoseconds since then. Nobody sets this clock.
    pub uptime_ns: u64,
    /// Nanoseconds since the Unix epoch, as the wall clock is set.
    pub unix_ns: u64,
}

/// A moment, and the uptime of a machine at it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub at: Moment,
    /// Which start of the machine it is.
    pub boot: u64,
    /// Nanoseconds since then.
    pub uptime_ns: u64,
}

impl Mark {
    pub(crate) const fn new(at: Moment, clocks: &Clocks) -> Self {
        Self { at, boot: clocks.boot, uptime_ns: clocks.uptime_ns }
    }

    /// The mark as a machine keeps it that hears of it now: by its own uptime.
    pub const fn heard(self, clocks: &Clocks) -> Self {
        if self.boot == clocks.boot { self } else { Self::new(self.at, clocks) }
    }

    /// Where a leader takes up the time: `heard` is the latest mark in the log, as its machine
    /// heard of it. Logs of earlier versions have none, and their moments are those of a wall
    /// clock. The time goes on behind the latest record, so that a step of the [`Calendar`] at
    /// this moment changes no date that people have seen.
    pub fn take_up(heard: Option<Self>, records: &[Record], clocks: &Clocks) -> Self {
        let latest = records.iter().map(latest).max().unwrap_or_default();
        let now = heard.map_or(Moment(clocks.unix_ns), |mark| mark.heard(clocks).now(clocks));
        Self::new(now.max(Moment(latest.0.saturating_add(1))), clocks)
    }

    /// What time it is, by the clocks of the machine that keeps the mark.
    pub const fn now(self, clocks: &Clocks) -> Moment {
        Moment(self.at.0.saturating_add(clocks.uptime_ns.saturating_sub(self.uptime_ns)))
    }
}

/// The latest moment in a record that had come when it was written.
fn latest(record: &Record) -> Moment {
    let ended = |at: Option<Moment>, created: Moment| at.unwrap_or(created);
    match record {
        Record::Migration(one) => match one.stage {
            Stage::Ended { at, .. } => at,
            _ => ended(one.started, one.created),
        },
        Record::Evacuation(one) => {
            let definitions = one.definitions.iter().map(|it| it.since);
            definitions.chain(one.held).fold(ended(one.ended, one.created), Moment::max)
        }
        Record::Batch(one) => ended(one.ended, one.created),
        Record::Recent(one) => one.moves.iter().map(|old| old.ended).max().unwrap_or_default(),
        Record::Event(one) => one.last,
        Record::Inventory(one) => one.imported,
        Record::Expelled(one) => one.at,
        Record::Preparation(one) => one.created,
        Record::Suspension(one) => one.since,
        Record::Protection(one) => last([
            one.pair.as_ref().map(|pair| pair.since),
            one.kept.as_ref().map(|kept| kept.at),
            one.failure.as_ref().map(|failure| failure.at),
        ]),
        Record::Numbers(one) => {
            last([one.time.map(|mark| mark.at), one.calendar.0.last().map(|(since, _)| *since)])
        }
        Record::Host(one) => last([
            one.cordon_note.as_ref().map(|note| note.since),
            one.recovery.as_ref().map(|recovery| recovery.since),
            one.dead_since,
        ]),
        Record::Vm(_) | Record::Limit(_) | Record::Token(_) => Moment(0),
    }
}

fn last<const N: usize>(moments: [Option<Moment>; N]) -> Moment {
    moments.into_iter().flatten().max().unwrap_or_default()
}

/// How far the wall clocks of leaders were ahead of the site's time, and since when.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Calendar(Vec<(Moment, i64)>);

impl Calendar {
    /// No wall clock has ever differed from the site's time.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// How the wall clock read at a moment.
    pub fn at(&self, moment: Moment) -> WallClock {
        let since = self.0.iter().rfind(|(since, _)| *since <= moment);
        since.map_or(WallClock::default(), |&(_, ahead)| WallClock(ahead))
    }

    /// Milliseconds since the Unix epoch, as the wall clock had it at that moment.
    pub fn unix_ms(&self, moment: Moment) -> u64 {
        self.at(moment).unix_ms(moment)
    }

    /// How it read at the end of something; now, if that goes on.
    pub fn by_the_end(&self, ended: Option<Moment>) -> WallClock {
        ended.map_or_else(|| self.present(), |ended| self.at(ended))
    }

    /// How it reads now, which holds for what is to come, too.
    pub fn present(&self) -> WallClock {
        self.at(Moment(u64::MAX))
    }

    /// By how much the wall clock has been set since it was noted last, nanoseconds. A clock that
    /// is set all the time is followed once a minute, but a machine that was off for long at once.
    pub(crate) fn step(&self, now: Moment, clocks: &Clocks, is_new_boot: bool) -> Option<i64> {
        let step = ahead(now, clocks).saturating_sub(self.present().0);
        let is_due = self.age(now) >= MINUTE_NS || is_new_boot && step.unsigned_abs() >= MINUTE_NS;
        (step.unsigned_abs() >= SECOND_NS && is_due).then_some(step)
    }

    /// Nanoseconds since the latest step.
    pub(crate) fn age(&self, now: Moment) -> u64 {
        self.0.last().map_or(u64::MAX, |(since, _)| now.since(*since))
    }

    pub(crate) fn note(&mut self, now: Moment, clocks: &Clocks) {
        if self.0.len() >= STEPS {
            self.0.remove(0);
            self.0[0].0 = Moment(0);
        }
        self.0.push((now, ahead(now, clocks)));
    }
}

fn ahead(now: Moment, clocks: &Clocks) -> i64 {
    let ahead = i128::from(clocks.unix_ns) - i128::from(now.0);
    i64::try_from(ahead).unwrap_or(if ahead < 0 { i64::MIN } else { i64::MAX })
}

/// How a wall clock reads moments: by so many nanoseconds it is ahead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WallClock(i64);

impl WallClock {
    /// Nanoseconds since the Unix epoch.
    pub(crate) const fn unix_ns(self, moment: Moment) -> u64 {
        moment.0.saturating_add_signed(self.0)
    }

    /// Milliseconds since the Unix epoch.
    pub const fn unix_ms(self, moment: Moment) -> u64 {
        self.unix_ns(moment) / 1_000_000
    }

    /// A moment in milliseconds of Unix; 0 for none.
    pub fn unix_ms_or_0(self, moment: Option<Moment>) -> u64 {
        moment.map_or(0, |moment| self.unix_ms(moment))
    }
}

/// `40 s`, `1 h 5 min`.
pub(crate) fn span(ns: u64) -> String {
    let minutes = ns / MINUTE_NS;
    match minutes {
        0..2 => format!("{} s", ns / SECOND_NS),
        2..60 => format!("{minutes} min"),
        _ if minutes.is_multiple_of(60) => format!("{} h", minutes / 60),
        _ => format!("{} h {} min", minutes / 60, minutes % 60),
    }
}

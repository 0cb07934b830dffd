//! What the disks of shut-off domains add to an evacuation. Nobody has read them, and no guest
//! writes to them, so only their size and their way count.

use std::collections::BTreeMap;

use rackferry_dedup_index::Estimate;
use rackferry_fleet::{HostName, LinkDirection, RackName, Survey};

use super::{Busiest, choose::rate, disks::UNREAD};
use crate::{FIXED_SECONDS, alone::host_rate, migration::HOSTS_OFF};

/// The files of one domain, and their way.
#[derive(Clone, Debug, PartialEq)]
pub struct ShutOffCopy {
    pub source: HostName,
    /// The racks of its source and of its target.
    pub racks: (RackName, RackName),
    pub bytes: f64,
}

/// What copies take if no migration runs beside them.
#[derive(Clone, Debug, PartialEq)]
pub struct ShutOffForecast {
    pub core_bytes: Estimate,
    pub seconds: Estimate,
    /// The lane that takes longest.
    pub busiest: Option<Busiest>,
}

impl ShutOffForecast {
    /// None if there is nothing to copy. Only the links and cores of the survey are used.
    pub fn new(survey: &Survey, copies: &[ShutOffCopy]) -> Option<Self> {
        let mut lanes: BTreeMap<&LinkDirection, f64> = BTreeMap::new();
        let mut sources: BTreeMap<&HostName, f64> = BTreeMap::new();
        let mut crossing = 0.0;
        for ShutOffCopy { source, racks, bytes } in copies.iter().filter(|it| it.bytes > 0.0) {
            *sources.entry(source).or_default() += bytes;
            if racks.0 != racks.1 {
                crossing += bytes;
            }
            for (lane, part) in survey.routes.get(racks).into_iter().flatten() {
                *lanes.entry(lane).or_default() += bytes * part;
            }
        }
        let hosts = sources.into_values().reduce(f64::max)? / host_rate(survey.cores);
        let load = |(lane, bytes): (&LinkDirection, f64)| Busiest {
            link: lane.link.clone(),
            bytes,
            seconds: bytes / rate(survey, lane),
        };
        let busiest = lanes.into_iter().map(load).max_by(|a, b| a.seconds.total_cmp(&b.seconds));
        let link = UNREAD * busiest.as_ref().map_or(0.0, |it| it.seconds);
        let seconds = Estimate {
            expected: link.expected.max(hosts) + FIXED_SECONDS,
            low: link.low.max(hosts / HOSTS_OFF),
            high: (link.high.max(hosts) + FIXED_SECONDS) * HOSTS_OFF,
        };
        Some(Self { core_bytes: UNREAD * crossing, seconds, busiest })
    }

    /// The time of an evacuation whose migrations alone take `seconds`, and fill their busiest link
    /// for `link_seconds`. The copies run beside them, and are taken to need that link too.
    pub fn beside(&self, seconds: Estimate, link_seconds: f64) -> Estimate {
        let expected = seconds.expected.max(link_seconds + self.seconds.expected);
        let high = (seconds.high + self.seconds.high).max(expected);
        Estimate { expected, low: seconds.low.max(self.seconds.low), high }
    }
}

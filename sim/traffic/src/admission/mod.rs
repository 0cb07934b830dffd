//! Admission of migrations and pauses: by the production coordinator's fleet, or by fixed numbers.

mod coordinator;
mod fixed;
mod placing;

use rackferry_fleet::placement::{Demand, Placer, Room, Spread};
use thiserror::Error;

use crate::{
    population::{Host, Population, Vm},
    scenario::Scenario,
    strategy::{Control, Strategy},
};

#[cfg(test)]
pub use coordinator::forecast;

/// A VM by its number in the [`Population`].
pub type VmNumber = u32;
/// A host, likewise.
pub type HostNumber = u32;

/// What has happened.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Said {
    /// A second is over.
    Tick,
    /// A target waits for its pages.
    Ready(VmNumber),
    /// So many bytes per second leave for a VM. [`Said::Tick`] follows at the same moment.
    Sends(VmNumber, u64),
    /// A VM could stop now.
    WantsStop(VmNumber),
    /// The VM runs at its target.
    Moved(VmNumber),
    /// The VM does not converge, and stays.
    GaveUp(VmNumber),
}

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Start a target there.
    Prepare(VmNumber, HostNumber),
    /// Send its pages, no faster than so many bytes per second.
    Start(VmNumber, Option<u64>),
    /// Send no faster, or faster again.
    Rate(VmNumber, Option<u64>),
    /// Stop it as soon as its rest is small enough.
    Stop(VmNumber),
    /// The VM stays where it is for good.
    Leave(VmNumber),
}

/// Hears what happens and orders what follows.
pub trait Admission {
    /// The first orders.
    fn begin(&mut self, out: &mut Vec<Order>);
    /// What follows from something; `now` in nanoseconds.
    fn hear(&mut self, said: Said, now: u64, out: &mut Vec<Order>);
    /// The admission wants to hear of every second, and what is sent.
    fn ticks(&self) -> bool;
}

/// The VMs cannot go where they shall.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct Impossible(pub String);

/// What a strategy has decide.
pub fn of(
    scenario: &Scenario,
    population: &Population,
    strategy: &Strategy,
) -> Result<Box<dyn Admission>, Impossible> {
    Ok(match strategy.control {
        Control::Coordinator => {
            Box::new(coordinator::Coordinator::new(scenario, population, strategy)?)
        }
        Control::Fixed { total, outgoing, incoming, rate } => {
            let targets = spread(population)?;
            Box::new(fixed::Fixed::new(population, targets, [total, outgoing, incoming], rate))
        }
    })
}

/// Targets by free memory: stock tools know nothing of contents.
fn spread(population: &Population) -> Result<Vec<HostNumber>, Impossible> {
    let demand = |vm: &Vm| Demand::new(vm.name.as_str().into(), vm.memory.total());
    let demands: Vec<Demand> = population.vms.iter().map(demand).collect();
    let room = |host: &Host| {
        let usable = host.memory / 100 * u64::from(100 - host.headroom.min(100));
        Room::new(host.name.as_str().into(), usable.saturating_sub(host.staying))
    };
    let rooms: Vec<Room> = population.hosts.iter().filter(|host| host.takes).map(room).collect();
    let places = Spread.place(&demands, &rooms).map_err(|why| Impossible(why.to_string()))?;
    let hosts = population.hosts.iter().zip(0..);
    let numbers: std::collections::BTreeMap<&str, HostNumber> =
        hosts.map(|(host, number)| (host.name.as_str(), number)).collect();
    Ok(places.iter().map(|place| numbers[place.as_str()]).collect())
}

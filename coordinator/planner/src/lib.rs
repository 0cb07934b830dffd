//! Planner: assigns VMs to hosts and orders their migrations so that little crosses the core links.
//! Pure: no clock, no I/O, and the same problem has the same solution.
//!
//! A content crosses once for each pair of source and target rack, however many VMs have it, and
//! not at all if the target rack has it already. So VMs that have much in common should go to one
//! rack. Which host of a rack a VM goes to changes nothing on the core. With VMs as pins and
//! contents as nets this is hypergraph partitioning with fixed vertices.
//!
//! 1. `classes` turns sketches into classes of contents that the same VMs have.
//! 2. `start` finds a first solution: VMs that are alike go together, to the rack that lacks least
//!    of them.
//! 3. `search` improves it, and spread-by-memory too, by moving VMs, swapping them, and moving them
//!    in groups.
//! 4. `solution` finds faster ones in the same way, with a deadline for links and hosts, and `pace`
//!    chooses: spread-by-memory is among them, so no plan is worse.
//! 5. `order` lets one VM of each kind go first: the others refer to what it brings.
//!
//! [`check()`] is a second opinion that shares no code with the rest.

mod check;
mod classes;
mod of_survey;
mod order;
mod pace;
mod problem;
mod rooms;
mod search;
mod senders;
mod solution;
mod start;
mod state;

pub use check::{Fault, check};
pub use of_survey::Memories;
pub use pace::{Load, Pace, choose};
pub use problem::{Problem, Rack, Vm};
pub use solution::{Cost, Solution, assess, lacking, plan, plan_by_memory, plans};

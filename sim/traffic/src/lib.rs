//! Simulator of the traffic that evacuations put on the links between racks.
//!
//! Pure: a scenario and a seed in, figures out; virtual time, no clock, no socket, no file. VMs are
//! flows that share links fairly; when they begin and stop is decided by the production
//! coordinator's fleet and sessions.
//!
//! * [`scenario`]: the question, from a file.
//! * [`run`]: one evacuation with one [`strategy`].
//! * [`fair`]: how flows share what they cross; [`network`]: what a move crosses.
//! * [`content`]: what crosses at all, in classes; [`pages`]: page by page; [`mix`]: what VMs have
//!   in memory; [`disks`]: and on local disks.
//! * [`recorded`]: what real VMs have in memory.
//! * [`admission`]: when moves begin, and where they go; [`sketches`]: what the planner is told of
//!   memories.
//! * [`study`]: many runs that answer one question; [`report`]: the answer for people and programs.

pub mod admission;
pub mod content;
pub mod disks;
pub mod fair;
pub mod floor;
pub mod mix;
pub mod network;
pub mod pages;
pub mod population;
pub mod recorded;
pub mod report;
pub mod run;
pub mod scenario;
pub mod sketches;
pub mod strategy;
pub mod study;
pub mod validate;

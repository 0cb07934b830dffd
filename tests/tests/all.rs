//! The end-to-end tests, in one program: each more would be linked anew.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

mod check;
mod common;
mod daemons;
mod dashboard;
mod devices;
mod ends;
mod evacuate;
mod faults;
mod first_copy;
mod guests;
mod jobs;
mod lab;
mod lab_b;
mod libvirt;
mod limits;
mod local_disks;
mod machines;
mod managers;
mod memory;
mod pipelines;
mod plans;
mod post_copy;
mod prepare;
mod present;
mod protect;
mod recover;
mod released;
// Only debug builds of the agent choose random rungs.
#[cfg(debug_assertions)]
mod rungs;
mod seeding;
mod sharing;
mod slurm;
mod soak;
mod tenants;
mod time_left;
mod upgrade;

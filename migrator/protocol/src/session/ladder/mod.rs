//! How hard a host packs its pages: the rungs of a ladder, from no compression to the hardest.

mod rung;

pub use rung::Rung;

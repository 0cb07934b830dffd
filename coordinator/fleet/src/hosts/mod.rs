//! Read-only questions about hosts: which ones a name stands for, whether they take VMs, and how
//! much room they have.

pub(crate) mod anti_affinity;
pub(crate) mod capacity;
pub(crate) mod claims;
pub(crate) mod cordoned;
pub(crate) mod places;
pub(crate) mod reserve;
pub(crate) mod rules;
pub(crate) mod vouched;

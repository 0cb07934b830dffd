//! Whether the agent may end a pause of a primary that it may have begun (decision 132).
//!
//! **Invariant:** the agent resumes no guest for which libvirt shows that an operator has suspended
//! it.

use std::time::SystemTime;

/// What libvirt shows of a domain's pause. A VM of the agent has the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// libvirt names an operator as the reason.
    pub names_operator: bool,
    /// When libvirt has last saved the domain's state. That is all that `virsh suspend` does to a
    /// domain which is paused already.
    pub saved_at: Option<SystemTime>,
}

/// `began`: the trace right after the agent has paused the guest for longer than a checkpoint.
/// `is_same_daemon`: libvirt has not restarted since the pair began. A new daemon saves all states,
/// and blames an operator for any pause that it has missed.
pub fn is_suspended(began: Option<Trace>, now: Trace, is_same_daemon: bool) -> bool {
    is_same_daemon && (now.names_operator || began.is_some_and(|it| it.saved_at != now.saved_at))
}

//! How long a disk's connection may stand still for a block that the target expects from a holder.
//! Pieces reach QEMU in order, so every later write of the guest waits too (decision 93).

use std::time::Duration;

use rackferry_migrator_protocol::carried::QUEUE_BYTES;
use rackferry_migrator_protocol::session::open::OPEN_LIMIT;

/// For so long after a write, a guest is expected to write again. A full queue would hide that write.
const WRITING: Duration = Duration::from_secs(10);
/// A holder that works needs this for a read from its storage.
const LEAST: Duration = Duration::from_millis(50);

/// None if no guest waits. `link_rate` is in bytes per second, and positive.
pub(super) fn patience(
    is_mirrored: bool,
    since_guest_wrote: Option<Duration>,
    link_rate: f64,
) -> Option<Duration> {
    if is_mirrored {
        return Some(OPEN_LIMIT);
    }
    // Half of what the mirror has under way, behind which a write waits without Rackferry too.
    let on_link = Duration::from_secs_f64(QUEUE_BYTES as f64 / link_rate);
    since_guest_wrote.is_some_and(|since| since < WRITING).then(|| on_link.max(LEAST))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_guest_that_writes_shortens_the_wait() {
        let lately = Some(Duration::ZERO);
        assert_eq!(patience(false, None, 1e9), None);
        assert_eq!(patience(false, Some(WRITING), 1e9), None);
        assert_eq!(patience(false, lately, 1e9), Some(LEAST));
        assert_eq!(patience(false, lately, QUEUE_BYTES as f64), Some(Duration::from_secs(1)));
        assert_eq!(patience(true, None, 1e6), Some(OPEN_LIMIT));
    }
}

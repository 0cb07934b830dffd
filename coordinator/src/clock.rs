//! The clocks of this machine.

use std::{
    fs,
    sync::LazyLock,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rackferry_fleet::Clocks;
use rustix::time::{ClockId, clock_gettime};

/// Which start of the machine this is. Where the kernel does not say it, this process counts as a
/// start of its own.
static BOOT: LazyLock<u64> = LazyLock::new(|| {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let digits: String = id.chars().filter(char::is_ascii_hexdigit).take(16).collect();
    u64::from_str_radix(&digits, 16).unwrap_or_else(|_| rand::random())
});

/// What all of them show.
pub fn read() -> Clocks {
    let up = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(up.tv_sec);
    let rest = u32::try_from(up.tv_nsec);
    let up = Duration::new(seconds.unwrap_or_default(), rest.unwrap_or_default());
    Clocks { boot: *BOOT, uptime_ns: nanoseconds(up), unix_ns: nanoseconds(unix()) }
}

/// The time since the Unix epoch, as the wall clock is set: for people, files and certificates,
/// never for a duration.
pub fn unix() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The time since the Unix epoch, in milliseconds.
pub fn unix_ms() -> u64 {
    u64::try_from(unix().as_millis()).unwrap_or(u64::MAX)
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

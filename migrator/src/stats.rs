//! Counters of a session: bytes by kind and CPU time by stage.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rackferry_dedup_index::PAGE_SIZE;
use rustix::time::{ClockId, clock_gettime};

/// What a page takes in QEMU's stream, with its address.
pub(crate) const PAGE_RECORD: usize = PAGE_SIZE + 8;
/// What a zero page takes in QEMU's stream.
pub(crate) const ZERO_RECORD: usize = 9;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        /// Live counters of one session; every field only rises.
        #[derive(Debug, Default)]
        pub struct Counters { $($(#[$doc])* pub $name: AtomicU64),* }

        /// A reading of [`Counters`].
        #[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
        pub struct Totals { $($(#[$doc])* pub $name: u64),* }

        impl Counters {
            /// Reads all counters.
            pub fn totals(&self) -> Totals {
                Totals { $($name: self.$name.load(Relaxed)),* }
            }
        }

        impl std::iter::Sum for Totals {
            fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
                all.fold(Self::default(), |a, b| Self { $($name: a.$name + b.$name),* })
            }
        }

        impl Totals {
            /// Names and values, in a fixed order.
            pub fn fields(&self) -> Vec<(&'static str, u64)> {
                vec![$((stringify!($name), self.$name)),*]
            }
        }
    };
}

impl Totals {
    /// Pages as QEMU sent them, zero pages included, bytes.
    pub const fn logical_bytes(&self) -> u64 {
        self.zero_bytes + self.saved_bytes() + self.raw_bytes
    }

    /// Sent as references, bytes. That a seeded page is named a second time saves nothing.
    pub const fn saved_bytes(&self) -> u64 {
        self.duplicate_bytes.saturating_sub(self.seeded_bytes)
    }

    /// What stock QEMU would have sent by now. It seeds nothing.
    pub const fn stock_bytes(&self) -> u64 {
        self.as_stream.saturating_sub(self.seeded_bytes / PAGE_SIZE as u64 * PAGE_RECORD as u64)
    }

    /// Those of one carried connection. If it copies a disk, it is no part of a saving.
    #[must_use]
    pub fn with_disk_apart(self) -> Self {
        if self.disk_data_bytes == 0 {
            return self;
        }
        let Self { wire_bytes, disk_data_bytes, from_images, .. } = self;
        Self { wire_bytes, disk_bytes: wire_bytes, disk_data_bytes, from_images, ..Self::default() }
    }

    /// Bytes that equal and similar pages have saved.
    pub const fn deduplication_bytes(&self) -> u64 {
        self.referred.saturating_sub(self.seeded_bytes + self.supplied_bytes)
    }

    /// CPU time of the busier task of one connection: no number of cores makes it faster than that.
    pub fn busiest_task(&self) -> Duration {
        Duration::from_nanos(self.input_task.max(self.output_task))
    }

    /// Bytes by kind: what is counted in bytes, under its name without the unit.
    pub fn bytes(&self) -> Vec<(&'static str, u64)> {
        let mut bytes = vec![("logical", self.logical_bytes()), ("stock", self.stock_bytes())];
        bytes.extend(self.counted_in("_bytes"));
        bytes
    }

    /// Nanoseconds of CPU by stage: what is counted in nanoseconds, under its name without the
    /// unit.
    pub fn stages(&self) -> Vec<(&'static str, u64)> {
        self.counted_in("_ns").collect()
    }

    fn counted_in(&self, unit: &str) -> impl Iterator<Item = (&'static str, u64)> {
        let fields = self.fields().into_iter();
        fields.filter_map(move |(name, value)| Some((name.strip_suffix(unit)?, value)))
    }
}

counters! {
    /// Page records of zeros, bytes of memory they stand for.
    zero_bytes,
    /// Sent as references, bytes.
    duplicate_bytes,
    /// The part of `duplicate_bytes` that the target's rack had before any session brought it.
    present_bytes,
    /// Sent as content, bytes before compression.
    raw_bytes,
    /// The part of `raw_bytes` that was sent as what differs from a similar content of another VM,
    /// in bytes of whole pages.
    similar_bytes,
    /// The part of `raw_bytes` that was sent as what differs from the pages' own last versions, in
    /// bytes of whole pages.
    delta_bytes,
    /// Read from guest memory and sent before QEMU's stream, bytes. Counted as raw or duplicate,
    /// too.
    seeded_bytes,
    /// Everything written to the session's connection, bytes.
    wire_bytes,
    /// The part of `wire_bytes` that has copied disks.
    disk_bytes,
    /// The part of `wire_bytes` that has pages after the first pass.
    repeated_bytes,
    /// The part of `wire_bytes` that compression would have saved where it was left out for time;
    /// an estimate.
    forgone_bytes,
    /// By which compression has shrunk the pages that were written, bytes.
    compression_bytes,
    /// The part of `raw_bytes` that was written without compression.
    rung_raw_bytes,
    /// The part of `raw_bytes` that was written with lz4.
    rung_lz4_bytes,
    /// The part of `raw_bytes` that was written with zstd at level 1.
    rung_zstd1_bytes,
    /// The part of `raw_bytes` that was written with zstd at level 2.
    rung_zstd2_bytes,
    /// The part of `raw_bytes` that was written with zstd at level 3.
    rung_zstd3_bytes,
    /// The part of `raw_bytes` that was written with zstd at level 9.
    rung_zstd9_bytes,
    /// The length in QEMU's stream of what was written, seeded pages included. Unlike pages by
    /// kind, it does not run ahead of a slow link.
    as_stream,
    /// Bytes of the pages that were written as content or as deltas after the first pass.
    repeated_contents,
    /// Copied disks as QEMU has sent them, bytes.
    disk_data_bytes,
    /// Bytes of pages and blocks that the target's rack has offered from its images.
    from_images,
    /// Bytes of contents that written references and similar pages have left out.
    referred,
    /// Contents sent again because the target could not resolve a reference, bytes.
    supplied_bytes,
    /// Bytes placed from this host's own guest memories.
    local_bytes,
    /// Bytes fetched from rack neighbours.
    fetched_bytes,
    /// Contents that came from a holder and did not match their digest, pages.
    verify_failures,
    /// Batches of pages.
    batches,
    /// Reading QEMU's stream (source) or the source's frames with their checksums (target),
    /// nanoseconds of CPU.
    read_ns,
    /// Taking the stream apart, nanoseconds of CPU.
    parse_ns,
    /// Hashing pages, nanoseconds of CPU.
    hash_ns,
    /// Looking for similar contents, nanoseconds of CPU.
    similar_ns,
    /// Claims at the own shard and requests to others, nanoseconds of CPU.
    claim_ns,
    /// Compressing or decompressing, nanoseconds of CPU.
    zstd_ns,
    /// Checksums of batches and writing them to the network, nanoseconds of CPU.
    send_ns,
    /// Writing guest memory, nanoseconds of CPU.
    place_ns,
    /// Noting contents that were placed, nanoseconds of CPU.
    note_ns,
    /// Contents from this host's guest memories: finding, verifying, placing, nanoseconds of CPU.
    local_ns,
    /// All that the pump (source) or the frame reader (target) does, nanoseconds of CPU.
    input_task,
    /// All that the emitter (source) or the task that places pages (target) does, nanoseconds of
    /// CPU.
    output_task,
}

/// A thread is taken to have run all the time for so long after its clock was read. That clock
/// costs a system call, and the timers of tasks and of their stages begin and end together.
const RUNS_ON: Duration = Duration::from_micros(20);

thread_local! {
    /// When this thread last read its clock, and what that said.
    static LAST_READING: Cell<Option<(Instant, u64)>> = const { Cell::new(None) };
}

/// CPU time of a thread at some moment, nanoseconds. What other work takes from the machine does
/// not show in it.
#[derive(Debug, Clone, Copy)]
pub struct CpuMoment(u64);

impl CpuMoment {
    /// The running thread's.
    pub fn now() -> Self {
        let last = LAST_READING.get().map(|(at, nanos)| (at.elapsed(), nanos));
        if let Some((passed, nanos)) = last.filter(|(passed, _)| *passed < RUNS_ON) {
            return Self(nanos + passed.as_nanos() as u64);
        }
        let time = clock_gettime(ClockId::ThreadCPUTime);
        let nanos = time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64;
        LAST_READING.set(Some((Instant::now(), nanos)));
        Self(nanos)
    }

    /// CPU time of this thread since then.
    pub fn elapsed(self) -> Duration {
        Duration::from_nanos(Self::now().0.saturating_sub(self.0))
    }
}

/// Adds the CPU time since `start` to a counter; no await may lie between, which may change the
/// thread.
pub fn lap(counter: &AtomicU64, start: CpuMoment) {
    counter.fetch_add(CpuMoment::now().0.saturating_sub(start.0), Relaxed);
}

/// Does `work` and adds the CPU time of it to a counter, waiting left out. As cancel safe as the
/// work.
pub async fn timed<T>(counter: &AtomicU64, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|cx| {
        let start = CpuMoment::now();
        let result = work.as_mut().poll(cx);
        lap(counter, start);
        result
    })
    .await
}

/// Adds to a counter.
pub fn add(counter: &AtomicU64, n: usize) {
    counter.fetch_add(n as u64, Relaxed);
}

//! Gives freed memory back to the kernel.
//!
//! glibc has up to eight arenas for each CPU, and each keeps up to 64 MiB that its threads have
//! freed. So work that recurs on changing threads makes a process grow without any leak.

use parking_lot::Mutex;

/// What stays free at the end of an arena while a [`Thrift`] lives.
const KEPT_LEAST: i32 = 1 << 20;
/// What stays free there afterwards. glibc adapts this to twice the largest freed buffer, but only
/// until it is set once. Buffers of half this size get mappings of their own, as they would then.
const KEPT_MOST: i32 = 16 << 20;

static THRIFTS: Mutex<u32> = Mutex::new(0);

/// While one lives, memory that is freed at the end of an arena goes back at once. [`trim`] does
/// not reach it there.
#[derive(Debug)]
pub struct Thrift(());

impl Thrift {
    #[must_use]
    pub fn begin() -> Self {
        let mut thrifts = THRIFTS.lock();
        *thrifts += 1;
        keep(KEPT_LEAST);
        Self(())
    }
}

impl Drop for Thrift {
    fn drop(&mut self) {
        let mut thrifts = THRIFTS.lock();
        *thrifts -= 1;
        if *thrifts == 0 {
            keep(KEPT_MOST);
        }
    }
}

#[expect(unsafe_code)]
fn keep(bytes: i32) {
    // SAFETY: both are thresholds that `free` itself changes while other threads allocate.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, KEPT_MOST / 2);
        libc::mallopt(libc::M_TRIM_THRESHOLD, bytes);
    }
}

/// Gives back the free pages between those in use. Blocks, and locks one arena at a time.
#[expect(unsafe_code)]
pub fn trim() {
    // SAFETY: the call has no precondition, and touches no memory that is in use.
    unsafe { libc::malloc_trim(0) };
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use procfs::process::Process;

    use super::*;

    fn resident_mib() -> u64 {
        Process::myself().unwrap().status().unwrap().rssanon.unwrap() >> 10
    }

    fn buffers(mib: u32) -> Vec<Vec<u8>> {
        black_box(Vec::from_iter((0..mib).map(|_| vec![1; 1 << 20])))
    }

    /// One test, because all of this concerns the whole process.
    #[test]
    fn freed_memory_goes_back_during_a_thrift_and_by_a_trim_and_else_only_if_it_is_much() {
        let empty = resident_mib();
        let is_kept = || resident_mib() > empty + 8;
        let (thrift, other) = (Thrift::begin(), Thrift::begin());
        drop(other);
        drop(buffers(12));
        assert!(!is_kept());

        let last = buffers(12).pop();
        assert!(is_kept());
        trim();
        assert!(!is_kept());

        drop((last, thrift));
        drop(buffers(12));
        assert!(is_kept());
        drop(buffers(20));
        assert!(!is_kept());
    }
}

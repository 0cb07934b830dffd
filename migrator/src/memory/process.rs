//! The ordinary memory of a QEMU, read and written from outside.
//!
//! Writes use `process_vm_writev`. Reads use `/proc/PID/mem`: `process_vm_readv` pins pages, which
//! unshares those that KSM has merged. `/proc/PID/pagemap` is asked first, because a read of a page
//! that is not there would allocate it or swap it in.

use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::uio::{RemoteIoVec, process_vm_readv, process_vm_writev};
use nix::unistd::Pid;

use super::file::is_hole;
use super::maps::{self, MappedFile, Mapping};
use super::{MemoryError, PAGE_BYTES, filled_runs};
use crate::process::Process;

const PAGE: u64 = PAGE_BYTES as u64;
/// Entries of the page map that are read at a time.
const ENTRIES: usize = 512;
/// The kernel takes 1,024 ranges, and a run may span mappings.
const RUNS_PER_CALL: usize = 512;
/// Pages that are read at a time to see whether they are zero.
const COMPARED: usize = 16;
static ZEROS: [[u8; PAGE_BYTES]; COMPARED] = [[0; PAGE_BYTES]; COMPARED];

/// The mappings of a process that may be its guest's memory, one behind the other.
#[derive(Debug)]
pub struct ProcessMemory {
    pid: Pid,
    pidfd: OwnedFd,
    /// Like `pagemap`, it stays with this process whoever gets its id.
    mem: File,
    pagemap: File,
    regions: Vec<Region>,
    guest_bytes: u64,
    is_confined: bool,
}

/// One mapping.
#[derive(Debug)]
struct Region {
    /// Its numbers among all pages.
    pages: Range<u64>,
    address: u64,
    /// What it has where it was not touched, and from which offset on.
    file: Option<(File, u64)>,
    is_shared: bool,
    is_huge: bool,
}

/// What the page tables say of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Resident,
    Swapped,
    Untouched,
}

impl State {
    /// Bits 63 and 62 of an entry of `pagemap`.
    fn of(entry: [u8; 8]) -> Self {
        match u64::from_ne_bytes(entry) >> 62 {
            0 => Self::Untouched,
            1 => Self::Swapped,
            _ => Self::Resident,
        }
    }
}

impl Region {
    fn address_of(&self, page: u64) -> u64 {
        self.address + (page - self.pages.start) * PAGE
    }

    /// The file and offset at which untouched pages have their content; none if they are zero.
    fn stored(&self, pages: &Range<u64>) -> Option<(&File, u64)> {
        let (file, start) = self.file.as_ref()?;
        let offset = start + (pages.start - self.pages.start) * PAGE;
        (!is_hole(file, offset, (pages.end - pages.start) * PAGE)).then_some((file, offset))
    }

    fn is_empty(&self, pages: &Range<u64>, state: State) -> bool {
        state == State::Untouched && self.stored(pages).is_none()
    }
}

impl ProcessMemory {
    /// Finds the memory of a QEMU whose guest has `guest_bytes`. Blocks while the kernel walks the
    /// process's page tables.
    ///
    /// # Errors
    /// The kernel refuses access, the process has ended, or it has no such memory.
    pub fn open(pid: u32, pidfd: OwnedFd, guest_bytes: u64) -> Result<Self, MemoryError> {
        Self::open_chosen(pid, pidfd, guest_bytes, |all| maps::of_guest(all, guest_bytes))
    }

    /// Opens all RAM blocks of a QEMU whose guest is not known, for reading.
    pub fn open_all(pid: u32, pidfd: OwnedFd) -> Result<Self, MemoryError> {
        Self::open_chosen(pid, pidfd, 0, |all| all)
    }

    /// The pages of each mapping.
    pub(crate) fn mappings(&self) -> impl Iterator<Item = Range<u64>> {
        self.regions.iter().map(|region| region.pages.clone())
    }

    /// Opens these addresses, each the start of a RAM block. Pages are numbered in their order.
    pub(crate) fn open_blocks(
        pid: u32,
        pidfd: OwnedFd,
        blocks: &[Range<u64>],
    ) -> Result<Self, MemoryError> {
        let bytes = blocks.iter().map(|block| block.end - block.start).sum();
        Self::open_chosen(pid, pidfd, bytes, |all| {
            let find = |block: &Range<u64>| {
                let mapping = all.iter().find(|one| one.addresses.start == block.start)?;
                let fits = block.end <= mapping.addresses.end;
                fits.then(|| Mapping { addresses: block.clone(), ..mapping.clone() })
            };
            blocks.iter().map(find).collect::<Option<_>>().unwrap_or_default()
        })
    }

    fn open_chosen(
        pid: u32,
        pidfd: OwnedFd,
        guest_bytes: u64,
        choose: impl FnOnce(Vec<Mapping>) -> Vec<Mapping>,
    ) -> Result<Self, MemoryError> {
        let folder = Process::of(pid).folder().to_owned();
        let open = |name| File::open(folder.join(name)).map_err(unopened(folder.join(name)));
        let mem = open("mem")?;
        let pagemap = open("pagemap")?;
        let mappings = choose(maps::ram_blocks(&text(folder.join("smaps"))?));
        let pages: u64 = mappings.iter().map(|mapping| mapping.bytes() / PAGE).sum();
        // Content maps number pages with 32 bits, and the page map has an entry for each of the
        // host's pages.
        if pages == 0 || pages > u32::MAX.into() || rustix::param::page_size() != PAGE_BYTES {
            return Err(MemoryError::NoMapping { pid, bytes: guest_bytes });
        }
        let is_confined = is_confined(&folder, &mappings)?;
        let mut regions: Vec<Region> = Vec::new();
        for mapping in mappings {
            let first = regions.last().map_or(0, |last| last.pages.end);
            let file = mapping.file.as_ref().map(|file| open_mapped(&folder, file)).transpose()?;
            regions.push(Region {
                pages: first..first + mapping.bytes() / PAGE,
                address: mapping.addresses.start,
                file,
                is_shared: mapping.file.is_some_and(|file| file.is_shared),
                is_huge: mapping.is_huge,
            });
        }
        let pid = Pid::from_raw(pid.cast_signed());
        let memory = Self { pid, pidfd, mem, pagemap, regions, guest_bytes, is_confined };
        // Only now is it certain that all these files are this process's.
        memory.lives().map_err(unopened(folder))?;
        Ok(memory)
    }

    /// Why pages must not be written from outside, if they must not.
    #[must_use]
    pub fn refuses_writes(&self) -> Option<&'static str> {
        let why = "only its cpuset binds QEMU's memory to NUMA nodes, and pages written by the agent would lie outside of them";
        self.is_confined.then_some(why)
    }

    pub(super) fn pages(&self) -> u64 {
        self.regions.last().map_or(0, |last| last.pages.end)
    }

    pub(super) fn address_of(&self, page: u64) -> Option<u64> {
        self.regions.iter().find(|it| it.pages.contains(&page)).map(|it| it.address_of(page))
    }

    pub(super) fn guest_bytes(&self) -> u64 {
        self.guest_bytes
    }

    pub(super) fn is_huge(&self) -> bool {
        self.regions.iter().any(|region| region.is_huge)
    }

    pub(super) fn mappings_of(&self, bytes: u64) -> Vec<Range<u64>> {
        self.mappings().filter(|pages| (pages.end - pages.start) * PAGE == bytes).collect()
    }

    pub(super) fn write_pages(
        &self,
        first: u64,
        content: &[[u8; PAGE_BYTES]],
    ) -> Result<(), MemoryError> {
        for (region, pages) in self.parts(first, content.len() as u64)? {
            let part = &content[(pages.start - first) as usize..(pages.end - first) as usize];
            self.write(region.address_of(pages.start), part.as_flattened())
                .map_err(inaccessible(pages.start))?;
        }
        Ok(())
    }

    pub(super) fn write_runs(
        &self,
        runs: &[(u64, &[[u8; PAGE_BYTES]])],
    ) -> Result<(), MemoryError> {
        for runs in runs.chunks(RUNS_PER_CALL) {
            let mut remote = Vec::with_capacity(runs.len());
            for (first, content) in runs {
                remote.extend(self.ranges(*first, content.len())?);
            }
            let local = Vec::from_iter(runs.iter().map(|run| IoSlice::new(run.1.as_flattened())));
            self.lives().map_err(inaccessible(runs[0].0))?;
            if process_vm_writev(self.pid, &local, &remote)
                != Ok(remote.iter().map(|it| it.len).sum())
            {
                // This names the page that cannot be written.
                runs.iter().try_for_each(|(first, content)| self.write_pages(*first, content))?;
            }
        }
        Ok(())
    }

    fn ranges(
        &self,
        first: u64,
        count: usize,
    ) -> Result<impl Iterator<Item = RemoteIoVec>, MemoryError> {
        Ok(self.parts(first, count as u64)?.map(|(region, pages)| RemoteIoVec {
            base: region.address_of(pages.start) as usize,
            len: (pages.end - pages.start) as usize * PAGE_BYTES,
        }))
    }

    pub(super) fn zero_pages(&self, pages: Range<u64>) -> Result<(), MemoryError> {
        let mut buffer: Option<[[u8; PAGE_BYTES]; COMPARED]> = None;
        self.runs(pages.start, pages.end.saturating_sub(pages.start), |region, run, state| {
            if region.is_empty(&run, state) {
                return Ok(());
            }
            let buffer = match &mut buffer {
                Some(buffer) => buffer,
                none => none.insert(ZEROS),
            };
            for first in run.clone().step_by(COMPARED) {
                let some = first..run.end.min(first + COMPARED as u64);
                let read = &mut buffer[..(some.end - first) as usize];
                self.read_run(region, &some, state, read.as_flattened_mut())?;
                for (at, filled) in filled_runs(read) {
                    self.write(
                        region.address_of(first + at),
                        ZEROS[..filled.len()].as_flattened(),
                    )?;
                }
            }
            Ok(())
        })
    }

    /// Reads what the guest would.
    pub(crate) fn read_pages(&self, first: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        self.read(first, into, |_| true)
    }

    /// Reads up to 1,024 runs of pages in one call. It pins them, so the guest should use them.
    pub(crate) fn gather(&self, runs: &[Range<u32>], into: &mut [u8]) -> Result<(), MemoryError> {
        let mut remote = Vec::with_capacity(runs.len());
        for run in runs {
            remote.extend(self.ranges(run.start.into(), run.len())?);
        }
        let mut read = || match process_vm_readv(self.pid, &mut [IoSliceMut::new(into)], &remote)? {
            bytes if bytes < into.len() => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => self.lives(),
        };
        read().map_err(inaccessible(runs.first().map_or(0, |run| run.start.into())))
    }

    /// Has the kernel map its zero page where anonymous memory is untouched.
    pub(crate) fn map_untouched(&self, pages: Range<u64>) -> Result<(), MemoryError> {
        self.runs(pages.start, pages.end - pages.start, |region, mut run, state| {
            if state != State::Untouched || region.file.is_some() {
                return Ok(());
            }
            run.try_for_each(|page| self.mem.read_exact_at(&mut [0], region.address_of(page)))
        })
    }

    /// Reads pages that are not in the process's page tables as zeros.
    pub(super) fn read_resident(&self, first: u64, into: &mut [u8]) -> Result<(), MemoryError> {
        self.read(first, into, |state| state == State::Resident)
    }

    pub(super) fn is_hole(&self, pages: Range<u64>) -> bool {
        let mut is_hole = true;
        let looked = self.runs(pages.start, pages.end - pages.start, |region, run, state| {
            is_hole = is_hole && region.is_empty(&run, state);
            Ok(())
        });
        is_hole && looked.is_ok()
    }

    fn read(
        &self,
        first: u64,
        into: &mut [u8],
        is_read: impl Fn(State) -> bool,
    ) -> Result<(), MemoryError> {
        let bytes = into.len();
        self.runs(first, bytes.div_ceil(PAGE_BYTES) as u64, |region, run, state| {
            let at = |page: u64| bytes.min((page - first) as usize * PAGE_BYTES);
            let into = &mut into[at(run.start)..at(run.end)];
            if is_read(state) {
                return self.read_run(region, &run, state, into);
            }
            clear(into);
            Ok(())
        })
    }

    fn read_run(
        &self,
        region: &Region,
        run: &Range<u64>,
        state: State,
        into: &mut [u8],
    ) -> io::Result<()> {
        if state != State::Untouched {
            return self.mem.read_exact_at(into, region.address_of(run.start));
        }
        match region.stored(run) {
            Some((file, offset)) => file.read_exact_at(into, offset)?,
            None => clear(into),
        }
        Ok(())
    }

    /// Calls `each` with runs of pages that lie in one mapping and have one state.
    fn runs(
        &self,
        first: u64,
        count: u64,
        mut each: impl FnMut(&Region, Range<u64>, State) -> io::Result<()>,
    ) -> Result<(), MemoryError> {
        let mut entries = [[0; 8]; ENTRIES];
        for (region, pages) in self.parts(first, count)? {
            for mut page in pages.clone().step_by(ENTRIES) {
                let entries = &mut entries[..ENTRIES.min((pages.end - page) as usize)];
                let offset = region.address_of(page) / PAGE * 8;
                let read = self.pagemap.read_exact_at(entries.as_flattened_mut(), offset);
                read.map_err(inaccessible(page))?;
                for run in entries.chunk_by(|a, b| State::of(*a) == State::of(*b)) {
                    let end = page + run.len() as u64;
                    let state = match State::of(run[0]) {
                        // A write-protected hole looks like this, and a read would fill it.
                        State::Swapped if region.is_shared => State::Untouched,
                        state => state,
                    };
                    each(region, page..end, state).map_err(inaccessible(page))?;
                    page = end;
                }
            }
        }
        Ok(())
    }

    /// The mappings that these pages lie in, each with its part of them.
    fn parts(
        &self,
        first: u64,
        count: u64,
    ) -> Result<impl Iterator<Item = (&Region, Range<u64>)>, MemoryError> {
        let Some(end) = first.checked_add(count).filter(|end| *end <= self.pages()) else {
            let offset = first.saturating_mul(PAGE);
            let bytes = count.saturating_mul(PAGE) as usize;
            return Err(MemoryError::OutOfRange { offset, bytes, size: self.pages() * PAGE });
        };
        let parts = self
            .regions
            .iter()
            .map(move |region| (region, first.max(region.pages.start)..end.min(region.pages.end)));
        Ok(parts.filter(|(_, pages)| !pages.is_empty()))
    }

    fn write(&self, mut address: u64, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            // The call names the process by its id, which another one may get.
            self.lives()?;
            let remote = RemoteIoVec { base: address as usize, len: bytes.len() };
            match process_vm_writev(self.pid, &[IoSlice::new(bytes)], &[remote])? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => (address, bytes) = (address + written as u64, &bytes[written..]),
            }
        }
        Ok(())
    }

    fn lives(&self) -> io::Result<()> {
        loop {
            let ended = PollFd::new(self.pidfd.as_fd(), PollFlags::POLLIN);
            match poll(&mut [ended], PollTimeout::ZERO) {
                Ok(0) => return Ok(()),
                Ok(_) => return Err(Errno::ESRCH.into()),
                Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Unlike `fill`, this is fast in builds without optimisation, too.
fn clear(bytes: &mut [u8]) {
    let zeros = ZEROS.as_flattened();
    bytes.chunks_mut(zeros.len()).for_each(|part| part.copy_from_slice(&zeros[..part.len()]));
}

/// A page fault follows the policy of the mapping, but the cpuset of the process that causes it.
fn is_confined(folder: &Path, mappings: &[Mapping]) -> Result<bool, MemoryError> {
    let theirs = text(folder.join("status"))?;
    let ours = text(Process::own().folder().join("status"))?;
    if maps::allowed_nodes(&theirs) == maps::allowed_nodes(&ours) {
        return Ok(false);
    }
    let policies = text(folder.join("numa_maps"))?;
    Ok(!mappings.iter().all(|mapping| maps::has_policy(&policies, mapping.addresses.start)))
}

/// Opens the file behind a mapping. Only root may follow the mapping's own link; others look among
/// the process's descriptors.
fn open_mapped(folder: &Path, mapped: &MappedFile) -> Result<(File, u64), MemoryError> {
    let link = folder.join("map_files").join(&mapped.link);
    let is_it = |path: &PathBuf| {
        fs::metadata(path).is_ok_and(|about| about.is_file() && about.ino() == mapped.inode)
    };
    let name = fs::read_link(&link).map_err(unopened(link.clone()))?;
    let descriptors = fs::read_dir(folder.join("fd")).into_iter().flatten().flatten();
    let named =
        descriptors.map(|fd| fd.path()).filter(|fd| fs::read_link(fd).is_ok_and(|to| to == name));
    let path = [link.clone()].into_iter().chain(named).find(is_it);
    let none = || io::Error::other("it is no regular file that the agent may read");
    let file = path.ok_or_else(none).and_then(File::open).map_err(unopened(link))?;
    Ok((file, mapped.offset))
}

/// Paths in these texts need not be UTF-8.
fn text(path: PathBuf) -> Result<String, MemoryError> {
    let bytes = fs::read(&path).map_err(unopened(path))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn unopened(path: PathBuf) -> impl FnOnce(io::Error) -> MemoryError {
    |source| MemoryError::Open { path, source }
}

fn inaccessible(page: u64) -> impl FnOnce(io::Error) -> MemoryError {
    move |source| MemoryError::Access { offset: page * PAGE, source }
}

#[cfg(test)]
mod tests {
    use rustix::process::{PidfdFlags, getpid, pidfd_open};

    use super::*;

    #[test]
    fn runs_are_written_in_order_across_mappings_and_calls() {
        const BYTES: usize = 301 * PAGE_BYTES;
        let maps = [(); 2].map(|()| {
            let map = memmap2::MmapMut::map_anon(BYTES + PAGE_BYTES).unwrap();
            map.advise_range(memmap2::Advice::DontFork, 0, BYTES).unwrap();
            map
        });
        let blocks = maps.each_ref().map(|map| map.as_ptr() as u64).map(|at| at..at + BYTES as u64);
        let pidfd = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
        let memory = ProcessMemory::open_blocks(std::process::id(), pidfd, &blocks).unwrap();
        let pages = Vec::from_iter((1..=255).map(|byte| [byte; PAGE_BYTES]));
        let run = |n: usize| (n as u64 * 7 % 600, &pages[n % 251..][..3]);
        let runs = Vec::from_iter((0..2 * RUNS_PER_CALL + 9).map(run));
        let mut expected = vec![[0; PAGE_BYTES]; 602];
        for (first, content) in &runs {
            expected[*first as usize..][..3].copy_from_slice(content);
        }
        memory.write_runs(&runs).unwrap();
        assert!([&maps[0][..BYTES], &maps[1][..BYTES]].concat() == expected.as_flattened());

        let with = |first| memory.write_runs(&[run(0), (first, &pages[..2])]);
        assert!(matches!(with(601), Err(MemoryError::OutOfRange { .. })));
        let [_first, second] = maps;
        let _second = second.make_read_only().unwrap();
        assert!(
            matches!(with(300), Err(MemoryError::Access { offset, .. }) if offset == 301 * PAGE)
        );
    }
}

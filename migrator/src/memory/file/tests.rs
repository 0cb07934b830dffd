use std::fs;

use super::*;
use crate::memory::{GuestMemory, MemoryDigest};

const PAGE: [u8; PAGE_BYTES] = [0x5a; PAGE_BYTES];
const KEY: [u8; 32] = [7; 32];

fn memory(bytes: u64) -> Arc<MemoryFile> {
    Arc::new(MemoryFile::create("rackferry-test", bytes, None).unwrap())
}

fn digest(memory: &Arc<MemoryFile>, key: &[u8; 32], threads: usize) -> MemoryDigest {
    GuestMemory::File(memory.clone()).digest_all(key, threads).unwrap()
}

fn allocated(memory: &MemoryFile) -> u64 {
    fstat(memory.file()).unwrap().st_blocks as u64 * 512
}

#[test]
fn pages_come_back_before_and_after_populating() {
    let memory = memory(CHUNK_BYTES + (1 << 20));
    let pages = [0, 1, CHUNK_BYTES / 4096 - 1, CHUNK_BYTES / 4096, memory.pages() - 1];
    for (n, page) in pages.into_iter().enumerate() {
        memory.write_page(page, &[n as u8 + 1; PAGE_BYTES]).unwrap();
    }
    let check = || {
        for (n, page) in pages.into_iter().enumerate() {
            let mut content = [0; PAGE_BYTES];
            memory.read_page(page, &mut content).unwrap();
            assert_eq!(content, [n as u8 + 1; PAGE_BYTES], "page {page}");
        }
    };
    check();
    memory.preallocate_in_background(Preallocate::Populate).join().unwrap().unwrap();
    assert!(memory.chunks.iter().all(|chunk| chunk.get().is_some()));
    check();
    let mut across = vec![0; 8192];
    memory.read_pages(CHUNK_BYTES / 4096 - 1, &mut across).unwrap();
    assert_eq!((across[0], across[8191]), (3, 4));
}

#[test]
fn what_is_there_is_read_through_a_view_that_follows_it() {
    let memory = memory(CHUNK_BYTES + (1 << 20));
    let edge = CHUNK_BYTES / 4096 - 1;
    let mut across = vec![0; 8192];
    for value in [1, 2] {
        memory.write_pages(edge, &[[value; PAGE_BYTES], [value + 1; PAGE_BYTES]]).unwrap();
        memory.read_present(edge, &mut across).unwrap();
        assert_eq!((across[0], across[8191]), (value, value + 1));
    }
    assert_eq!(allocated(&memory), 8192);
    assert!(memory.read_present(memory.pages() - 1, &mut across).is_err());
    memory.preallocate(Preallocate::Populate).unwrap();
    memory.write_pages(edge, &[[7; PAGE_BYTES], [8; PAGE_BYTES]]).unwrap();
    memory.read_present(edge, &mut across).unwrap();
    assert_eq!((across[0], across[8191]), (7, 8));
}

#[test]
fn range_is_checked() {
    let memory = memory(1 << 20);
    let mut content = [0; PAGE_BYTES];
    for page in [256, 257, u64::MAX, u64::MAX / 4096] {
        assert!(matches!(memory.write_page(page, &PAGE), Err(MemoryError::OutOfRange { .. })));
        assert!(memory.read_page(page, &mut content).is_err());
        assert!(memory.zero_page(page).is_err());
    }
    assert!(memory.read_pages(255, &mut [0; 4097]).is_err());
}

#[test]
fn sizes_are_checked() {
    for bytes in [0, 1, 4097] {
        let error = MemoryFile::create("rackferry-test", bytes, None).unwrap_err();
        assert!(matches!(error, MemoryError::Size { .. }));
    }
    let huge = MemoryFile::create("rackferry-test", 4096, Some(HugePages::TwoMiB));
    assert!(matches!(huge.unwrap_err(), MemoryError::Size { .. }));
}

#[test]
fn zeroing_costs_nothing_where_nothing_was_written() {
    let memory = memory(1 << 20);
    (0..256).for_each(|page| memory.zero_page(page).unwrap());
    let mut content = [0; PAGE_BYTES];
    (0..256).for_each(|page| memory.read_page(page, &mut content).unwrap());
    assert_eq!(allocated(&memory), 0);
    memory.write_page(9, &PAGE).unwrap();
    memory.zero_page(9).unwrap();
    memory.read_page(9, &mut content).unwrap();
    assert_eq!(content, [0; PAGE_BYTES]);
}

#[test]
fn zeroing_finds_what_others_wrote() {
    let theirs = memory(1 << 20);
    theirs.write_page(1, &PAGE).unwrap();
    let memory =
        MemoryFile::new(theirs.as_fd().try_clone_to_owned().unwrap().into(), "again", true)
            .unwrap();
    memory.zero_page(1).unwrap();
    let mut content = PAGE;
    memory.read_page(1, &mut content).unwrap();
    assert_eq!(content, [0; PAGE_BYTES]);
}

#[test]
fn digest_sees_content_not_holes() {
    let bytes = (3 << 20) + 4096;
    let (holes, zeros, one) = (memory(bytes), memory(bytes), memory(bytes));
    zeros.preallocate(Preallocate::Populate).unwrap();
    (0..zeros.pages()).for_each(|page| zeros.write_page(page, &[0; PAGE_BYTES]).unwrap());
    let empty = digest(&holes, &KEY, 2);
    assert_eq!(empty, digest(&zeros, &KEY, 1));
    assert_eq!(allocated(&holes), 0);
    assert_ne!(empty, digest(&holes, &[8; 32], 2));
    one.write_page(one.pages() - 1, &PAGE).unwrap();
    let last = digest(&one, &KEY, 3);
    assert_ne!(empty, last);
    one.zero_page(one.pages() - 1).unwrap();
    one.write_page(0, &PAGE).unwrap();
    assert_ne!(last, digest(&one, &KEY, 3));
    assert_ne!(empty, digest(&memory(3 << 20), &KEY, 2));
}

#[test]
fn found_again_by_name() {
    let name = format!("rackferry-again-{}", std::process::id());
    // As a QEMU in foreign hands could have it: a byte for each page of it would be too many.
    let other = File::from(memfd_create(&name, MemfdFlags::CLOEXEC).unwrap());
    other.set_len(1 << 60).unwrap();
    let memory = MemoryFile::create(&name, 1 << 20, None).unwrap();
    memory.write_page(3, &PAGE).unwrap();
    let again = MemoryFile::open_of_process(std::process::id(), &name, 1 << 20).unwrap();
    let mut content = [0; PAGE_BYTES];
    again.read_page(3, &mut content).unwrap();
    assert_eq!(content, PAGE);
    assert_eq!(digest(&Arc::new(memory), &KEY, 1), digest(&Arc::new(again), &KEY, 1));
    let none = MemoryFile::open_of_process(std::process::id(), "rackferry-none", 1 << 20);
    assert!(matches!(none.unwrap_err(), MemoryError::NotFound { .. }));
}

#[test]
fn huge_pages_work_where_the_host_has_some() {
    let Ok(memory) = MemoryFile::create("rackferry-huge", 4 << 20, Some(HugePages::TwoMiB)) else {
        return println!("skipped: this kernel has no 2 MiB huge pages");
    };
    match memory.write_page(600, &PAGE) {
        Err(MemoryError::Reserve { source, .. }) => {
            println!("skipped: no huge page free: {source}")
        }
        Err(error) => panic!("{error}"),
        Ok(()) => {
            let mut content = [0; PAGE_BYTES];
            memory.read_page(600, &mut content).unwrap();
            assert_eq!(content, PAGE);
            memory.read_page(0, &mut content).unwrap();
            assert_eq!(content, [0; PAGE_BYTES]);
        }
    }
}

#[test]
fn no_process_changes_the_size_of_guest_memory() {
    let memory = MemoryFile::create("rackferry-sealed", 1 << 20, None).unwrap();
    let other = File::options().read(true).write(true).open(memory.proc_path()).unwrap();
    for bytes in [0, 1 << 19, 1 << 21] {
        let refused = other.set_len(bytes).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied, "{bytes}");
    }
    memory.write_page(255, &[7; PAGE_BYTES]).unwrap();
    memory.preallocate(Preallocate::Populate).unwrap();
}

#[test]
fn all_mappings_of_a_guest_share_one_descriptor() {
    let name = "rackferry-test-descriptors";
    let memory = MemoryFile::create(name, 4 * CHUNK_BYTES, None).unwrap();
    memory.read_present(0, &mut [0; PAGE_BYTES]).unwrap();
    memory.preallocate(Preallocate::Populate).unwrap();
    let link = format!("/memfd:{name} (deleted)");
    let open = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let open = open.filter(|fd| fs::read_link(fd.path()).is_ok_and(|to| to.as_os_str() == &*link));
    assert_eq!(open.count(), 1);
}

/// A QEMU in foreign hands has memory of the name that an agent looks for, and shortens it: pages
/// of a mapping beyond its end would kill the agent.
#[test]
fn memory_that_can_become_shorter_is_never_mapped() {
    let fd = memfd_create("rackferry-test", MemfdFlags::CLOEXEC).unwrap();
    let file = File::from(fd.try_clone().unwrap());
    file.set_len(1 << 20).unwrap();
    file.write_all_at(&PAGE, 4096).unwrap();
    let memory = MemoryFile::new(fd.into(), "rackferry-test", true).unwrap();
    let mut content = [0; PAGE_BYTES];
    memory.read_present(1, &mut content).unwrap();
    assert_eq!(content, PAGE);
    file.set_len(4096).unwrap();
    assert!(matches!(memory.read_present(1, &mut content), Err(MemoryError::Access { .. })));
}

/// As balloons and free page reporting do.
#[test]
fn what_a_guest_gave_back_is_read_without_taking_it_again() {
    let memory = memory(1 << 20);
    memory.preallocate(Preallocate::Populate).unwrap();
    memory.write_page(0, &PAGE).unwrap();
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(memory.file(), hole, 4096, (1 << 20) - 4096).unwrap();
    let mut content = vec![1; 1 << 20];
    memory.read_stored(0, &mut content).unwrap();
    assert!(content[..PAGE_BYTES] == PAGE && content[PAGE_BYTES..].iter().all(|byte| *byte == 0));
    assert_eq!(allocated(&memory), 4096);
    assert!(memory.read_stored(1, &mut content).is_err());
}

#[test]
fn whoever_drops_large_memory_does_not_free_it() {
    struct Part(std::sync::mpsc::Sender<thread::ThreadId>);
    impl Drop for Part {
        fn drop(&mut self) {
            self.0.send(thread::current().id()).unwrap();
        }
    }
    let (dropped, by) = std::sync::mpsc::channel();
    drop_aside(Part(dropped));
    assert_ne!(by.recv().unwrap(), thread::current().id());
    let memory = memory(FREED_ASIDE);
    let file = Arc::downgrade(memory.file());
    drop(memory);
    while file.strong_count() > 0 {
        thread::yield_now();
    }
}

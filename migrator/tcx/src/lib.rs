//! Counts the TCX programs of a network device. They get its packets before the filters of `tc`,
//! and neither `tc` nor `ip` lists them.

use std::io;

// Numbers of linux/bpf.h.
const PROG_QUERY: libc::c_long = 16;
const TCX_INGRESS: u32 = 46;
/// The size of a query in words, and the word that gets the number of programs.
const QUERY_WORDS: usize = 16;
const COUNT: usize = 6;

/// How many programs get the packets that the device with this index receives. Needs
/// `CAP_NET_ADMIN`.
#[expect(unsafe_code)]
pub fn ingress_programs(device: u32) -> io::Result<u32> {
    let mut query = [0; QUERY_WORDS];
    query[..2].copy_from_slice(&[device, TCX_INGRESS]);
    // SAFETY: the kernel writes only to the fields of the query, as all addresses in it are null.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, PROG_QUERY, query.as_mut_ptr(), size_of_val(&query))
    };
    if result == 0 {
        return Ok(query[COUNT]);
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        // The kernel is older than 6.6, or was built without BPF.
        Some(libc::EINVAL | libc::ENOSYS) => Ok(0),
        _ => Err(io::Error::new(error.kind(), format!("cannot list TCX programs: {error}"))),
    }
}

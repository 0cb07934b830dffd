//! A program of release 0.3 (371c1bc8), the first that had the crate; 0.4 and 0.5 added nothing. It
//! is compiled with the tests, and never run.
//!
//! **Never change it to make it compile:** mend the crate instead.

use std::io;
use std::os::fd::BorrowedFd;

use rackferry_group::{Call, Group, SOCKET, Step};

pub fn take_part() -> io::Result<Vec<(String, String)>> {
    let mut group = Group::new("solver").or_else(|_| Group::at(SOCKET, "solver"))?;
    let _: Option<BorrowedFd<'_>> = group.fd();
    loop {
        let Call { step, suspension, vm, table, .. } =
            group.next_call().unwrap_or_else(|| group.wait());
        match step {
            Step::Prepare | Step::Suspend | Step::Close => group.done(""),
            Step::Reopen => group.done(&format!("{vm}-{suspension}")),
            Step::Resume => return Ok(table),
            _ => group.failed("the step is not known"),
        }
    }
}

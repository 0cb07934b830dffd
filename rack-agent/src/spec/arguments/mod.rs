//! QEMU's command line as QEMU reads it: options, and what their arguments say.

mod options;
mod values;

pub use options::{Unread, given, is_flag, is_never, name as option_name};
pub use values::{Argument, split};

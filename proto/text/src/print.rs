//! Terminal output that tolerates a closed pipe, as with `head`; `println!` panics then.
//! Any other failure to write is kept for [`check`] and [`exit_code`].

use std::{
    fmt::Display,
    io::{self, Write},
    sync::OnceLock,
};

static LOST: OnceLock<OutputLost> = OnceLock::new();

/// Standard output is incomplete, as on a full disk.
#[derive(Debug, thiserror::Error)]
#[error("cannot write to standard output: {0}")]
pub struct OutputLost(io::Error);

/// Fails if output was lost so far. A reader that has closed its pipe wanted no more.
pub fn check() -> Result<(), &'static OutputLost> {
    LOST.get().map_or(Ok(()), Err)
}

/// Reports lost output, and makes a success exit code 1. Other codes say more, and are kept.
pub fn exit_code(code: u8) -> u8 {
    let Err(lost) = check() else { return code };
    note(format_args!("error: {lost}"));
    code.max(1)
}

/// Keeps the first failure of a write. Returns whether this one has succeeded.
pub(crate) fn record(written: io::Result<()>) -> bool {
    let Err(error) = written else { return true };
    if error.kind() != io::ErrorKind::BrokenPipe {
        LOST.get_or_init(|| OutputLost(error));
    }
    false
}

/// Prints a line to standard output, with control characters made visible. Returns whether somebody
/// may read the next one.
pub fn line(text: impl Display) -> bool {
    part(visible(&text) + "\n")
}

/// Prints text to standard output as it is. Returns whether somebody may read more.
pub fn part(text: impl AsRef<[u8]>) -> bool {
    let mut out = io::stdout().lock();
    record(out.write_all(text.as_ref()).and_then(|()| out.flush()))
}

/// Prints a line to standard error.
pub fn note(text: impl Display) {
    let _ = writeln!(io::stderr().lock(), "{}", visible(&text));
}

/// Names, labels and reasons come from others, and a terminal would obey them. The escapes are
/// those of JSON, which stays valid.
fn visible(text: &impl Display) -> String {
    let mut shown = String::new();
    for c in text.to_string().chars() {
        let reorders = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if reorders || (c.is_control() && !matches!(c, '\n' | '\t')) {
            shown += &format!("\\u{:04x}", u32::from(c));
        } else {
            shown.push(c);
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    #[test]
    fn text_of_others_does_not_control_the_terminal() {
        assert_eq!(super::visible(&"\u{202e}"), "\\u202e");
        assert_eq!(super::visible(&"ü\x1b[2J\r\u{9b}\n\t"), "ü\\u001b[2J\\u000d\\u009b\n\t");
    }
}

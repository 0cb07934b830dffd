//! Readable trace of a world; costs nothing while it is off.

use crate::clock::MICROSECOND;

/// The lines so far, if they are kept.
#[derive(Debug, Default)]
pub struct Trace {
    lines: Option<Vec<String>>,
}

impl Trace {
    /// A trace that keeps its lines, or drops them.
    pub fn new(kept: bool) -> Self {
        Self { lines: kept.then(Vec::new) }
    }

    /// Adds a line; it is made only if it is kept.
    pub fn say(&mut self, now: u64, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            let at = (now - crate::world::START) / MICROSECOND;
            let seconds = at / 1_000_000;
            let micros = at % 1_000_000;
            lines.push(format!("{seconds:>4}.{micros:06}  {}", line()));
        }
    }

    pub fn into_lines(self) -> Vec<String> {
        self.lines.unwrap_or_default()
    }
}

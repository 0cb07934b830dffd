//! An error with all its causes.

use std::error::Error;

/// An error, and each cause that its text does not name already:
/// `cannot use /srv/x: No space left on device`.
pub fn causes(error: &dyn Error) -> String {
    let mut all = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let text = error.to_string();
        if !all.ends_with(&text) {
            all = format!("{all}: {text}");
        }
        cause = error.source();
    }
    all
}

#[cfg(test)]
mod tests {
    use std::io;

    use thiserror::Error;

    use super::*;

    #[derive(Debug, Error)]
    enum Outer {
        #[error("cannot write")]
        Terse(#[source] io::Error),
        #[error("cannot write: {0}")]
        Whole(#[source] io::Error),
    }

    #[test]
    fn each_cause_is_named_once() {
        let full = || io::Error::from_raw_os_error(28);
        let expected = "cannot write: No space left on device (os error 28)";
        assert_eq!(causes(&Outer::Terse(full())), expected);
        assert_eq!(causes(&Outer::Whole(full())), expected);
    }
}

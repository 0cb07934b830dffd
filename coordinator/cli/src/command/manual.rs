//! Commands `completions` and `man`.

use std::fmt::Write;

use clap::CommandFactory;
use rackferry_text::manual::{Manual, Unwritten};

use crate::{
    args::Args,
    exit::{Code, Failure},
};

/// Prints completions or man pages, or writes the pages into a folder; each ends with the exit
/// codes.
pub fn show(manual: &Manual) -> Result<Code, Failure> {
    let shown = manual.show(Args::command(), &exit_codes());
    shown.map_err(|Unwritten { path, source }| Failure::Write { path, source })?;
    Ok(Code::Done)
}

fn exit_codes() -> String {
    let mut section = ".SH \"EXIT STATUS\"\n".to_owned();
    for code in Code::ALL {
        let _ = writeln!(section, ".TP\n\\fB{}\\fR\n{}", code as u8, roff(code.meaning()));
    }
    section
}

/// Text of one line; what Markdown sets as code is bold.
fn roff(text: &str) -> String {
    let escaped = text.replace('\\', "\\e").replace('-', "\\-");
    let parts = escaped.split('`').enumerate();
    parts
        .map(|(i, part)| if i % 2 == 1 { format!("\\fB{part}\\fR") } else { part.to_owned() })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn code_is_bold_and_hyphens_are_escaped() {
        assert_eq!(roff("of `a-b`: c"), "of \\fBa\\-b\\fR: c");
    }

    #[test]
    fn a_folder_gets_every_page_with_every_code() {
        let dir = tempfile::tempdir().unwrap();
        let pages = |out| show(&Manual::Man { out: Some(out) });
        pages(dir.path().to_owned()).unwrap();
        for name in ["rackferry", "rackferry-evacuate", "rackferry-limit-set"] {
            let page = fs::read_to_string(dir.path().join(format!("{name}.1"))).unwrap();
            for code in Code::ALL {
                let row = format!(".TP\n\\fB{}\\fR\n{}\n", code as u8, roff(code.meaning()));
                assert!(page.contains(&row), "{name} {code:?}");
            }
        }
        assert!(!dir.path().join("rackferry-help.1").exists());
        let failure = pages(dir.path().join("nowhere")).unwrap_err();
        assert_eq!(failure.code(), Code::Usage);
    }
}

//! Command lines of the manual, checked by tests against a program's own arguments.
//!
//! The manual is README.md, CONTRIBUTING.md and every page below docs. In its code blocks and its
//! inline code, words in capitals stand for values, `[ ]` for what may be left out, `|` for a
//! choice and `...` for more of the same. Inline code may leave out required arguments; a line of a
//! block may not, unless a variable before the program gives them.
//!
//! [`advice`] finds the command lines in what `doctor` prints, for the soak and the simulation.
#![allow(clippy::unwrap_used, reason = "a test stops at what it does not expect")]

pub mod advice;

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::{Parser, error::ErrorKind};

/// Words that end a command of a shell.
const ENDS: [&str; 6] = ["|", "||", "&&", ";", ">", "<"];

/// Asserts that the program reads every command line of the manual that begins with one of its
/// names.
pub fn is_read_by<P: Parser>(names: &[&str]) {
    let (mut read, mut wrong) = (0, Vec::new());
    for page in pages() {
        for line in lines(&fs::read_to_string(&page).unwrap()) {
            for command in commands(line.text) {
                let Some(arguments) = names.iter().find_map(|name| after(name, &command)) else {
                    continue;
                };
                read += 1;
                let arguments =
                    arguments.iter().map(|word| value(word)).filter(|word| !word.is_empty());
                if let Err(error) =
                    P::try_parse_from([names[0].to_owned()].into_iter().chain(arguments))
                    && !is_fine(error.kind(), line.is_whole)
                {
                    wrong.push(format!("{}: {}\n{error}", page.display(), command.join(" ")));
                }
            }
        }
    }
    assert!(read > 0, "the manual does not mention {names:?}");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The paths of all pages.
fn pages() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let mut pages = vec![root.join("README.md"), root.join("CONTRIBUTING.md")];
    add_pages(&root.join("docs"), &mut pages);
    pages
}

/// Adds the pages in a folder and below it.
fn add_pages(folder: &Path, pages: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            add_pages(&path, pages);
        } else if path.extension().is_some_and(|end| end == "md") {
            pages.push(path);
        }
    }
}

/// Code of a page.
struct Line<'a> {
    text: &'a str,
    /// It is a line of a block, not inline code.
    is_whole: bool,
}

/// All code of a page.
fn lines(page: &str) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    let mut is_fenced = false;
    for text in page.lines() {
        if text.trim_start().starts_with("```") {
            is_fenced = !is_fenced;
        } else if is_fenced || text.starts_with("    ") {
            lines.push(Line { text, is_whole: !text.contains("=... ") });
        } else {
            let inline = text.split('`').skip(1).step_by(2);
            lines.extend(inline.map(|text| Line { text, is_whole: false }));
        }
    }
    lines
}

/// The commands of a line without variables, prompts and comments.
fn commands(line: &str) -> Vec<Vec<String>> {
    let line = line.replace("\\|", "|").replace(';', " ; ");
    let words: Vec<&str> =
        line.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
    let is_before = |word: &&str| ["$", "time", "sudo"].contains(word) || word.contains('=');
    let command = |words: &[&str]| -> Vec<String> {
        words.iter().skip_while(|word| is_before(word)).map(|word| (*word).to_owned()).collect()
    };
    let mut commands: Vec<_> = words.split(|word| ENDS.contains(word)).map(command).collect();
    // `cargo xtask lab-b -- xtask trial` runs one command in another.
    let inner = words.windows(2).position(|pair| pair == ["--", "xtask"]);
    commands.extend(inner.map(|at| command(&words[at + 1..])));
    commands
}

/// The words after the program's name, if the command begins with it.
fn after<'a>(name: &str, command: &'a [String]) -> Option<&'a [String]> {
    let name: Vec<&str> = name.split(' ').collect();
    let is_it = command.len() >= name.len() && command.iter().zip(&name).all(|(a, b)| a == b);
    is_it.then(|| &command[name.len()..])
}

/// What somebody would type for a word of the manual.
fn value(word: &str) -> String {
    let word = word.strip_prefix('[').unwrap_or(word);
    let word = if word.contains('[') { word } else { word.trim_end_matches(']') };
    let word = word.trim_matches(['"', '\'']).trim_end_matches("...").trim_end_matches(',');
    let word = word.split('|').next().unwrap_or(word);
    if word.starts_with('-') {
        return word.to_owned();
    }
    let mut typed = String::new();
    let mut rest = word;
    while !rest.is_empty() {
        let is_letter = rest.starts_with(|c: char| c.is_ascii_alphabetic());
        let end = rest.find(|c: char| c.is_ascii_alphabetic() != is_letter).unwrap_or(rest.len());
        let (part, behind) = rest.split_at(end);
        let is_unit = typed.ends_with(|c: char| c.is_ascii_digit());
        let stands_for_value =
            is_letter && !is_unit && part.chars().all(|c| c.is_ascii_uppercase());
        typed += if stands_for_value { example(part) } else { part };
        rest = behind;
    }
    typed
}

/// A value for a word in capitals.
fn example(word: &str) -> &str {
    match word {
        "N" | "ID" | "PORT" => "1",
        "RATE" => "1Gbit",
        "DURATION" => "1h",
        "ROLE" => "admin",
        "SHELL" => "bash",
        _ => "name",
    }
}

/// Whether the manual may have a command line for which the program gives this error.
fn is_fine(kind: ErrorKind, is_whole: bool) -> bool {
    use ErrorKind::{
        DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand, DisplayVersion,
        MissingRequiredArgument, MissingSubcommand,
    };
    match kind {
        DisplayHelp | DisplayVersion => true,
        MissingRequiredArgument | MissingSubcommand | DisplayHelpOnMissingArgumentOrSubcommand => {
            !is_whole
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The anchor that GitHub gives a heading.
    fn anchor(heading: &str) -> String {
        let mut text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        text.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        text
    }

    fn leads_somewhere(page: &Path, link: &str) -> bool {
        let Some((file, wanted)) = link.split_once('#') else {
            return page.with_file_name(link).exists();
        };
        let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
        fs::read_to_string(target).is_ok_and(|text| {
            text.lines().any(|line| line.starts_with('#') && anchor(line) == wanted)
        })
    }

    #[test]
    fn every_link_leads_to_a_file_and_its_heading() {
        let mut broken = Vec::new();
        for page in pages() {
            let text = fs::read_to_string(&page).unwrap();
            for (link, _) in text.split("](").skip(1).filter_map(|rest| rest.split_once(')')) {
                if !link.contains("://") && !leads_somewhere(&page, link) {
                    broken.push(format!("{}: {link}", page.display()));
                }
            }
            assert!(!leads_somewhere(&page, "#no-such-heading"));
        }
        assert!(broken.is_empty(), "{}", broken.join("\n"));
    }

    #[test]
    fn blocks_and_inline_code_are_found() {
        let page = "run `a b`, or `c`\n\n    d e  # f\n\n```\ng\n```\n";
        let found: Vec<_> = lines(page).iter().map(|one| (one.text.trim(), one.is_whole)).collect();
        assert_eq!(found, [("a b", false), ("c", false), ("d e  # f", true), ("g", true)]);
    }

    #[test]
    fn a_line_is_read_as_a_shell_reads_it() {
        let of = |line: &str| -> Vec<String> {
            commands(line)
                .iter()
                .map(|words| words.join(" "))
                .filter(|one| !one.is_empty())
                .collect()
        };
        assert_eq!(of("$ TOKEN=... a --b c   # d"), ["a --b c"]);
        assert_eq!(of("a b > c; time d e | f"), ["a b", "c", "d e", "f"]);
        assert_eq!(of("a -- xtask b"), ["a -- xtask b", "xtask b"]);
    }

    #[test]
    fn words_in_capitals_become_values() {
        for (word, typed) in [
            ("RACK|HOST...", "name"),
            ("[RACK|HOST,...]", "name"),
            ("[--yes]", "--yes"),
            ("LINK=RATE|PERCENT|off", "name=1Gbit"),
            ("HOST:PORT", "name:1"),
            ("evac-N", "evac-1"),
            ("r12-h[01-20]", "r12-h[01-20]"),
            ("256M", "256M"),
            ("core0=40%", "core0=40%"),
        ] {
            assert_eq!(value(word), typed, "{word}");
        }
    }

    #[test]
    fn only_missing_arguments_are_fine_and_only_inline() {
        assert!(is_fine(ErrorKind::MissingRequiredArgument, false));
        assert!(!is_fine(ErrorKind::MissingRequiredArgument, true));
        assert!(!is_fine(ErrorKind::UnknownArgument, false));
    }

    #[test]
    #[should_panic(expected = "unexpected argument 'evacuate' found")]
    fn a_program_that_reads_nothing_fails() {
        #[derive(Debug, Parser)]
        struct Program;
        is_read_by::<Program>(&["rackferry"]);
    }
}

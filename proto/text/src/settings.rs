//! Settings of a daemon: a TOML file, and variables of the environment over it.

use std::path::Path;

use figment::{
    Error, Figment, Provider,
    error::{Actual, Kind},
    providers::{Format, Toml},
    value::Value,
};
use serde::de::DeserializeOwned;

use crate::{file, setting::in_words};

/// The largest file.
const SIZE_LIMIT: u64 = 1 << 20;

/// What a settings file says.
pub fn of_file(path: &Path) -> Result<impl Provider, Box<Error>> {
    match file::read(path, SIZE_LIMIT) {
        Ok(text) => Ok(Toml::string(&text)),
        Err(error) => Err(Box::new(Error::from(error.to_string()))),
    }
}

/// The settings, typed.
pub fn extract<T: DeserializeOwned>(settings: &Figment) -> Result<T, Box<Error>> {
    if let Some((key, value)) = in_home(&settings.extract()?) {
        let what = format!(
            "{value:?} is not an absolute path: only shells expand ~; write for example /home/NAME{}",
            value.trim_start_matches('~')
        );
        return Err(Box::new(Error::from(what).with_path(&key)));
    }
    Ok(settings.extract()?)
}

/// The first value that begins as a path in a home folder, and its key.
fn in_home(value: &Value) -> Option<(String, String)> {
    match value {
        Value::String(_, text) if text == "~" || text.starts_with("~/") => {
            Some((String::new(), text.clone()))
        }
        Value::Dict(_, keys) => keys.iter().find_map(|(key, value)| {
            let (below, text) = in_home(value)?;
            Some((if below.is_empty() { key.clone() } else { format!("{key}.{below}") }, text))
        }),
        Value::Array(_, values) => values.iter().find_map(in_home),
        _ => None,
    }
}

/// Mistakes in settings, one per line: the key, what is wrong, and what to write.
pub fn explain(error: &Error) -> String {
    let each = error.clone().into_iter().map(|error| {
        let from = error.origins().iter().all(|from| from.metadata.name.contains("environment"));
        let from = if from && !error.origins().is_empty() { " (in the environment)" } else { "" };
        match error.path.join(".") {
            key if key.is_empty() => what(&error.kind),
            key => format!("{key}{from}: {}", what(&error.kind)),
        }
    });
    each.collect::<Vec<_>>().join("\n")
}

fn what(kind: &Kind) -> String {
    match kind {
        Kind::InvalidType(Actual::Signed(number), expected) if expected.contains("string") => {
            format!("text is expected: write {number} in quotes, \"{number}\"")
        }
        Kind::InvalidType(found, expected) | Kind::InvalidValue(found, expected) => {
            format!("{} is not {}", shown(found), in_words(expected))
        }
        Kind::UnknownVariant(word, known) => format!("{word:?} is not one of {}", known.join(", ")),
        Kind::DuplicateField(name) => format!("{name} is also set by its earlier name: keep one"),
        Kind::UnknownField(name, known) => {
            format!("unknown key {name}; known are {}", known.join(", "))
        }
        Kind::MissingField(name) => format!("{name} is missing"),
        // The reader takes a word without quotes for a misspelt number or switch.
        Kind::Message(text)
            if let Some((place, found)) = text.trim_end().rsplit_once('\n')
                && ["invalid float", "invalid boolean", "invalid integer"]
                    .iter()
                    .any(|it| found.starts_with(it)) =>
        {
            format!("{place}\nthis is neither a number nor true or false: put text in quotes")
        }
        other => other.to_string(),
    }
}

fn shown(found: &Actual) -> String {
    match found {
        Actual::Str(text) => format!("{text:?}"),
        Actual::Bool(value) => value.to_string(),
        Actual::Signed(number) => number.to_string(),
        Actual::Unsigned(number) => number.to_string(),
        Actual::Float(number) => number.to_string(),
        Actual::Seq => "a list".to_owned(),
        Actual::Map => "a section".to_owned(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Settings {
        rack: String,
        #[serde(default)]
        cores: u32,
        #[serde(default)]
        dir: Option<std::path::PathBuf>,
    }

    fn read(bytes: &[u8]) -> Result<Settings, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("s.toml");
        std::fs::write(&path, bytes).unwrap();
        let settings = of_file(&path).map(|file| Figment::new().merge(file));
        settings.and_then(|settings| extract(&settings)).map_err(|error| explain(&error))
    }

    #[test]
    fn a_file_with_a_mark_is_read() {
        let read = read("\u{feff}rack = 'r12'\r\ncores = 4\r\n".as_bytes()).unwrap();
        assert_eq!((read.rack.as_str(), read.cores, read.dir), ("r12", 4, None));
    }

    #[test]
    fn mistakes_say_what_to_write() {
        for (text, expected) in [
            ("rack = 12", "rack: text is expected: write 12 in quotes, \"12\""),
            ("rack = 'r'\ncores = 'many'", "cores: \"many\" is not a whole number from 0 to"),
            ("rack = 'r'\ncores = -1", "cores: -1 is not a whole number from 0 to"),
            ("rack = 'r'\ncores = 1.5", "cores: 1.5 is not a whole number from 0 to"),
            ("rack = ['r']", "rack: a list is not text in quotes"),
            ("rack = 'r'\ncore = 1", "unknown key core; known are rack, cores, dir"),
            ("cores = 1", "rack is missing"),
            ("rack = node1", "^\nthis is neither a number nor true or false: put text in quotes"),
            ("rack = titan", "put text in quotes"),
            ("rack = 10.0.0.1:7400", "put text in quotes"),
            ("rack = 'r'\ndir = '~/x'", "dir: \"~/x\" is not an absolute path"),
        ] {
            let error = read(text.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert!(read(b"rack = 'K\xfcche'").unwrap_err().contains("line 1 is not UTF-8"));
    }
}

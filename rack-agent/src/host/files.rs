//! Files whose absence is no error.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::de::DeserializeOwned;

pub fn unless_missing<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    unless_missing(fs::read(path).and_then(|text| Ok(serde_json::from_slice(&text)?)))
}

/// The names in a folder; none if the folder does not exist.
pub fn names_in(folder: &Path) -> io::Result<Vec<String>> {
    let entries = unless_missing(fs::read_dir(folder))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// The JSON files of a folder.
pub fn read_all<T: DeserializeOwned>(folder: &Path) -> io::Result<Vec<T>> {
    let names = names_in(folder)?.into_iter().filter(|name| name.ends_with(".json"));
    names.filter_map(|name| read_json(&folder.join(name)).transpose()).collect()
}

pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

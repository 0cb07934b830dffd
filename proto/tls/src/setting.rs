//! The setting `tls`.

use std::fmt;
use std::path::PathBuf;

use serde::de::value::MapAccessDeserializer;
use serde::de::{self, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use thiserror::Error;

use crate::{FileError, Role, Tls};

/// Where a program has its certificates, or that it uses none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Setting {
    /// `[tls]` with `dir`.
    Files(Files),
    /// `tls = "off"`.
    Word(Off),
}

/// By hand: serde would say of a key that `[tls]` does not have only that the section is wrong.
impl<'de> Deserialize<'de> for Setting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Words)
    }
}

struct Words;

impl<'de> Visitor<'de> for Words {
    type Value = Setting;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a section with `dir`, or the word \"off\"")
    }

    fn visit_str<E: de::Error>(self, word: &str) -> Result<Setting, E> {
        Off::deserialize(word.into_deserializer())
            .map(Setting::Word)
            .map_err(|_: E| E::invalid_value(de::Unexpected::Str(word), &self))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Setting, A::Error> {
        Files::deserialize(MapAccessDeserializer::new(map)).map(Setting::Files)
    }
}

/// Where the certificates are.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Files {
    pub dir: PathBuf,
}

/// The only word that `tls` may be set to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Off {
    /// No TLS.
    Off,
}

/// A program cannot start with its setting `tls`.
#[derive(Debug, Error)]
pub enum SettingError {
    /// The settings name no certificates, and do not switch TLS off.
    #[error(
        "the settings name no folder for the certificates: set `dir` in `[tls]` to a folder made by {0}. To run \
         without TLS: tls = \"off\""
    )]
    Missing(&'static str),
    /// The files of certificates are no good.
    #[error("certificates")]
    File(#[from] FileError),
}

/// Opens what a setting names. `made_by` says where such a folder comes from. None if TLS is off.
pub fn open(
    setting: Option<&Setting>,
    role: Role,
    made_by: &'static str,
) -> Result<Option<Tls>, SettingError> {
    match setting {
        None => Err(SettingError::Missing(made_by)),
        Some(Setting::Word(Off::Off)) => Ok(None),
        Some(Setting::Files(files)) => Ok(Some(Tls::open(&files.dir, &[role])?)),
    }
}

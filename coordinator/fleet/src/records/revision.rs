//! Numbers of published states; a batch stores the one that it was decided by.

use std::{fmt, str::FromStr};

use rackferry_model::NotAnId;
use serde::{Deserialize, Serialize};

/// A state of what is published. Those of two leaders are not comparable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// The leader's term.
    pub term: u64,
    /// Rises with every change.
    pub number: u64,
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.number)
    }
}

impl FromStr for Revision {
    type Err = NotAnId;

    fn from_str(text: &str) -> Result<Self, NotAnId> {
        let (term, number) = text.split_once('.').ok_or(NotAnId)?;
        let term = term.parse().map_err(|_| NotAnId)?;
        Ok(Self { term, number: number.parse().map_err(|_| NotAnId)? })
    }
}

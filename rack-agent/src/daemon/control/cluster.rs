//! The cluster of coordinators that this host has met last, kept in the state directory. A cluster
//! that began anew (`recover`, `restore`) has a higher incarnation; the coordinators of the one
//! before are refused, because two clusters that decide are two owners of one VM. The addresses of
//! the coordinators are kept because the agent's settings may name only one, and that one may be
//! gone.

use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::host::note::{Note, kinds};

const NOTE: Note<Line> = Note::json(&kinds::CLUSTER);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Line {
    incarnation: u64,
    #[serde(default, skip_serializing_if = "Coordinators::is_empty")]
    coordinators: Coordinators,
}

/// Addresses of coordinators. They count only for an agent with the same settings: others may lead
/// to another site.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Coordinators {
    /// Those in the agent's settings.
    set: Vec<String>,
    /// Those that the leader has named.
    named: Vec<String>,
}

impl Coordinators {
    fn is_empty(&self) -> bool {
        self.named.is_empty()
    }
}

/// A coordinator cannot be followed.
#[derive(Debug, Error)]
pub enum NotFollowed {
    /// Another cluster has taken the place of the coordinator's.
    #[error(
        "this coordinator belongs to a cluster that was replaced (incarnation {theirs}, replaced by {met}): stop it, \
         and empty its folder before it joins again. If the new cluster is lost for good, restore a backup \
         (docs/recover.md)"
    )]
    Replaced {
        /// The coordinator's incarnation.
        theirs: u64,
        /// The highest that this host has met.
        met: u64,
    },
    /// The higher incarnation cannot be written down.
    #[error("cannot save the identity of the cluster: {0:#}")]
    Unwritten(anyhow::Error),
}

/// What this host knows of its cluster.
#[derive(Debug)]
pub struct Cluster {
    state_dir: PathBuf,
    known: Line,
}

impl Cluster {
    /// Reads the note; the incarnation is 0 before any cluster began anew.
    pub fn open(state_dir: &Path) -> anyhow::Result<Self> {
        let note = NOTE.at(state_dir);
        let advice = || {
            let path = note.path().display();
            format!("cannot read {path}; if it is damaged, remove it if only one cluster runs")
        };
        let known = note.read().with_context(advice)?.unwrap_or_default();
        Ok(Self { state_dir: state_dir.to_owned(), known })
    }

    /// The coordinators that were named to an agent with these in its settings.
    pub fn coordinators(&self, set: &[String]) -> &[String] {
        let Coordinators { set: then, named } = &self.known.coordinators;
        if then == set { named } else { &[] }
    }

    /// Keeps the coordinators that the leader names.
    pub fn keep_coordinators(&mut self, set: &[String], named: Vec<String>) -> anyhow::Result<()> {
        let coordinators = Coordinators { set: set.to_owned(), named };
        self.keep(Line { coordinators, ..self.known })
    }

    /// Follows a coordinator, whose incarnation is durable when this returns: it waits for the
    /// disk, once for each time that a cluster begins anew.
    pub fn follow(&mut self, theirs: u64) -> Result<(), NotFollowed> {
        let met = self.known.incarnation;
        if theirs < met {
            return Err(NotFollowed::Replaced { theirs, met });
        }
        // The coordinators of the one before may be those that must not be followed.
        let new = Line { incarnation: theirs, coordinators: Coordinators::default() };
        if theirs > met { self.keep(new).map_err(NotFollowed::Unwritten) } else { Ok(()) }
    }

    fn keep(&mut self, line: Line) -> anyhow::Result<()> {
        if line != self.known {
            NOTE.at(&self.state_dir).write(&line)?;
            self.known = line;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_was_replaced_is_refused_also_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut known = Cluster::open(dir.path()).unwrap();
        known.follow(0).unwrap();
        assert!(!NOTE.at(&dir).exists(), "nothing was written");
        known.follow(5).unwrap();
        assert!(matches!(known.follow(4), Err(NotFollowed::Replaced { theirs: 4, met: 5 })));
        let mut again = Cluster::open(dir.path()).unwrap();
        assert!(again.follow(0).is_err());
        again.follow(5).unwrap();
        again.follow(6).unwrap();
    }

    #[test]
    fn a_file_that_is_damaged_is_no_first_time() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(NOTE.at(&dir).path(), "{").unwrap();
        assert!(Cluster::open(dir.path()).unwrap_err().to_string().contains("cluster.json"));
    }

    #[test]
    fn coordinators_are_known_to_the_next_agent_of_the_same_settings() {
        let dir = tempfile::tempdir().unwrap();
        let all = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect::<Vec<_>>();
        let (set, named) = (all(&["c1:1"]), all(&["c1:1", "c2:1"]));
        let mut known = Cluster::open(dir.path()).unwrap();
        known.follow(3).unwrap();
        known.keep_coordinators(&set, named.clone()).unwrap();
        let mut next = Cluster::open(dir.path()).unwrap();
        assert_eq!(next.coordinators(&set), named);
        assert!(next.coordinators(&all(&["d1:1"])).is_empty(), "it may belong to another site");
        assert!(next.follow(2).is_err(), "the incarnation was kept");
        next.follow(4).unwrap();
        assert!(next.coordinators(&set).is_empty(), "they may belong to the cluster before");
    }
}

//! Where the volumes of storage pools are on this host.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::{Source, Volume};
use crate::client::{self, Client};
use crate::wire::call::storage;

/// `VIR_ERR_NO_STORAGE_VOL`.
const NO_VOLUME: i32 = 50;

/// Why a volume has no path on this host.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// libvirt does not know it, or does not answer.
    #[error("{0}: {1}")]
    Libvirt(Volume, client::Error),
    /// Its pool is on the network.
    #[error("{0} is neither a file nor a device of this host")]
    NoPath(Volume),
    /// Its pool is not a folder.
    #[error("{0} cannot be created: the pool is not a folder on this host")]
    NoFolder(Volume),
}

#[derive(Deserialize)]
struct Pool {
    #[serde(rename = "@type")]
    kind: String,
    target: Target,
}

#[derive(Deserialize)]
struct Target {
    path: PathBuf,
}

impl Error {
    /// The pool has no such volume.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        matches!(self, Self::Libvirt(_, error) if error.code() == Some(NO_VOLUME))
    }
}

impl Source {
    /// Its path on this host.
    pub async fn path(&self, client: &Client) -> Result<PathBuf, Error> {
        match self {
            Self::Path(path) => Ok(path.clone()),
            Self::Volume(volume) => volume.path(client).await,
        }
    }
}

impl Volume {
    /// Its path on this host. A pool that lacks it is refreshed: libvirt does not notice files that
    /// others have made.
    ///
    /// # Errors
    /// There is no such pool or volume, the pool is not active, or it is on the network.
    pub async fn path(&self, client: &Client) -> Result<PathBuf, Error> {
        let found = async {
            let pool = client.call(storage::pool(&self.pool)).await?;
            let volume = match client.call(storage::volume(&pool, &self.name)).await {
                Err(error) if error.code() == Some(NO_VOLUME) => {
                    client.call(storage::refresh(&pool)).await?;
                    client.call(storage::volume(&pool, &self.name)).await
                }
                found => found,
            };
            client.call(storage::volume_path(&volume?)).await
        };
        let path = PathBuf::from(found.await.map_err(|error| Error::Libvirt(self.clone(), error))?);
        if path.is_absolute() { Ok(path) } else { Err(Error::NoPath(self.clone())) }
    }

    /// The path that it gets when it is created on this host.
    ///
    /// # Errors
    /// There is no such pool, or it is not active, or not a folder.
    pub async fn new_path(&self, client: &Client) -> Result<PathBuf, Error> {
        let described = async {
            let pool = client.call(storage::pool(&self.pool)).await?;
            // Fails if the pool is not active.
            match client.call(storage::volume(&pool, &self.name)).await {
                Err(error) if error.code() != Some(NO_VOLUME) => Err(error),
                _ => client.call(storage::pool_xml(&pool)).await,
            }
        };
        let xml = described.await.map_err(|error| Error::Libvirt(self.clone(), error))?;
        file_in(&xml, &self.name).ok_or_else(|| Error::NoFolder(self.clone()))
    }
}

/// The file of a volume in the pool that this XML describes.
fn file_in(pool: &str, name: &str) -> Option<PathBuf> {
    let Pool { kind, target } = quick_xml::de::from_str(pool).ok()?;
    let is_plain = Path::new(name).file_name() == Some(name.as_ref());
    (is_plain && matches!(kind.as_str(), "dir" | "fs" | "netfs")).then(|| target.path.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_volume_lies_in_the_folder_of_its_pool() {
        let pool = "<pool type='dir'><name>a</name><target><path>/srv/a</path><permissions/></target></pool>";
        assert_eq!(file_in(pool, "b.img"), Some("/srv/a/b.img".into()));
        for outside in ["/etc/b", "../b", "..", ""] {
            assert_eq!(file_in(pool, outside), None, "{outside}");
        }
        assert_eq!(file_in(&pool.replace("dir", "logical"), "b"), None);
    }
}

//! The digests of dedup domains. One index and one store serve all domains (decision 104).

use std::sync::Arc;

use rackferry_dedup_index::{Digest, DomainId, PublicContents};

use super::Rack;

impl Rack {
    /// See [`PublicContents::name`].
    pub fn name(&self, domain: DomainId, digests: &mut [Digest]) -> Vec<bool> {
        self.public().name(&self.hasher, domain, digests)
    }

    /// For the features of similar pages. A tenant that knew two domains' salts could craft pages
    /// that the other's displace.
    pub(crate) fn salt(&self, domain: DomainId) -> DomainId {
        let mut salt = [Digest::default()];
        self.hasher.rename(domain, &mut salt, |_, _| false);
        DomainId(salt[0].0)
    }

    fn public(&self) -> Arc<PublicContents> {
        self.public.read().0.clone()
    }

    /// Hosts need not agree on it: a source marks the pages that it takes for public. Blocks.
    pub fn set_public(&self, contents: PublicContents) {
        let old = self.public();
        if *old != contents {
            let mut public = self.public.write();
            *public = (Arc::new(contents), public.1 + 1);
        }
    }

    /// Rises whenever other contents are public.
    pub fn public_version(&self) -> u64 {
        self.public.read().1
    }

    /// The VM of a session has left the session's domain. Its claims are undone, and it claims and
    /// finds nothing more. Reads this host's whole shard.
    pub fn bar(&self, session: u64) {
        self.barred.insert(session);
        self.revoke(session);
    }

    pub(crate) fn is_barred(&self, session: u64) -> bool {
        self.barred.contains(&session)
    }
}

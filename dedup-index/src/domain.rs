//! Dedup domains, and the contents that all of them share (decision 104).

use hashbrown::HashSet;

use crate::{Digest, Fingerprint, PageHasher};

/// A table of 144 MiB: 56 GiB of distinct blocks.
const PUBLIC_BLOCKS_MAX: usize = 14 << 20;

/// Equal pages of different dedup domains have unrelated digests, unless they are public.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct DomainId(pub [u8; 16]);

impl DomainId {
    /// That of a site that separates no VMs. Public contents have its digests in every domain.
    pub const SITE: Self = Self([0; 16]);

    pub fn named(name: &str) -> Self {
        let hash = blake3::derive_key("rackferry 2026 dedup-index domain v1", name.as_bytes());
        Self(std::array::from_fn(|at| hash[at]))
    }
}

/// The blocks of public images. A sample or a Bloom filter will not do: a private page that passes
/// for public is shared.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PublicContents(HashSet<Fingerprint>);

impl PublicContents {
    /// Takes a fingerprint of [`DomainId::SITE`]. False if there is no room.
    pub fn insert(&mut self, print: Fingerprint) -> bool {
        if self.0.len() < PUBLIC_BLOCKS_MAX {
            self.0.insert(print);
        }
        self.0.contains(&print)
    }

    /// Turns the site's digests into those of `domain`. Returns which are public; that list is
    /// empty if none can be.
    pub fn name(&self, hasher: &PageHasher, domain: DomainId, digests: &mut [Digest]) -> Vec<bool> {
        let mut public = Vec::new();
        if domain != DomainId::SITE && !self.0.is_empty() {
            public.extend(hasher.fingerprints(digests).iter().map(|it| self.0.contains(it)));
        }
        hasher.rename(domain, digests, |at, _| public.get(at) == Some(&true));
        public
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ContentMap, DomainKey, Holder, IndexShard, PAGE_SIZE};

    fn hasher() -> PageHasher {
        PageHasher::new(&DomainKey([7; 32]))
    }

    #[test]
    fn only_public_contents_have_one_digest_in_all_domains() {
        let hasher = hasher();
        let site: Vec<_> = (0..40).map(|fill| hasher.digest(&[fill; PAGE_SIZE])).collect();
        let mut public = PublicContents::default();
        assert!(public.insert(hasher.fingerprints(&site)[21]));
        let domains = [DomainId::SITE, DomainId::named("a"), DomainId::named("b")];
        let [unchanged, a, b] = domains.map(|domain| {
            let mut digests = site.clone();
            public.name(&hasher, domain, &mut digests);
            digests
        });
        assert_eq!(unchanged, site);
        for at in 0..site.len() {
            let page = [at as u8; PAGE_SIZE];
            assert_eq!([a[at] == b[at], a[at] == site[at]], [at == 21; 2]);
            assert!(hasher.matches(domains[1], &page, a[at]));
            assert_eq!(hasher.matches(domains[2], &page, a[at]), at == 21);
            assert!(!hasher.matches(domains[1], &[99; PAGE_SIZE], a[at]));
        }
    }

    #[test]
    fn thousands_of_domains_take_the_memory_of_their_pages() {
        const PAGES: u128 = 40_000;
        let held = |domains: u128| {
            let hasher = hasher();
            let map = ContentMap::with_ceiling(16 << 20);
            let shard = IndexShard::with_ceiling(16 << 20);
            let allocated = allocation_counter::measure(|| {
                for number in 0..domains {
                    let mut digests: Vec<_> =
                        (0..PAGES / domains).map(|page| Digest(page.to_le_bytes())).collect();
                    hasher.rename(DomainId::named(&number.to_string()), &mut digests, |_, _| false);
                    shard.claim(1, Holder { host: 1, session: 1 }, &digests, &mut Vec::new());
                    map.insert_batch(1, &digests.into_iter().zip(0..).collect::<Vec<_>>());
                }
            });
            assert_eq!([map.len(), shard.len()], [PAGES as usize; 2]);
            allocated.bytes_current
        };
        let (one, many) = (held(1), held(5000));
        assert!(one > 0 && many <= one + one / 5, "{one} and {many} bytes");
    }
}

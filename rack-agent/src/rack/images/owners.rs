//! Who may use the blocks of an image: all if it is public, else the dedup domain of the VM that
//! uses it or has left it.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant, SystemTime};

use rackferry_dedup_index::DomainId;
use serde::{Deserialize, Serialize};

use crate::metrics::Fallback;
use crate::rack::tenancy::solitary;
use crate::rack::{Guest, Tenancy};

/// The table has a VM that a manager has brought within this,
const LISTED_WITHIN: Duration = Duration::from_secs(120);
/// and the QEMU of a VM that has left the table ends within this.
const ENDS_WITHIN: Duration = Duration::from_secs(30);
/// The record of an image is kept for so long after it was last seen.
const KEPT_FOR: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    Public,
    Domain(DomainId),
    /// It is indexed for its sketch, in a domain of its own.
    Nobody(DomainId),
}

impl Audience {
    pub fn domain(self) -> DomainId {
        match self {
            Self::Public => DomainId::SITE,
            Self::Domain(domain) | Self::Nobody(domain) => domain,
        }
    }
}

pub(super) struct User {
    pub guest: Guest,
    pub writes: bool,
}

/// By device and inode.
pub(super) type Users = HashMap<(u64, u64), Vec<User>>;

/// Images are known by [`identity`](super::identity).
#[derive(Default)]
pub(super) struct Owners {
    pub users: Users,
    /// As `scan.public_images` names them.
    pub declared: HashSet<String>,
    pub records: BTreeMap<String, Record>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Record {
    vm: String,
    domain: Option<[u8; 16]>,
    /// A VM could write to it at some time.
    was_written: bool,
    /// Since when no VM of this host has used it.
    unused: Option<SystemTime>,
    /// When a source named its domain, until the table does.
    #[serde(skip)]
    arrived: Option<Instant>,
    /// When the table last did.
    #[serde(skip)]
    listed: Option<Instant>,
    #[serde(skip)]
    seen: Option<Instant>,
    #[serde(skip)]
    has_warned: bool,
}

impl Owners {
    /// An image was copied to this host. `is_disk`: it is no base.
    pub fn arrived(&mut self, image: String, vm: String, domain: Option<DomainId>, is_disk: bool) {
        let domain = domain.map(|it| it.0);
        let arrived = Some(Instant::now());
        self.records.insert(
            image,
            Record { vm, domain, was_written: is_disk, arrived, ..Record::default() },
        );
    }

    pub fn audience(&mut self, tenancy: &Tenancy, image: &str, about: &Metadata) -> Audience {
        let users = self.users.get(&(about.dev(), about.ino())).map_or(&[][..], Vec::as_slice);
        let mut unknown = Record::default();
        let record = match users {
            [] => self.records.get_mut(image).unwrap_or(&mut unknown),
            _ => self.records.entry(image.to_owned()).or_default(),
        };
        record.seen = Some(Instant::now());
        let domain = record.follow(tenancy, users, about);
        if self.declared.contains(image) {
            if !record.was_written {
                return Audience::Public;
            }
            if !std::mem::replace(&mut record.has_warned, true) {
                Fallback::ImageNotPublic.report(&record.vm, "scan.public_images names its disk");
            }
        }
        domain.map_or_else(|| Audience::Nobody(solitary(image)), Audience::Domain)
    }

    /// Call it when all images were just seen.
    pub fn forget_unseen(&mut self) {
        self.records.retain(|_, it| it.seen.get_or_insert_with(Instant::now).elapsed() < KEPT_FOR);
    }
}

impl Record {
    fn follow(&mut self, tenancy: &Tenancy, users: &[User], about: &Metadata) -> Option<DomainId> {
        let was = self.domain.map(DomainId);
        // Each reader of a base has all its contents, so any of their domains will do.
        let rank = |user: &&User| {
            let domain = tenancy.of(&user.guest);
            (user.writes, domain.is_some(), domain == was, user.guest.name == self.vm)
        };
        let Some(User { guest, writes }) = users.iter().max_by_key(rank) else {
            // On shared storage it may be another tenant's by now.
            let since = *self.unused.get_or_insert_with(SystemTime::now);
            let is_unchanged = about.modified().is_ok_and(|at| at <= since);
            return tenancy.of_remains(&self.vm, was.filter(|_| is_unchanged));
        };
        if self.vm != guest.name {
            (self.vm, self.arrived, self.listed) = (guest.name.clone(), None, None);
        }
        self.unused = None;
        self.was_written |= writes;
        let agrees = |it: &DomainId| {
            users.iter().all(|user| !user.writes || tenancy.of(&user.guest) == Some(*it))
        };
        let domain = tenancy.of(guest).filter(agrees);
        if let Some(domain) = domain {
            (self.domain, self.arrived, self.listed) = (Some(domain.0), None, Some(Instant::now()));
        } else if self.arrived.is_some_and(|at| at.elapsed() < LISTED_WITHIN) {
            return tenancy.of_remains(&self.vm, was);
        } else if self.listed.is_none_or(|at| at.elapsed() > ENDS_WITHIN) {
            self.domain = None;
        }
        domain
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::sync::Arc;

    use super::*;

    struct Host {
        tenancy: Arc<Tenancy>,
        owners: Owners,
        image: File,
        _folder: tempfile::TempDir,
    }

    impl Host {
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            let tenancy = Arc::new(Tenancy::open(folder.path()).unwrap());
            tenancy.expect_no_table();
            Self {
                tenancy,
                owners: Owners::default(),
                image: tempfile::tempfile().unwrap(),
                _folder: folder,
            }
        }

        /// With these VMs, and whether they write.
        fn audience(&mut self, users: &[(&str, bool)]) -> Audience {
            let about = self.image.metadata().unwrap();
            let users = users.iter().map(|&(vm, writes)| User { guest: Guest::own(vm), writes });
            self.owners.users = [((about.dev(), about.ino()), users.collect())].into();
            self.owners.audience(&self.tenancy, "image", &about)
        }

        fn restart(&mut self) {
            let saved = serde_json::to_vec(&self.owners.records).unwrap();
            self.owners.records = serde_json::from_slice(&saved).unwrap();
        }
    }

    fn nobody() -> Audience {
        Audience::Nobody(solitary("image"))
    }

    fn of(domain: &str) -> Audience {
        Audience::Domain(DomainId::named(domain))
    }

    #[test]
    fn an_image_follows_its_vm_and_keeps_that_domain_until_another_writes() {
        let mut host = Host::new();
        assert_eq!(host.audience(&[("old", true)]), Audience::Domain(DomainId::SITE));
        host.tenancy.separate(&[("web", "a"), ("db", "b")]);
        assert_eq!(host.audience(&[]), nobody());
        assert_eq!(host.audience(&[("web", true), ("db", true)]), nobody());
        assert_eq!(host.audience(&[("web", true), ("db", false)]), of("a"));
        host.tenancy.separate(&[]);
        assert_eq!(host.audience(&[("web", true)]), nobody());
        assert_eq!(host.audience(&[]), of("a"));
        host.restart();
        assert_eq!(host.audience(&[]), of("a"));
        host.image.set_modified(SystemTime::now() + KEPT_FOR).unwrap();
        assert_eq!(host.audience(&[]), nobody());
    }

    #[test]
    fn what_a_vm_could_write_is_never_public() {
        let mut host = Host::new();
        host.tenancy.separate(&[("web", "a")]);
        host.owners.declared.insert("image".into());
        assert_eq!(host.audience(&[("web", false)]), Audience::Public);
        assert_eq!(host.audience(&[("web", true)]), of("a"));
        host.restart();
        assert_eq!(host.audience(&[]), of("a"));
    }

    #[tokio::test]
    async fn dedup_off_withholds_disks_but_no_base_that_others_use() {
        let mut host = Host::new();
        host.tenancy.set_off("web", true).await;
        assert_eq!(
            host.audience(&[("db", false), ("web", false)]),
            Audience::Domain(DomainId::SITE)
        );
        assert_eq!(host.audience(&[("web", true)]), nobody());
        host.restart();
        assert_eq!(host.audience(&[]), nobody());
    }
}

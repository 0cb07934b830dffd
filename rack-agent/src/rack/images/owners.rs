//! Remembers whose each image is. [`sharing`] decides from that who may use its blocks.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

use rackferry_agent_core::Moment;
pub(super) use rackferry_agent_core::sharing::User;
use rackferry_agent_core::sharing::{self, Look, Owner};
use rackferry_dedup_index::DomainId;
use serde::{Deserialize, Serialize};

use crate::metrics::Fallback;
use crate::rack::Tenancy;
use crate::rack::tenancy::solitary;

/// The record of an image is kept for so long after it was last seen.
const KEPT_FOR: Duration = Duration::from_secs(3600);

/// Who may use the blocks of an image, with the domain in which they are indexed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    Public,
    Domain(DomainId),
    /// The image is indexed only for its sketch, in a domain of its own.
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

/// The users of each open file, by its device and inode.
pub(super) type Users = HashMap<(u64, u64), Vec<User>>;

/// Images are known by [`identity`](super::identity).
#[derive(Default)]
pub(super) struct Owners {
    pub users: Users,
    /// The images that `scan.public_images` names.
    pub declared: HashSet<String>,
    pub records: BTreeMap<String, Record>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Record {
    owner: Owner,
    #[serde(skip)]
    seen: Option<Instant>,
    #[serde(skip)]
    has_warned: bool,
}

fn now() -> Moment {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    Moment::default().after(EPOCH.elapsed())
}

impl Owners {
    /// An image was copied to this host. `is_disk`: it is no base.
    pub fn arrived(&mut self, image: String, vm: String, domain: Option<DomainId>, is_disk: bool) {
        let owner = Owner::of_copy(vm, domain, is_disk, now());
        self.records.insert(image, Record { owner, ..Record::default() });
    }

    pub fn audience(&mut self, tenancy: &Tenancy, image: &str, about: &Metadata) -> Audience {
        let users = self.users.get(&(about.dev(), about.ino())).map_or(&[][..], Vec::as_slice);
        let mut unknown = Record::default();
        let record = match users {
            [] => self.records.get_mut(image).unwrap_or(&mut unknown),
            _ => self.records.entry(image.to_owned()).or_default(),
        };
        record.seen = Some(Instant::now());
        let is_declared = self.declared.contains(image);
        let modified = about.modified().ok();
        let look = Look { users, is_declared, modified, clock: SystemTime::now(), now: now() };
        let private = match tenancy.audience(&mut record.owner, look) {
            sharing::Audience::Public => return Audience::Public,
            sharing::Audience::Domain(domain) => Audience::Domain(domain),
            sharing::Audience::Nobody => Audience::Nobody(solitary(image)),
        };
        if is_declared && !std::mem::replace(&mut record.has_warned, true) {
            let vm = &record.owner.record.vm;
            Fallback::ImageNotPublic.report(vm, "scan.public_images names its disk");
        }
        private
    }

    /// Call it when all images were just seen.
    pub fn forget_unseen(&mut self) {
        self.records.retain(|_, it| it.seen.get_or_insert_with(Instant::now).elapsed() < KEPT_FOR);
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::sync::Arc;

    use super::*;
    use crate::rack::Guest;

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
    fn records_keep_their_stored_form() {
        let stored = r#"{"image":{"vm":"web","domain":[1,0,0,0,0,0,0,0,0,0,0,0,0,0,0,2],"was_written":true,"unused":{"secs_since_epoch":9,"nanos_since_epoch":1}}}"#;
        let records: BTreeMap<String, Record> = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&records).unwrap(), stored);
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

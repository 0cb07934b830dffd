//! Who may use the blocks of an image (decision 104).
//!
//! 1. Everybody may use an image that the operator has declared public, unless a VM could write to
//!    it at some time.
//! 2. An image that is in use follows its VM into that VM's dedup domain. If VMs of different
//!    domains write to it, nobody may use it.
//! 3. An unused image keeps its last domain until it is modified.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub use rackferry_migrator_protocol::frame::DomainId;
use rackferry_model::{DedupDomain, DedupDomains};
use serde::{Deserialize, Serialize};

use crate::Moment;

/// The coordinator's table has a VM that a manager has brought within this.
const LISTED_WITHIN: Duration = Duration::from_secs(120);
/// The QEMU of a VM that has left the table ends within this.
const ENDS_WITHIN: Duration = Duration::from_secs(30);

/// A VM, as the coordinator's table knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Guest {
    pub name: String,
    /// Only a QEMU that a manager runs has a UUID.
    pub uuid: Option<String>,
}

impl Guest {
    pub fn own(name: &str) -> Self {
        Self { name: name.to_owned(), uuid: None }
    }

    pub fn foreign(name: &str, uuid: &str) -> Self {
        Self { name: name.to_owned(), uuid: Some(uuid.to_owned()) }
    }
}

/// What a host knows of the dedup domains of its VMs.
#[derive(Debug, Default)]
pub struct Tenants {
    /// The coordinator's table; none until it has come.
    pub table: Option<Arc<DedupDomains>>,
    /// The VMs whose last migration to or from this host had no dedup.
    pub off: BTreeSet<String>,
}

impl Tenants {
    /// The site separates no VMs.
    pub fn is_one(&self) -> bool {
        self.table.as_ref().is_some_and(|table| table.is_one)
    }

    /// The domain of a VM; none if it uses and offers nothing.
    pub fn of(&self, guest: &Guest) -> Option<DomainId> {
        let table = self.table.as_ref().filter(|_| !self.off.contains(&guest.name))?;
        match &guest.uuid {
            Some(uuid) => table.of_foreign(uuid).map(id),
            None => table.of_vm(&guest.name).map(id),
        }
    }

    /// The domain of what a VM has left behind, when it was in the domain `was`.
    pub fn of_remains(&self, vm: &str, was: Option<DomainId>) -> Option<DomainId> {
        match self.is_one() {
            _ if self.off.contains(vm) => None,
            true => Some(DomainId::SITE),
            false => was.filter(|domain| *domain != DomainId::SITE || planted!(RemainsStayInSite)),
        }
    }
}

/// The form of a dedup domain in digests and batches.
pub fn id(domain: DedupDomain) -> DomainId {
    if domain.is_site() { DomainId::SITE } else { DomainId::named(domain.as_str()) }
}

/// Who may use the blocks of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    Public,
    Domain(DomainId),
    Nobody,
}

/// A VM of this host that has an image open.
#[derive(Clone, Debug)]
pub struct User {
    pub guest: Guest,
    pub writes: bool,
}

/// What a host finds when it looks at an image.
#[derive(Clone, Copy, Debug)]
pub struct Look<'a> {
    pub users: &'a [User],
    /// The setting `scan.public_images` names the image.
    pub is_declared: bool,
    /// When the image was last written, if its storage says.
    pub modified: Option<SystemTime>,
    /// The time of day, to compare with `modified`.
    pub clock: SystemTime,
    pub now: Moment,
}

/// What a host stores about an image, for later agents too.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// The VM that the image follows, or has followed last.
    pub vm: String,
    domain: Option<[u8; 16]>,
    /// A VM could write to the image at some time.
    was_written: bool,
    /// Since when no VM of this host has used the image.
    unused: Option<SystemTime>,
}

/// What a running agent knows of an image's owner. Only the record is stored.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Owner {
    pub record: Record,
    /// When a source named the image's domain, until the table does.
    #[serde(skip)]
    arrived: Option<Moment>,
    /// When the table last named the image's domain.
    #[serde(skip)]
    listed: Option<Moment>,
}

impl From<Record> for Owner {
    fn from(record: Record) -> Self {
        Self { record, ..Self::default() }
    }
}

impl Owner {
    /// The owner of an image that was copied to this host. `is_disk`: the image is no base.
    pub fn of_copy(vm: String, domain: Option<DomainId>, is_disk: bool, now: Moment) -> Self {
        let record =
            Record { vm, domain: domain.map(|it| it.0), was_written: is_disk, unused: None };
        Self { record, arrived: Some(now), listed: None }
    }

    /// Takes in a look at the image, and says who may use its blocks now.
    pub fn audience(&mut self, tenants: &Tenants, look: Look<'_>) -> Audience {
        let domain = match self.followed(tenants, look.users) {
            Some(user) => self.domain_in_use(tenants, user, look),
            None => self.domain_unused(tenants, look),
        };
        if look.is_declared && (!self.record.was_written || planted!(WrittenIsPublic)) {
            return Audience::Public;
        }
        domain.map_or(Audience::Nobody, Audience::Domain)
    }

    fn last_domain(&self) -> Option<DomainId> {
        self.record.domain.map(DomainId)
    }

    /// The user whom the image follows: a writer, if there is one. Each reader of a base has all
    /// its contents, so any of their domains will do, and the image keeps the one that it has.
    fn followed<'a>(&self, tenants: &Tenants, users: &'a [User]) -> Option<&'a User> {
        users.iter().max_by_key(|user| {
            let domain = tenants.of(&user.guest);
            let is_same_vm = user.guest.name == self.record.vm;
            (user.writes, domain.is_some(), domain == self.last_domain(), is_same_vm)
        })
    }

    fn domain_in_use(
        &mut self,
        tenants: &Tenants,
        user: &User,
        look: Look<'_>,
    ) -> Option<DomainId> {
        if self.record.vm != user.guest.name {
            self.record.vm.clone_from(&user.guest.name);
            (self.arrived, self.listed) = (None, None);
        }
        self.record.unused = None;
        self.record.was_written |= user.writes;
        let is_of_all_writers = |domain: &DomainId| {
            look.users.iter().all(|it| !it.writes || tenants.of(&it.guest) == Some(*domain))
        };
        let domain = tenants.of(&user.guest).filter(is_of_all_writers);
        if let Some(domain) = domain {
            self.record.domain = Some(domain.0);
            (self.arrived, self.listed) = (None, Some(look.now));
        } else if self.arrived.is_some_and(|at| look.now < at.after(LISTED_WITHIN)) {
            return tenants.of_remains(&self.record.vm, self.last_domain());
        } else if self.listed.is_none_or(|at| look.now > at.after(ENDS_WITHIN)) {
            self.record.domain = None;
        }
        domain
    }

    /// On shared storage the image may be another tenant's by now, which only its time shows.
    fn domain_unused(&mut self, tenants: &Tenants, look: Look<'_>) -> Option<DomainId> {
        let since = *self.record.unused.get_or_insert(look.clock);
        let is_unchanged =
            look.modified.is_some_and(|at| at <= since) || planted!(ModifiedKeepsDomain);
        tenants.of_remains(&self.record.vm, self.last_domain().filter(|_| is_unchanged))
    }
}

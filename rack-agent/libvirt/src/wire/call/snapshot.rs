//! Procedures for what libvirt knows of a domain's snapshots. None of them changes an image.

use super::{Call, call, none, undefine_with};
use crate::wire::types::Domain;

/// The most that libvirt lists.
const SNAPSHOTS_MAX: usize = 16 << 10;

/// The names of up to `count` snapshots.
pub fn names(domain: &Domain, count: u32) -> Call<Vec<String>> {
    call("DomainSnapshotListNames", 188, domain.write().u32(count).u32(0), |r| {
        r.list(SNAPSHOTS_MAX, |r| r.string())
    })
}

/// What `virsh snapshot-create --redefine` takes.
pub fn xml(domain: &Domain, name: &str) -> Call<String> {
    const SECURE: u32 = 1;
    let arguments = none().string(name).fixed(&domain.write().finish()).u32(SECURE);
    call("DomainSnapshotGetXMLDesc", 186, arguments, |r| r.string())
}

/// As [`super::undefine`], which libvirt refuses while it knows snapshots. It forgets them.
pub fn undefine(domain: &Domain) -> Call<()> {
    const SNAPSHOTS_METADATA: u32 = 2;
    undefine_with(domain, SNAPSHOTS_METADATA)
}

//! Procedures for storage pools and their volumes.

use super::{Call, call, none, nothing};
use crate::wire::types::{Domain, Named};

/// A volume as libvirt names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    pool: String,
    name: String,
    key: String,
}

/// The pool of this name.
pub fn pool(name: &str) -> Call<Named> {
    call("StoragePoolLookupByName", 84, none().string(name), Named::read)
}

pub fn pool_xml(pool: &Named) -> Call<String> {
    call("StoragePoolGetXMLDesc", 88, pool.write().u32(0), |r| r.string())
}

/// Has libvirt list a pool's volumes anew.
pub fn refresh(pool: &Named) -> Call<()> {
    call("StoragePoolRefresh", 83, pool.write().u32(0), nothing)
}

/// The volume of this name in an active pool.
pub fn volume(pool: &Named, name: &str) -> Call<Volume> {
    call("StorageVolLookupByName", 95, pool.write().string(name), |r| {
        Ok(Volume { pool: r.string()?, name: r.string()?, key: r.string()? })
    })
}

/// Where a volume is.
pub fn volume_path(Volume { pool, name, key }: &Volume) -> Call<String> {
    call("StorageVolGetPath", 100, none().string(pool).string(name).string(key), |r| r.string())
}

/// The bytes that a running guest sees of a disk, which is named as `vda`.
pub fn capacity(domain: &Domain, disk: &str) -> Call<u64> {
    call("DomainGetBlockInfo", 194, domain.write().string(disk).u32(0), |r| {
        let [_allocated, capacity, _stored] = [r.u64()?, r.u64()?, r.u64()?];
        Ok(capacity)
    })
}

/// The XML that a domain has at its next start, without passwords.
pub fn next_xml(domain: &Domain) -> Call<String> {
    call("DomainGetXMLDesc", 14, domain.write().u32(2), |r| r.string())
}

//! Procedures for libvirt's secrets.

use super::{Call, call, none};
use crate::wire::error::WireError;
use crate::wire::xdr::Reader;

/// A secret as libvirt names it; this is not its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secret {
    uuid: [u8; 16],
    kind: i32,
    usage: String,
}

impl Secret {
    fn read(reader: &mut Reader<'_>) -> Result<Self, WireError> {
        Ok(Self { uuid: reader.fixed()?, kind: reader.i32()?, usage: reader.string()? })
    }
}

/// The secret of this UUID.
pub fn secret(uuid: [u8; 16]) -> Call<Secret> {
    call("SecretLookupByUUID", 141, none().fixed(&uuid), Secret::read)
}

/// The secret for an encrypted image that has this usage.
pub fn volume_secret(usage: &str) -> Call<Secret> {
    const VOLUME: i32 = 1;
    secret_by_usage(VOLUME, usage)
}

/// The secret for Ceph that has this usage.
pub fn ceph_secret(usage: &str) -> Call<Secret> {
    const CEPH: i32 = 2;
    secret_by_usage(CEPH, usage)
}

/// The secret for iSCSI that has this usage.
pub fn iscsi_secret(usage: &str) -> Call<Secret> {
    const ISCSI: i32 = 3;
    secret_by_usage(ISCSI, usage)
}

fn secret_by_usage(kind: i32, usage: &str) -> Call<Secret> {
    call("SecretLookupByUsage", 147, none().i32(kind).string(usage), Secret::read)
}

/// The value of a secret. libvirt refuses that of a private one.
pub fn secret_value(Secret { uuid, kind, usage }: &Secret) -> Call<Vec<u8>> {
    let arguments = none().fixed(uuid).i32(*kind).string(usage).u32(0);
    call("SecretGetValue", 145, arguments, |r| r.bytes().map(<[u8]>::to_vec))
}

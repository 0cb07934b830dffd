//! Procedures for libvirt's secrets.

use super::{Call, call, none};
use crate::wire::error::{Fault, WireError};
use crate::wire::xdr::Reader;

// What a secret is for, by libvirt's `virSecretUsageType`.
const ANY: i32 = 0;
const VOLUME: i32 = 1;
const CEPH: i32 = 2;
const ISCSI: i32 = 3;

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

    /// Fails where libvirt would not log in to a server with it, as with an image's passphrase.
    pub fn for_login(self, protocol: &str) -> Result<Self, Fault> {
        let (kind, name) = if protocol == "rbd" { (CEPH, "ceph") } else { (ISCSI, "iscsi") };
        if [ANY, kind].contains(&self.kind) {
            return Ok(self);
        }
        let message = format!("the secret for {} is not of the usage type {name}", self.usage);
        Err(Fault { code: Fault::NO_SECRET, message })
    }
}

/// The secret of this UUID.
pub fn secret(uuid: [u8; 16]) -> Call<Secret> {
    call("SecretLookupByUUID", 141, none().fixed(&uuid), Secret::read)
}

/// The secret for an encrypted image that has this usage.
pub fn volume_secret(usage: &str) -> Call<Secret> {
    secret_by_usage(VOLUME, usage)
}

/// The secret for Ceph that has this usage.
pub fn ceph_secret(usage: &str) -> Call<Secret> {
    secret_by_usage(CEPH, usage)
}

/// The secret for iSCSI that has this usage.
pub fn iscsi_secret(usage: &str) -> Call<Secret> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_gets_only_a_secret_of_its_own_kind() {
        const TPM: i32 = 5;
        for (protocol, expected) in [("rbd", [ANY, CEPH]), ("iscsi", [ANY, ISCSI])] {
            let is_given = |&kind: &i32| {
                Secret { uuid: [0; 16], kind, usage: String::new() }.for_login(protocol).is_ok()
            };
            let given =
                Vec::from_iter([ANY, VOLUME, CEPH, ISCSI, TPM].into_iter().filter(is_given));
            assert_eq!(given, expected, "{protocol}");
        }
    }
}

//! Which domain a VM is. libvirt is always asked by UUID: a name may be another domain's by now.

use anyhow::Result;
use rackferry_libvirt::wire::Domain;
use rackferry_model::name::{is_written_name, made_up_end};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::VmDir;
use crate::host::note::{Note, kinds};

const NOTE: Note<Saved> = Note::json(&kinds::DOMAIN);
/// Characters of a domain's name that a made-up name of its VM keeps.
const KEPT: usize = 40;

/// A domain as it is saved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    name: String,
    uuid: String,
}

impl Saved {
    pub fn of(domain: &Domain) -> Self {
        Self { name: domain.name.clone(), uuid: uuid(domain) }
    }

    pub fn domain(&self) -> Result<Domain> {
        Ok(Domain::new(self.name.clone(), Uuid::parse_str(&self.uuid)?.into_bytes()))
    }
}

/// A domain's UUID as libvirt writes it.
#[must_use]
pub fn uuid(domain: &Domain) -> String {
    Uuid::from_bytes(domain.uuid).to_string()
}

/// The name of a domain's VM: its own, if VMs can have that. Else its letters and digits, and eight
/// digits made of its UUID.
#[must_use]
pub fn vm_name(domain: &Domain) -> String {
    if is_written_name(&domain.name) {
        return domain.name.clone();
    }
    let words = domain.name.split(|c: char| !c.is_ascii_alphanumeric());
    let mut name = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    name.truncate(KEPT);
    let name = if name.is_empty() { "domain" } else { name.trim_end_matches('-') };
    format!("{name}{}", made_up_end(u128::from_be_bytes(domain.uuid)))
}

/// The domain that is saved in a VM's folder. Agents of earlier versions have saved none.
pub fn read(dir: &VmDir) -> Result<Option<Domain>> {
    NOTE.at(dir).read()?.as_ref().map(Saved::domain).transpose()
}

/// Saves which domain a VM is.
pub async fn write(dir: &VmDir, domain: &Domain) -> Result<()> {
    Ok(NOTE.at(dir).save(&Saved::of(domain)).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_domain_has_a_name_that_vms_can_have() {
        let name = |name: &str, last: u128| {
            vm_name(&Domain::new(name.to_owned(), u128::to_be_bytes(0xc0ffee_u128 << 104 | last)))
        };
        assert_eq!(name("Web_1.example", 1), "Web_1.example");
        assert_eq!(name("Windows 11 (Büro)", 1), "Windows-11-B-ro-c0ffee01");
        assert_eq!(name("服务器", 2), "domain-c0ffee02");
        for odd in ["-rf", ".hidden", "a\u{1b}[2J", &"long-".repeat(50), " "] {
            assert!(is_written_name(&name(odd, 1)), "{odd:?}");
            assert_ne!(name(odd, 1), name(odd, 2));
        }
    }
}

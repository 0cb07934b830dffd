//! Which domain an XML describes, as which user it runs, and where it keeps its UEFI variables.

use std::path::PathBuf;

use quick_xml::DeError;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::wire::Domain;

#[derive(Deserialize)]
struct Head {
    name: String,
    uuid: String,
    os: Option<Os>,
    #[serde(default)]
    seclabel: Vec<Seclabel>,
}

#[derive(Deserialize)]
struct Seclabel {
    #[serde(rename = "@type", default)]
    kind: String,
    #[serde(rename = "@model", default)]
    model: String,
    label: Option<String>,
}

#[derive(Deserialize)]
struct Os {
    #[serde(rename = "@firmware")]
    firmware: Option<String>,
    loader: Option<IgnoredAny>,
    nvram: Option<Nvram>,
}

/// A path as text, or in an element of its own.
#[derive(Deserialize)]
struct Nvram {
    #[serde(rename = "$text")]
    path: Option<PathBuf>,
    source: Option<Source>,
}

#[derive(Deserialize)]
struct Source {
    #[serde(rename = "@file")]
    file: Option<PathBuf>,
}

/// The domain of an XML that libvirt has written.
pub fn domain(xml: &str) -> Result<Domain, DeError> {
    let Head { name, uuid, .. } = quick_xml::de::from_str(xml)?;
    let number = u128::from_str_radix(&uuid.replace('-', ""), 16);
    let number = number.map_err(|_| DeError::Custom(format!("{uuid:?} is no UUID")))?;
    Ok(Domain::new(name, number.to_be_bytes()))
}

/// The user of a domain that does not run as libvirt's usual one: a name, or a number, which may
/// follow a `+`.
#[must_use]
pub fn user(xml: &str) -> Option<String> {
    user_and_group(xml).map(|(user, _)| user)
}

/// The domain's [`user`] with its group, which is written in the same way.
#[must_use]
pub fn user_and_group(xml: &str) -> Option<(String, String)> {
    labelled(xml, &["static"])
}

/// The user and group in the live XML of a running domain, also if libvirt has chosen them.
#[must_use]
pub fn running_user_and_group(xml: &str) -> Option<(String, String)> {
    labelled(xml, &["static", "dynamic"])
}

fn labelled(xml: &str, kinds: &[&str]) -> Option<(String, String)> {
    let mut labels = quick_xml::de::from_str::<Head>(xml).ok()?.seclabel.into_iter();
    let label = labels.find(|one| kinds.contains(&&*one.kind) && one.model == "dac")?.label?;
    label.split_once(':').map(|(user, group)| (user.to_owned(), group.to_owned()))
}

/// Whether a domain has other firmware than QEMU's own, and so may have variables.
#[must_use]
pub fn has_firmware(xml: &str) -> bool {
    let os = quick_xml::de::from_str::<Head>(xml).ok().and_then(|head| head.os);
    os.is_some_and(|os| os.firmware.is_some() || os.loader.is_some())
}

/// The file of a domain's UEFI variables, if it has one.
#[must_use]
pub fn nvram(xml: &str) -> Option<PathBuf> {
    let Nvram { path, source } = quick_xml::de::from_str::<Head>(xml).ok()?.os?.nvram?;
    path.or_else(|| source?.file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn xml(os: &str) -> String {
        let uuid = "00000000-0000-0000-0000-0000000001ff";
        format!("<domain><name>R&amp;D 1</name><uuid>{uuid}</uuid><os>{os}</os></domain>")
    }

    #[test]
    fn a_domain_is_known_by_name_and_uuid() {
        let expected = Domain::new("R&D 1".to_owned(), 0x1ff_u128.to_be_bytes());
        assert_eq!(domain(&xml("")).unwrap(), expected);
        assert!(domain(&xml("").replace("1ff", "xyz")).is_err());
    }

    #[test]
    fn variables_are_found_in_both_forms() {
        let as_text = "<nvram template='/t'>/a</nvram>";
        for os in [as_text, "<nvram type='file'><source file='/a'/></nvram>"] {
            assert_eq!(nvram(&xml(os)), Some("/a".into()), "{os}");
        }
        assert_eq!(nvram(&xml("<nvram type='network'><source name='a'/></nvram>")), None);
        assert_eq!(nvram(&xml("")), None);
    }
}

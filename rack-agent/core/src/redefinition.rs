//! Which changes of a definition an agent has overwritten, by the versions of libvirt's file that it
//! has seen meanwhile (decision 192).

use std::time::SystemTime;

/// Is kept in place of a version that was replaced before it could be read.
pub const UNREAD: &str = "<!-- This change was replaced before it could be saved. Ask who has changed \
                      the domain at the time of this file, and repeat that change. -->\n";

/// One file of a definition.
#[derive(Clone, Debug)]
pub struct Version {
    /// The file's inode and time. Two files that follow each other never have the same inode.
    pub id: (u64, SystemTime),
    /// The definition without any bar.
    pub xml: String,
}

/// The changes that a definition has had, and has not any more. `versions` are what its file was
/// when the watch began, just after each of its replacements, and at the end.
pub fn overwritten(versions: &[Option<Version>]) -> Vec<String> {
    let [first, replacements @ .., last] = versions else { return Vec::new() };
    let is_known = |xml: &String| [first, last].into_iter().flatten().any(|it| it.xml == *xml);
    let mut lost = Vec::from_iter(replacements.iter().flatten().map(|it| it.xml.clone()));
    lost.retain(|xml| !is_known(xml));
    // A look that comes too late finds the next file, or none.
    let ids = Vec::from_iter(replacements.iter().map(|it| it.as_ref().map(|it| it.id)));
    let is_late = ids.contains(&None) || ids.windows(2).any(|pair| pair[0] == pair[1]);
    if is_late && !planted!(LateLookTrusted) {
        lost.push(UNREAD.to_owned());
    }
    lost
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_that_is_gone_is_kept() {
        // A version is its inode and its text; `--` is no file.
        for (case, versions, expected) in [
            ("a bar alone", "1a 2a 2a", vec![]),
            ("a bar that libvirt writes in its own way", "1a 2A 2A", vec![]),
            ("two bars", "1a 2a 3a 3a", vec![]),
            ("a change before the reading", "1a 2b 3b 3b", vec![]),
            ("a change after the bar", "1a 2a 3b 3b", vec![]),
            ("a removal alone", "1a --", vec![]),
            ("a change under the bar", "1a 2b 3a 3a", vec!["b"]),
            ("a change before the removal", "1a 2b --", vec!["b"]),
            ("a late look", "1a 3a 3a 3a", vec![UNREAD]),
            ("a look after the removal", "1a -- --", vec![UNREAD]),
        ] {
            let version = |text: &str| {
                let id = (text[..1].parse().ok()?, SystemTime::UNIX_EPOCH);
                Some(Version { id, xml: text[1..].to_owned() })
            };
            let versions = Vec::from_iter(versions.split(' ').map(version));
            assert_eq!(overwritten(&versions), expected, "{case}");
        }
    }
}

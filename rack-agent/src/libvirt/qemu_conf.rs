//! Settings of libvirt's QEMU driver that its API does not report.

use std::fs;

pub const PATH: &str = "/etc/libvirt/qemu.conf";

/// Whether a setting has this value. Not if the file cannot be read: then libvirt has its defaults.
#[must_use]
pub fn has(key: &str, value: &str) -> bool {
    fs::read_to_string(PATH).is_ok_and(|settings| sets(&settings, key, value))
}

/// Whether libvirt gives the files of this domain to QEMU's user while it runs.
#[must_use]
pub fn changes_owners(xml: &str) -> bool {
    let opts_out = xml.contains("relabel='no'") || xml.contains("<seclabel type='none'");
    !opts_out && !has("dynamic_ownership", "0")
}

#[must_use]
pub fn has_lock_manager() -> bool {
    ["\"lockd\"", "'lockd'", "\"sanlock\"", "'sanlock'"].iter().any(|it| has("lock_manager", it))
}

fn sets(settings: &str, key: &str, value: &str) -> bool {
    let mut pairs = settings.lines().filter_map(|line| line.split('#').next()?.split_once('='));
    pairs.any(|pair| (pair.0.trim(), pair.1.trim()) == (key, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_set_nothing() {
        let forces = |settings| sets(settings, "migrate_tls_force", "1");
        assert!(forces("user = 'a'\n migrate_tls_force=1 # always\n"));
        assert!(!forces("#migrate_tls_force = 1\nmigrate_tls_force = 0\n"));
    }
}

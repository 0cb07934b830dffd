//! Changes of a domain's spec that give it no new resource of a host. They need no approval: the
//! policy of a target and its free memory still apply.

use rackferry_model::control::SpecText;
use toml::{Table, Value};

/// Whether a domain with the reported spec can reach nothing on a host that it could not with the
/// registered one. Keys that this version does not know must be equal.
pub(super) fn are_no_more(registered: &SpecText, reported: &SpecText) -> bool {
    let read = |spec: &SpecText| spec.is_domain().then(|| spec.as_str().parse::<Table>().ok())?;
    let (Some(then), Some(now)) = (read(registered), read(reported)) else { return false };
    let is_domain = then.get("libvirt") == Some(&Value::Boolean(true));
    is_domain
        && then.keys().chain(now.keys()).all(|key| {
            let then = then.get(key);
            let now = now.get(key);
            match key.as_str() {
                "memory" | "cpus" => true,
                "boot" => now.is_none() || then == now,
                "disk" | "device" => are_among(now, then),
                _ => then == now,
            }
        })
}

/// Whether each disk or device is one of these, and no two are the same one.
fn are_among(some: Option<&Value>, all: Option<&Value>) -> bool {
    let Some(some) = some else { return true };
    let (Some(some), Some(all)) = (some.as_array(), all.and_then(Value::as_array)) else {
        return false;
    };
    let mut left: Vec<&Value> = all.iter().collect();
    some.iter().all(|one| {
        let equal = left.iter().position(|then| *then == one);
        let found = equal.or_else(|| left.iter().position(|then| read_only(then) == *one));
        found.map(|at| left.swap_remove(at)).is_some()
    })
}

/// The same disk, without the right to write.
fn read_only(disk: &Value) -> Value {
    let mut disk = disk.clone();
    if let Some(readonly) = disk.get_mut("readonly") {
        *readonly = Value::Boolean(true);
    }
    disk
}

#[cfg(test)]
mod tests {
    use super::*;

    const ISO: &str = "[[disk]]\npath = '/srv/a.iso'\nformat = 'raw'\nreadonly = true\n";
    const IMAGE: &str = "[[disk]]\npath = '/srv/a.img'\nformat = 'raw'\nreadonly = false\n";
    const FUNCTION: &str = "[[device]]\nkind = 'fast'\n";
    const KERNEL: &str = "[boot]\nkernel = '/srv/k'\n";

    fn spec() -> String {
        format!(
            "name = 'web'\nmemory = '1GiB'\ncpus = 1\nlibvirt = true\nextra_args = ['-sandbox', 'on']\n\
             [qemu]\nbinary = '/usr/bin/kvm'\n{KERNEL}{ISO}{IMAGE}{FUNCTION}"
        )
    }

    fn is_free(from: &str, to: &str) -> bool {
        assert!(spec().contains(from), "{from}");
        are_no_more(&spec().into(), &spec().replace(from, to).into())
    }

    #[test]
    fn memory_cpus_and_what_is_given_up_need_no_approval() {
        let (disks, swapped) = (format!("{ISO}{IMAGE}"), format!("{IMAGE}{ISO}"));
        for (from, to) in [
            ("1GiB", "2GiB"),
            ("cpus = 1", "cpus = 8"),
            (ISO, ""),
            (&disks, ""),
            (&disks, &swapped),
            ("readonly = false", "readonly = true"),
            (FUNCTION, ""),
            (KERNEL, ""),
        ] {
            assert!(is_free(from, to), "{from} -> {to}");
        }
    }

    #[test]
    fn everything_else_does() {
        for (from, to) in [
            ("a.iso", "b.iso"),
            ("readonly = true", "readonly = false"),
            ("'raw'", "'qcow2'"),
            (FUNCTION, &FUNCTION.repeat(2) as &str),
            ("/usr/bin/kvm", "/tmp/kvm"),
            ("/srv/k", "/etc/shadow"),
            ("extra_args = ['-sandbox', 'on']\n", ""),
            ("cpus = 1", "cpus = 1\nof_a_later_version = 1"),
            ("libvirt = true\n", ""),
            ("cpus = 1", "cpus = "),
        ] {
            assert!(!is_free(from, to), "{from} -> {to}");
        }
    }

    #[test]
    fn an_agents_own_vm_is_compared_whole() {
        let own =
            |memory| format!("memory = '{memory}'\nnote = \'\'\'\nlibvirt = true\n\'\'\'").into();
        assert!(!are_no_more(&own("1GiB"), &own("2GiB")));
    }
}

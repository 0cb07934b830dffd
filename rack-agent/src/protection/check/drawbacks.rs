//! What protection takes from a domain and from its backup's host. These are limits of QEMU and
//! libvirt (decision 123), so `check --protect` names them with their work-arounds.

use rackferry_proto::v1::{Finding, FindingCode};

use crate::migration::preflight::warns;

struct Drawback {
    /// A part of the XML of the domains that have it, as libvirt writes it.
    sign: &'static str,
    code: FindingCode,
    cause: &'static str,
    fix: &'static str,
}

const EVERY_DOMAIN: &str = "<domain ";
const DRAWBACKS: [Drawback; 4] = [
    Drawback {
        sign: " discard='unmap'",
        code: FindingCode::File,
        cause: "while it is protected, QEMU ignores discards (fstrim) and stores zeros in raw images, \
                so its thin disks and their copies can grow to their full size",
        fix: "keep room for that; to free space, unprotect it, run fstrim in the guest, and protect \
              it again",
    },
    Drawback {
        sign: " name='org.qemu.guest_agent.0'",
        code: FindingCode::VmState,
        cause: "libvirt refuses calls to its guest agent during each checkpoint (\"domain is not \
                running\"), and a refused virsh domfsthaw leaves its file systems frozen",
        fix: "have backup scripts repeat domfsfreeze and domfsthaw after that error",
    },
    Drawback {
        sign: EVERY_DOMAIN,
        code: FindingCode::VmState,
        cause: "during each checkpoint libvirt shows it as paused, refuses virsh shutdown and virsh \
                reboot, and may ignore virsh suspend",
        fix: "repeat a refused command; after virsh suspend, check that virsh domstate --reason \
              shows paused (user)",
    },
    Drawback {
        sign: EVERY_DOMAIN,
        code: FindingCode::VmState,
        cause: "on the backup's host, libvirt waits 30 s for each backup when it is asked for \
                statistics, so virsh domstats and monitoring tools stall there",
        fix: "use virsh domstats --nowait, and have monitoring tools set that flag or skip paused \
              domains",
    },
];

/// By a domain's XML. The spec of an agent's own VM has none of the signs.
pub fn of(description: &str) -> Vec<Finding> {
    let found = DRAWBACKS.iter().filter(|it| description.contains(it.sign));
    found.map(|it| warns(it.code, it.cause, it.fix)).collect()
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::Severity;

    use super::*;

    #[test]
    fn a_domain_is_warned_of_what_applies_to_it() {
        const WORDS: [&str; 4] = ["fstrim", "domfsthaw", "virsh shutdown", "domstats"];
        for (devices, expected) in [
            ("<disk><driver name='qemu' type='raw' discard='ignore'/></disk>", [0, 0, 1, 1]),
            ("<disk><driver name='qemu' type='qcow2' discard='unmap'/></disk>", [1, 0, 1, 1]),
            (
                "<channel><target type='virtio' name='org.qemu.guest_agent.0'/></channel>",
                [0, 1, 1, 1],
            ),
        ] {
            let found = of(&format!("<domain type='kvm'><devices>{devices}</devices></domain>"));
            let count = |word| found.iter().filter(|it| it.cause.contains(word)).count();
            assert_eq!(WORDS.map(count), expected, "{devices}");
            assert!(found.iter().all(|it| it.severity() == Severity::Warns));
        }
    }
}

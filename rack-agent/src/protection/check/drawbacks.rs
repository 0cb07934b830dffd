//! What protection takes from a domain and from its backup's host. These are limits of QEMU and
//! libvirt (decision 123), so `check --protect` names them with their work-arounds.

use rackferry_migrator::qmp::QemuVersion;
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
/// Of a QEMU that the agent cannot keep from opening a raw image anew (decision 95).
const ABORT: Drawback = Drawback {
    sign: EVERY_DOMAIN,
    code: FindingCode::File,
    cause: "its QEMU before 9.0 crashes if the pair ends while a raw image has another owner or \
            name, as after a failed start on another host",
    fix: "use QEMU 9.0 or later, or qcow2 images; until then, leave its images alone, and do not \
          try to start it elsewhere",
};

/// By a domain's XML. The spec of an agent's own VM has none of the signs.
pub fn of(description: &str, qemu: QemuVersion) -> Vec<Finding> {
    let mut disks = description.split("<disk ").filter_map(|it| it.split_once("</disk>"));
    let has_raw = disks.any(|(disk, _)| {
        disk.contains("<driver name='qemu' type='raw'") && !disk.contains("<readonly/>")
    });
    let may_abort = has_raw && !qemu.can_filter_mirrors(description.contains("<iothreads>"));
    let all = DRAWBACKS.iter().chain(may_abort.then_some(&ABORT));
    let found = all.filter(|it| description.contains(it.sign));
    found.map(|it| warns(it.code, it.cause, it.fix)).collect()
}

#[cfg(test)]
mod tests {
    use rackferry_proto::v1::Severity;

    use super::*;

    fn qemu(major: u32) -> QemuVersion {
        QemuVersion { major, minor: 0, micro: 0 }
    }

    #[test]
    fn only_a_written_raw_image_that_gets_no_filter_is_said_to_crash() {
        let threads = "<iothreads>1</iothreads>";
        for (major, threads, format, access, crashes) in [
            (7, threads, "raw", "", true),
            (7, "", "raw", "", false),
            (8, "", "raw", "", true),
            (9, threads, "raw", "", false),
            (8, "", "qcow2", "", false),
            (8, "", "raw", "<readonly/>", false),
        ] {
            let disk =
                format!("<disk type='file'><driver name='qemu' type='{format}'/>{access}</disk>");
            let xml = format!("<domain type='kvm'>{threads}<devices>{disk}</devices></domain>");
            let is_warned = of(&xml, qemu(major)).iter().any(|it| it.cause.contains("crashes"));
            assert_eq!(is_warned, crashes, "{major} {xml}");
        }
    }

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
            let xml = format!("<domain type='kvm'><devices>{devices}</devices></domain>");
            let found = of(&xml, qemu(7));
            let count = |word| found.iter().filter(|it| it.cause.contains(word)).count();
            assert_eq!(WORDS.map(count), expected, "{devices}");
            assert!(found.iter().all(|it| it.severity() == Severity::Warns));
        }
    }
}

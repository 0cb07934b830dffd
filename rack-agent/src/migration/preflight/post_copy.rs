//! What keeps a VM from post-copy. It then moves by pre-copy alone.

use std::fs::{self, File};

use crate::host::process::{Arguments, Process};
use crate::vm::Vm;

/// Parts of QEMU's arguments with which guest memory is pinned, or used by other processes. Those
/// would not wait for a missing page.
const BYPASSES: [(&str, &str); 5] = [
    ("vfio-", "it has a device of its host"),
    ("vhost-vdpa", "it has a vDPA device"),
    ("vhost-user", "it has a vhost-user device"),
    ("mem-lock=on", "its memory is locked"),
    ("virtio-mem", "it has a virtio-mem device"),
];

/// Only the target's QEMU has hot-plugged devices among its arguments, so both hosts ask.
pub fn vm_obstacle(vm: &Vm) -> Option<&'static str> {
    // Also those that are detached for the move: the target attaches others as soon as the VM runs.
    if !vm.spec().device_kinds().is_empty() {
        return Some(BYPASSES[0].1);
    }
    let process = vm.process().filter(|_| vm.memory().is_some());
    match process.and_then(|it| Process::of(it.id().pid).arguments().ok()) {
        Some(arguments) => bypass(&arguments),
        None => Some("its agent cannot read its memory"),
    }
}

fn bypass(arguments: &Arguments) -> Option<&'static str> {
    ["device", "netdev", "blockdev", "overcommit"]
        .into_iter()
        .flat_map(|option| arguments.values(option))
        .find_map(|value| BYPASSES.iter().find(|(part, _)| value.contains(part)))
        .map(|(_, why)| *why)
}

/// `xml` is that of a domain, or empty.
pub fn target_obstacle(xml: &str) -> Option<&'static str> {
    // A kernel without a feature has no file for it.
    let has = |path: &str, text: &str| fs::read_to_string(path).is_ok_and(|it| it.contains(text));
    let is_confined = || {
        has("/sys/kernel/security/apparmor/profiles", "libvirtd (enforce)")
            || has("/sys/fs/selinux/enforce", "1")
    };
    if !cfg!(target_arch = "x86_64") || File::open("/dev/userfaultfd").is_err() {
        Some(
            "the agent cannot use /dev/userfaultfd; run it as root on x86-64, with Linux 6.1 or later",
        )
    } else if has("/proc/sys/kernel/yama/ptrace_scope", "3") {
        Some("the host forbids ptrace; boot it with sysctl kernel.yama.ptrace_scope=2")
    } else if !xml.is_empty() && is_confined() && has("/proc/sys/vm/unprivileged_userfaultfd", "0")
    {
        Some(
            "AppArmor or SELinux may deny QEMU a userfaultfd; sysctl vm.unprivileged_userfaultfd=1",
        )
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_and_locks_count_but_names_do_not() {
        let found = |line: &str| bypass(&line.split(' ').collect());
        assert_eq!(found("qemu -name vhost-user -overcommit mem-lock=off"), None);
        assert_eq!(found("qemu -S -overcommit mem-lock=on"), Some("its memory is locked"));
        assert!(found(r#"qemu -netdev {"type":"vhost-user"}"#).is_some());
    }
}

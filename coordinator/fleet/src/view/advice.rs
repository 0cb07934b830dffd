//! Advice on problems: existing commands with their arguments and hosts.
//!
//! Followed as it stands, no advice ends the only copy, removes the last definition or a disk, or
//! starts a second copy. Where that depends on something that only a person can see, the advice
//! says so first. A copy may run again by the time that the advice is followed, so a command that
//! removes remains has `--unless-running`.

use rackferry_model::{HostName, VmName, name::made_up_end};

/// What a VM is, as far as its commands differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An agent's own or attached VM.
    Own,
    /// A domain of libvirt.
    Domain {
        /// The UUIDs of its copies are known to be equal.
        is_certain: bool,
    },
}

/// What comes first if two domains are only known to have one name.
fn identity(vm: &VmName, is_certain: bool) -> String {
    if is_certain {
        return String::new();
    }
    format!(
        "first compare virsh domuuid {vm} on both hosts: if they differ, these are two domains; keep both, and rename \
         one. Otherwise: "
    )
}

/// Adds how `virsh` knows a domain whose name its agent has made up.
pub(crate) fn add_uuid(fix: &mut String, vm: &VmName, uuid: Option<&String>) {
    let Some(uuid) = uuid else { return };
    let bits = u128::from_str_radix(&uuid.replace('-', ""), 16);
    if bits.is_ok_and(|bits| vm.as_str().ends_with(&made_up_end(bits))) {
        *fix += &format!(" (in virsh, use its UUID for {vm}: {uuid})");
    }
}

/// The command that removes a copy which does not run. Its agent demands `--force` while it counts
/// the copy to a migration, which it may do long after that has ended.
pub(crate) fn destroy(vm: &VmName, is_marked: bool) -> String {
    let force = if is_marked { " --force" } else { "" };
    format!("rackferry-agent vm destroy {vm}{force} --unless-running")
}

/// Two copies that both run, of which one must go.
pub(crate) fn two_copies(vm: &VmName, first: &HostName, second: &HostName, kind: Kind) -> String {
    match kind {
        Kind::Own => format!(
            "compare the copies on {first} and {second}: rackferry-agent vm list; if both run and are the same VM, keep \
             the one that its users reach, and end the other, on its host: rackferry-agent vm destroy {vm} (--force if \
             it takes part in a migration)"
        ),
        Kind::Domain { is_certain } => format!(
            "{}compare the copies on {first} and {second}; if both run, keep the one that its users reach, and end the \
             other, on its host: virsh autostart --disable {vm}, then virsh destroy {vm}",
            identity(vm, is_certain)
        ),
    }
}

/// The source's copy runs again after the VM has run on its target. `lacks_pages`: the target's copy
/// can never be complete.
pub(crate) fn resumed_source(
    vm: &VmName,
    [source, target]: [&HostName; 2],
    kind: Kind,
    lacks_pages: bool,
) -> String {
    let (save, end, start) = match kind {
        Kind::Own => (
            format!("rackferry vm spec {vm} > spec.toml"),
            format!("rackferry-agent vm destroy --force {vm}"),
            "rackferry-agent vm start spec.toml".to_owned(),
        ),
        Kind::Domain { .. } => (
            format!("virsh dumpxml --inactive --security-info {vm} > {vm}.xml"),
            format!("virsh destroy {vm}"),
            format!("virsh start {vm} (if it is transient: virsh create {vm}.xml)"),
        ),
    };
    let (first, autostart) = match kind {
        Kind::Own => Default::default(),
        Kind::Domain { is_certain } => {
            (identity(vm, is_certain), format!("virsh autostart --disable {vm}, then "))
        }
    };
    let why = if lacks_pages {
        format!("The copy on {target} can never get its missing pages, so")
    } else {
        "If both copies have written to the same disk,".to_owned()
    };
    format!(
        "{first}end the copy on {source}, even if its users reach it, for it is older than what the VM has written on \
         {target}; there: {autostart}{end}. {why} end both and boot from the disks; on {target}: {save}, then {end}, then \
         {start}; then check its file systems"
    )
}

/// A copy runs, and it is not known what the other one does.
pub(crate) fn other_unknown(runs: &HostName, other: &HostName) -> String {
    format!(
        "do not end it on {runs}: it may be the only copy. Wait until {other} reports its copy; there: journalctl -u \
         rackferry-agent"
    )
}

/// The source runs a VM, or has run it, since its target has loaded it.
pub(crate) fn old_target(vm: &VmName, source: &HostName, target: &HostName) -> String {
    format!(
        "leave it as it is on {source}, and remove the paused copy, whose memory is older than the disks; on {target}: \
         rackferry-agent vm destroy --force {vm} --unless-running"
    )
}

/// The target runs a VM before the commit, and its source does not.
pub(crate) fn early_target(vm: &VmName, source: &HostName, target: &HostName) -> String {
    format!(
        "do not end it on {target}: it is the only copy that runs. There: systemctl restart rackferry-agent; then remove \
         what is left on {source}: rackferry-agent vm destroy --force {vm} --unless-running"
    )
}

/// The source has died after the commit, perhaps after it ran again.
pub(crate) fn died_source(vm: &VmName, source: &HostName, target: &HostName) -> String {
    format!(
        "do not start it yet, and look at {target} first, because its last report may be outdated. Unless it runs, you \
         can start it on {source} from its disks, but first remove the paused copy; on {target}: rackferry-agent vm \
         destroy --force {vm} --unless-running. Only if you know that it has not run on {source} since its pause can it \
         continue on {target} instead: rackferry-agent vm destroy --force {vm} --unless-running on {source}"
    )
}

/// As [`died_source`], if the VM runs on a third host, as after `virsh migrate`.
pub(crate) fn gone_on(vm: &VmName, there: &HostName, target: &HostName) -> String {
    format!(
        "do not resume or start it: it runs on {there}, so the paused copy is outdated. Remove that; on {target}: \
         rackferry-agent vm destroy --force {vm} --unless-running"
    )
}

/// Two domains of one name.
pub(crate) fn rename(vm: &VmName, first: &HostName, second: &HostName) -> String {
    format!(
        "the domains on {first} and {second} are different ones: keep both, and rename one while it is shut off: virsh \
         domrename {vm} NEW-NAME"
    )
}

/// A QEMU that Rackferry does not know.
pub(crate) fn unmanaged() -> String {
    "move it by other means, or have its host's agent manage it: libvirt.domains in agent.toml; its log says what is in \
     the way".to_owned()
}

/// A QEMU that Rackferry does not know, with the name of a VM of another host.
pub(crate) fn unmanaged_copy(
    vm: &VmName,
    owner: &HostName,
    host: &HostName,
    is_certain: bool,
    both_run: bool,
) -> String {
    let first = if is_certain {
        ""
    } else {
        "first compare the UUIDs and disks of both: if they differ, these are two VMs; keep both, and rename one. Otherwise: "
    };
    if both_run {
        format!(
            "{first}keep the copy that its users reach, on {owner} or on {host}, and end the other; a domain with virsh \
             autostart --disable {vm}, then virsh destroy {vm}"
        )
    } else {
        format!(
            "{first}do not end it: it may be the only copy; and do not start it on {owner}. To see why the agent of {host} \
             does not manage it, there: journalctl -u rackferry-agent"
        )
    }
}

/// A domain that is shut off, and is nowhere else as far as agents report.
pub(crate) fn shut_off() -> String {
    "if it is to move and runs on no other host, start it: it moves like any domain that runs. Keep it defined here until then: \
     libvirt deletes the state of a TPM with the definition, also in virsh migrate --offline".to_owned()
}

/// A domain that is shut off on several hosts.
pub(crate) fn two_definitions(vm: &VmName) -> String {
    format!(
        "start it on one host only, the one where it ran last: that has its latest disks. On the others: virsh autostart \
         --disable {vm}; once it runs: rackferry doctor"
    )
}

/// A definition of a domain that runs elsewhere.
pub(crate) fn left_definition(
    vm: &VmName,
    runs: &HostName,
    host: &HostName,
    is_certain: bool,
) -> String {
    format!(
        "{}do not start it on {host}; there: virsh autostart --disable {vm}. If virsh dominfo {vm} on {runs} says \
         \"Persistent: yes\" and not \"shut off\", on {host}: virsh undefine --keep-nvram {vm} (with a TPM also \
         --keep-tpm, with snapshots also --snapshots-metadata); leave its disks, which may be in use",
        identity(vm, is_certain)
    )
}

/// A definition of a domain whose owner is not known to run it.
pub(crate) fn spare_definition(vm: &VmName, owner: &HostName, host: &HostName) -> String {
    format!(
        "keep it until the domain runs on {owner}: it may be the only definition. Do not start it on {host}; there: virsh \
         autostart --disable {vm}"
    )
}

/// The source of a domain that died on its target.
pub(crate) fn lost_domain(vm: &VmName, source: &HostName, target: &HostName) -> String {
    format!(
        "do not resume or start it on {source}. Unless it runs, start it on {target}, which has its latest disks: virsh \
         start {vm}; if it is not defined there, first take its definition from {source}: virsh dumpxml --inactive \
         --security-info {vm}, and on {target}: virsh define. The copy on {source} is removed when it runs. A domain \
         with UEFI that has never run on {target} needs the file of its variables from {source} before that start, \
         because that file may be newer"
    )
}

/// What is left of a domain that is not on record, and whose migration may not be either.
pub(crate) fn unrecorded_domain(vm: &VmName, host: &HostName) -> String {
    format!(
        "do not resume it. Unless it runs there by now, keep its definition and remove this copy; on {host}: virsh \
         dumpxml --inactive --security-info {vm}, then rackferry-agent vm destroy --force {vm} --unless-running. If the \
         domain runs on no host, remove all its copies so, then start it on one host, where it ran last: virsh start {vm}"
    )
}

/// A source whose agent was told to remove a domain, and has not.
pub(crate) fn not_released(vm: &VmName, host: &HostName) -> String {
    format!(
        "do not start it on {host}. Its agent removes the definition as soon as libvirt lets it; to see why that fails, \
         there: journalctl -u rackferry-agent; until then: virsh autostart --disable {vm}"
    )
}

/// A copy runs, or may, that is a problem of its own.
pub(crate) fn runs_on(there: &HostName) -> String {
    format!("do not start or resume it: a copy runs on {there}, or may; settle that one first")
}

/// A dead copy of a VM that runs on another host.
pub(crate) fn runs_elsewhere(
    vm: &VmName,
    host: &HostName,
    there: &HostName,
    is_marked: bool,
) -> String {
    format!(
        "do not start it: it runs on {there}, or may. If it does, remove the remains on {host}: {}",
        destroy(vm, is_marked)
    )
}

/// The owner of a VM that runs elsewhere is silent: the copy that is seen may be the only one.
pub(crate) fn silent_owner(vm: &VmName, owner: &HostName, host: &HostName) -> String {
    format!(
        "do not end it until {owner} is back: it may be the only copy. {}; if {owner} never comes back, give VM {vm} \
         to {host} with: rackferry host declare-dead {owner}",
        start_agent(owner)
    )
}

/// A host has a new name, and its VMs are on record under the old one.
pub(crate) fn renamed_host(vm: &VmName, old: &HostName, new: &HostName) -> String {
    format!(
        "{new} has the installation of {old}: if the host was renamed, give VM {vm} and its other VMs to {new} with: \
         rackferry host \
         declare-dead {old}; if one is a clone of the other, power the clone off"
    )
}

/// The agent of a host that was declared dead dials in: it still runs.
pub(crate) fn not_dead(host: &HostName) -> String {
    format!(
        "if its VMs were started elsewhere, power {host} off; if it was declared dead by mistake, take it back: rackferry vm \
         forget VM for each of its VMs, then rackferry host forget {host}"
    )
}

/// Two installations have the name of one host.
pub(crate) fn two_installations(host: &HostName) -> String {
    format!(
        "power the wrong one off; if the host's own installation is dead for good: rackferry host declare-dead {host}"
    )
}

/// A VM that its owner has not, or only dead or stopped, runs elsewhere.
pub(crate) fn runs_here_alone(
    vm: &VmName,
    owner: &HostName,
    host: &HostName,
    is_marked: bool,
) -> String {
    format!(
        "do not end it on {host}: it is the only copy that runs. Remove the remains on {owner}: {}",
        destroy(vm, is_marked)
    )
}

/// A source whose QEMU does not say whether it has stopped.
pub(crate) fn hung_source(vm: &VmName, source: &HostName, target: &HostName) -> String {
    format!(
        "wait until its QEMU on {source} answers, and start libvirt there if that is down; if it hangs for good, and its \
         guest has not run since its pause, end it there, and the VM continues on {target}: rackferry-agent vm destroy \
         --force {vm}; if the guest has run, use that command on {target} instead"
    )
}

/// A target whose QEMU does not obey.
pub(crate) fn hung_target(vm: &VmName, source: &HostName, target: &HostName) -> String {
    format!(
        "wait until its QEMU on {target} answers, and start libvirt there if that is down; if it hangs for good and its \
         guest does not answer either, end it there, and the VM continues on {source} unless it has run on {target}: \
         rackferry-agent vm destroy --force {vm}"
    )
}

/// A copy that has to go if it is not needed.
pub(crate) fn unneeded_copy(vm: &VmName, host: &HostName, is_marked: bool) -> String {
    format!("if the VM runs elsewhere or is not needed, on {host}: {}", destroy(vm, is_marked))
}

/// A dead VM whose spec or definition is on its host.
pub(crate) fn start_again(vm: &VmName, host: &HostName, kind: Kind, is_marked: bool) -> String {
    let start = match kind {
        Kind::Own => {
            format!("rackferry-agent vm start STATE/vms/{vm}/spec.toml (STATE: its state_dir)")
        }
        Kind::Domain { .. } => format!("virsh start {vm}"),
    };
    format!(
        "on {host}, to start it again: {start}; if it is not needed: {}",
        destroy(vm, is_marked)
    )
}

/// A dead VM whose spec or definition is on a host, although no record says that it belongs there.
pub(crate) fn start_unrecorded(
    vm: &VmName,
    host: &HostName,
    kind: Kind,
    is_marked: bool,
) -> String {
    format!(
        "wait until all agents are connected; only if it runs on no host, and ran here last: {}",
        start_again(vm, host, kind, is_marked)
    )
}

/// A VM whose host does not come back.
pub(crate) fn start_elsewhere(vm: &VmName, kind: Kind) -> String {
    let start = match kind {
        Kind::Own => format!(
            "rackferry vm spec {vm} > spec.toml, then on another host: rackferry-agent vm start spec.toml"
        ),
        Kind::Domain { .. } => format!(
            "on one other host that has its latest disks: virsh define, with a copy of its XML (hosts that it has left keep \
             one in definitions/ of their state_dir), then virsh start {vm}"
        ),
    };
    format!("to start it from its disks: {start}; if it is not needed: rackferry vm forget {vm}")
}

/// An agent that does not run.
pub(crate) fn start_agent(host: &HostName) -> String {
    format!("on {host}: systemctl start rackferry-agent")
}

/// An agent that is not connected, for whatever reason.
pub(crate) fn find_agent(host: &HostName) -> String {
    format!("{}; if it runs: journalctl -u rackferry-agent", start_agent(host))
}

/// An agent whose certificate is refused.
pub(crate) fn readmit(host: &HostName) -> String {
    format!(
        "its certificate is expelled: to let it in again: rackferry certificate readmit {host}; if the host is gone for good: \
         rackferry host declare-dead {host}"
    )
}

/// The only copy of a VM stands still, and reconciliation does not help.
pub(crate) fn only_copy(host: &HostName) -> String {
    format!("wait 10 s; if that does not help, on {host}: journalctl -u rackferry-agent")
}

/// A QEMU that does not answer.
pub(crate) fn silent_qemu(vm: &VmName, host: &HostName) -> String {
    format!(
        "wait: its agent retries every second; if it never answers, read vms/{vm}/qemu.log in the state_dir of {host}"
    )
}

/// Two versions.
pub(crate) fn other_version(host: &HostName) -> String {
    format!(
        "install the newer version, then on the coordinator: systemctl restart rackferry-coordinator, or on {host}: \
         systemctl restart rackferry-agent"
    )
}

/// A host that the inventory does not have.
pub(crate) fn list_host() -> String {
    "add it to the inventory file: rackferry inventory import FILE".to_owned()
}

/// A host in another rack than the inventory says.
pub(crate) fn other_rack(host: &HostName) -> String {
    format!(
        "correct the inventory file: rackferry inventory import FILE; or correct `rack` in the settings of the agent, \
         on {host}: systemctl restart rackferry-agent"
    )
}

/// A host that the inventory has, and that was never here.
pub(crate) fn missing_host(host: &HostName) -> String {
    format!(
        "let it join: rackferry token create {host}, then on {host}: rackferry-agent join; or remove it from the \
         inventory file: rackferry inventory import FILE"
    )
}

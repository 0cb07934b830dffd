//! Actions of events.

use crate::word::words;

words! {
    /// What was done at the site, or has happened there: the action of an event.
    #[serde(rename_all = "kebab-case")]
    Action {
        /// An evacuation begins (`evacuate`, `apply`).
        Evacuate = "evacuate",
        /// VMs of an evacuation move back to their former hosts.
        Restore = "restore",
        /// One VM is migrated.
        Migrate = "migrate",
        /// A batch of moves is submitted.
        SubmitMoves = "submit-moves",
        /// An evacuation, a migration or a batch of moves is cancelled.
        Cancel = "cancel",
        /// An evacuation is paused.
        Pause = "pause",
        /// A paused evacuation continues.
        Resume = "resume",
        /// A VM is paused until it has moved, however long that takes.
        ForceSwitchover = "force-switchover",
        /// A VM runs on its target and lacks pages.
        PostCopy = "post-copy",
        /// A post-copy is interrupted.
        PostCopyPaused = "post-copy-paused",
        /// A VM is protected by a backup.
        Protect = "protect",
        /// The protection of a VM is removed.
        Unprotect = "unprotect",
        /// A backup is asked to take over.
        Failover = "failover",
        /// The VMs of a dead host are to be restarted elsewhere.
        Recover = "recover",
        /// The fence program has powered a host off, or has failed.
        Fenced = "fenced",
        /// A VM of a dead host has a new host, or stays down.
        Restarted = "restarted",
        /// A recovered host is back, and has removed its copy of a restarted VM.
        OldCopyRemoved = "old-copy-removed",
        /// A backup has its first checkpoint.
        Protected = "protected",
        /// A VM continues without its backup.
        BackupLost = "backup-lost",
        /// A backup has taken over.
        FailedOver = "failed-over",
        /// Bandwidth limits of links are changed.
        LimitSet = "limit-set",
        /// Hosts take no further VMs.
        Cordon = "cordon",
        /// Hosts take VMs again.
        Uncordon = "uncordon",
        /// Leftovers of migrations are removed (`doctor --repair`).
        Repair = "repair",
        /// The inventory is replaced.
        InventoryImport = "inventory-import",
        /// A host is declared dead for good.
        DeclareDead = "declare-dead",
        /// The record of a host is removed.
        HostForget = "host-forget",
        /// The record of a VM is removed.
        VmForget = "vm-forget",
        /// The spec that a VM's agent reports becomes its registered spec.
        VmAcceptSpec = "vm-accept-spec",
        /// A coordinator joins the cluster.
        ClusterAdd = "cluster-add",
        /// A coordinator leaves the cluster.
        ClusterRemove = "cluster-remove",
        /// A backup of the log is made.
        ClusterBackup = "cluster-backup",
        /// A token is created for a host to join.
        TokenCreate = "token-create",
        /// A host exchanges its token for a certificate.
        Join = "join",
        /// A program renews its certificate.
        CertificateRenew = "certificate-renew",
        /// A certificate is expelled before it expires.
        CertificateExpel = "certificate-expel",
        /// An expelled certificate is accepted again.
        CertificateReadmit = "certificate-readmit",
        /// A caller lacks the role for a method.
        Call = "call",
        /// An agent's connection is refused.
        Connect = "connect",
        /// A migration that a manager began by itself has ended.
        Carried = "carried",
        /// An evacuation has ended.
        EvacuationEnded = "evacuation-ended",
        /// A VM's QEMU died in its migration or despite protection, or its manager broke it after it left its source.
        VmLost = "vm-lost",
        /// Source and target of a migration report contradictory states.
        OwnerUncertain = "owner-uncertain",
        /// The uncertain owner of a VM has become known.
        OwnerSettled = "owner-settled",
        /// A group of VMs is being suspended.
        GroupSuspended = "group-suspended",
        /// The suspension of a group has ended.
        GroupResumed = "group-resumed",
        /// A new installation of an agent replaces one whose host is dead or had no VMs.
        InstallationAdmitted = "installation-admitted",
        /// The leader's wall clock was set.
        ClockStep = "clock-step",
        /// Further refused requests, only counted.
        Refusals = "refusals",
        /// The event log begins.
        RecordBegins = "record-begins",
        /// The content of VMs is to be sent ahead of an evacuation.
        Prepare = "prepare",
        /// VMs are prepared no more.
        Unprepare = "unprepare",
        /// A preparation has expired, or its last VM has left.
        PreparationEnded = "preparation-ended",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Word;

    #[test]
    fn the_manual_has_every_action_and_no_other() {
        let manual = include_str!("../../../docs/codes.md");
        let (_, table) =
            manual.split_once("| action | what was done |\n|---|---|\n").expect("a table");
        let (table, _) = table.split_once("\n\n").expect("an end");
        let rows: Vec<String> = Action::ALL
            .iter()
            .map(|one| format!("| `{one}` | {} |", one.about().trim_end_matches('.')))
            .collect();
        assert_eq!(table.lines().collect::<Vec<_>>(), rows);
    }
}

//! All kinds of note. Released agents read these files too, so no name changes. A test compares the
//! table in docs/internals/files.md with this list, and rewrites it under `RACKFERRY_UPDATE=1`.

use super::{Durability, Kind, Unreadable};

macro_rules! kinds {
    ($($name:ident = $path:literal, $durability:ident, $unreadable:ident, $content:literal;)*) => {
        $(
            #[doc = concat!("`", $path, "`")]
            pub const $name: Kind = Kind {
                path: $path,
                durability: Durability::$durability,
                unreadable: Unreadable::$unreadable,
                content: $content,
            };
        )*

        /// Every kind, in the order of the manual.
        pub const ALL: &[Kind] = &[$($name),*];
    };
}

kinds! {
    INSTALLATION = "STATE/installation.json", Write, Fails,
        "identity of this installation; never copy it to another host";
    EXPELLED = "STATE/expelled.json", Write, Fails,
        "[expelled certificates](../security.md#expelling)";
    CLUSTER = "STATE/cluster.json", Write, Fails,
        "identity of a recovered cluster, and the addresses of its coordinators";
    CARRIER = "STATE/carrier", Nothing, Holds,
        "the nftables table `inet rackferry` may exist";
    DEDUP_OFF = "STATE/dedup-off.json", Write, Fails,
        "VMs whose last migration had no dedup";
    IMAGE_OWNERS = "STATE/image-owners.json", Write, Fails,
        "the last VM and [dedup domain](../decisions/0104-dedup-domains.md) of images";
    HELD_DEFINITION = "STATE/definitions/*.json", WriteAndRemoval, Fails,
        "a domain's autostart and the owners of its files, during a migration";
    LAST_DEFINITION = "STATE/definitions/*.xml", Write, Fails,
        "the definition at a domain's last migration. `NAME.changed-HASH.xml` is a change that the domain may lack, which `doctor` names. `NAME.replaced-HASH.xml` is this host's own definition, which an arriving one has replaced. Either may be the only copy, so only you delete them";
    REDEFINING = "STATE/redefining/*", Nothing, Holds,
        "the agent rewrites or removes this domain's definition; `doctor` names a note that stays";
    SNAPSHOTS = "STATE/definitions/*", Write, Fails,
        "`NAME.snapshots-HASH`: the XML of each snapshot that libvirt knew when the domain was undefined here, for `virsh snapshot-create --redefine`";
    DETACHED = "STATE/detached/*", Write, Holds,
        "this domain of libvirt is detached";
    ELSEWHERE = "STATE/elsewhere/*", WriteAndRemoval, Holds,
        "this VM is known to be on another host";
    HOOK_DUE = "STATE/hooks/mig-*", Write, Absent,
        "a pending `end` or `undo` call of the [hook](../automate.md#hooks)";
    HOOK_RUNNING = "STATE/hooks/running", Nothing, Absent,
        "the process of the hook, while it is called";
    SAVED_DISKS = "STATE/saved-disks/*.json", Write, Fails,
        "the disks and a digest of the definition that the coordinators have saved of a domain";
    ARRIVED_DISKS = "STATE/arrived-disks/*.json", Write, Fails,
        "the [disks that a shut-off domain's move](../decisions/0091-files.md) has brought here";
    LEFT_IMAGE = "STATE/left-images/*.json", Write, Fails,
        "a [left image](../decisions/0089-left-images.md)";
    FORMER_FILES = "STATE/former-files/*.json", Write, Fails,
        "the bases and UEFI variables that a domain has left under their names";
    SPARED_IMAGE = "STATE/spared-images/*.json", Write, Fails,
        "an image that stays because others may have used it";
    PREPARED_BLOCKS = "STATE/prepared-blocks/*.json", Write, Absent,
        "the image, the VMs and the dedup domain of [prepared blocks](../decisions/0181-prepared-blocks.md); the file `.digests` beside it has their hashes";
    REPLICA = "STATE/replicas/*.json", WriteAndRemoval, Fails,
        "this host's part in the [protection](../protect.md) of a VM";
    KEPT_COPY = "STATE/kept/*.json", WriteAndRemoval, Fails,
        "the [kept copy](../protect.md#kept-copies) of a protected VM's disks, with a domain's XML";
    UNMERGED = "STATE/unmerged/*.json", Write, Fails,
        "a pair's [stale images](../protect.md#kept-copies) that may have confirmed writes, for `doctor`";
    LAST_PRIMARY = "STATE/primaries/*.json", Write, Fails,
        "a VM's last pair whose primary was here, and [when its QEMU was last seen](../decisions/0124-witness-of-local-disks.md)";
    START_GUARDED = "STATE/start-guards/*", Nothing, Holds,
        "the [guard of this primary's start](../decisions/0219-the-bar-of-a-silent-primary.md) runs until the note is removed";
    COPIES_SEEN = "STATE/backups/*", Write, Fails,
        "the versions in which a backup last had its [copies of shared files](../decisions/0190-proofs-by-versions.md)";
    SPEC = "VM/spec.toml", Write, Fails,
        "the VM's spec, with a fixed version of the machine type";
    STATUS = "VM/status.json", Write, Fails,
        "state of the VM and its process";
    DOMAIN = "VM/domain.json", Write, Fails,
        "name and UUID of a domain of libvirt";
    PROTECTED = "VM/protected", Write, Holds,
        "the VM has been in a pair since it was started";
    PROVED_IMAGES = "VM/proved-images.json", Nothing, Absent,
        "the IDs of the [images at Ceph](../decisions/0223-what-a-name-or-a-header-hides.md) that a domain's QEMU was seen to use";
    MIGRATION_SETTINGS = "VM/migration-settings.json", Write, Fails,
        "QEMU's own migration settings, during a migration";
    WRITES_LIMITED = "VM/writes-limited", Write, Holds,
        "the guest may be [slowed down](../decisions/0095-mirrors.md) for the copy of its disks";
    ENDING_MIRRORS = "VM/ending-mirrors", Write, Absent,
        "the agent may have paused the guest to remove its mirrors, and resumes it";
    THROTTLE_LIMITED = "VM/throttle-limited", Write, Holds,
        "a migration has changed how far QEMU may throttle a domain's CPUs";
    PAUSED = "VM/paused", Nothing, Holds,
        "somebody has paused the VM, and the migration with this number leaves it so";
    STREAM_INCOMPLETE = "VM/incomplete", Nothing, Holds,
        "the migration with this number is not known to have stopped the domain for good, whatever libvirt shows";
    STREAM_SENT = "VM/sent", Nothing, Holds,
        "the migration with this number has sent a domain to its target";
    LATCHED = "VM/latched", Nothing, Holds,
        "the domain's QEMU may be latched";
    NEVER_RESUMED = "VM/not-let-run", Nothing, Absent,
        "an arriving domain has not been resumed during the boot with this id";
    HARMLESS_DAEMON = "VM/harmless-daemon", Nothing, Fails,
        "the last daemon of libvirt that cannot resume an arriving domain; after its QEMU's end, any other voids `not-let-run`";
    ENDED_UNRUN = "VM/ended-unrun.json", Write, Absent,
        "this QEMU of an arriving domain has ended before its guest ran";
    COPIED_DISKS = "VM/copied-disks.json", Write, Fails,
        "images created for an arriving VM";
    COPIES_BEGUN = "VM/copies-begun", Write, Fails,
        "the source has begun to write the copies of an arriving VM's disks, and has not called the move off";
    COPIES_WHOLE = "VM/copies-whole", Nothing, Fails,
        "the copies of an arriving VM's disks are whole, and its source has not called the move off";
    MOVING_IMAGES = "VM/moving-images.json", Write, Fails,
        "local images of a migrating VM without libvirt";
    OFFERED_IMAGES = "VM/offered-images.json", Write, Fails,
        "local images of a migrating domain";
    ARRIVING_VOLUMES = "VM/arriving-volumes.json", Write, Fails,
        "the volumes that were blank, and take the copies of an arriving domain's disks";
    IMAGES_UNSENT = "VM/images-unsent", Write, Absent,
        "the target cannot have whole copies of the local disks yet";
    LINEAGE = "VM/lineage.json", Write, Fails,
        "the left images that the VM's disks [continue](../decisions/0089-left-images.md#lineage)";
    PAGES_ORIGIN = "VM/post-copy-origin.json", Write, Fails,
        "who may bring the pages that the VM lacks";
    LENDS_PAGES = "VM/post-copy-lends", Nothing, Holds,
        "the VM lends its pages; deleting this note loses the VM";
    LACKS_PAGES = "VM/post-copy-lacks", Nothing, Holds,
        "the VM lacks pages; deleting this note loses the VM";
}

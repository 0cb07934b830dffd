# PID 1 of a machine: adds what real hardware has and a container lacks, and becomes systemd.
set -eu
# systemd-nspawn mounts the controllers of cgroup v1 read-only. These mounts show only the machine's own groups.
for tree in $(findmnt --noheadings --list --types cgroup --options ro --output TARGET); do
    umount "$tree"
    case ${tree##*/} in
    cpu* | devices | blkio | freezer | pids) mount -t cgroup -o "${tree##*/}" cgroup "$tree" ;;
    # It has no group of its own there. Without a mount, systemd would make one.
    *) mount -t tmpfs -o ro tmpfs "$tree" ;;
    esac
done
# Nodes of its own, because the boot changes owners and modes.
for name in kvm userfaultfd; do
    [ ! -e /sys/class/misc/$name ] || mknod -m 600 /dev/$name c $(tr : ' ' </sys/class/misc/$name/dev)
done
# libvirt refuses to migrate between hosts with the same UUID.
uuid=/sys/devices/virtual/dmi/id/product_uuid
if [ -e $uuid ]; then
    cat /proc/sys/kernel/random/uuid >/run/product_uuid
    mount --bind /run/product_uuid $uuid
fi
exec /lib/systemd/systemd

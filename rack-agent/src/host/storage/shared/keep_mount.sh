# shellcheck shell=sh
# Removes the mount whose root is this script's standard input, once its QEMU has ended.
# Arguments: the mount's id; the agent's process, or 0 if that QEMU has been started; and libvirt's
# file with the process of that QEMU.
is_mounted() { grep -q "^$mount " /proc/self/mountinfo; }
named() { cat "$pid_file" 2>/dev/null; }
# A libvirt that restarts in a container does not see the mount, and would give the real image to
# root. It leaves disks alone that its status file calls read-only. The file keeps its length and is
# written in place, so a newer one is never overwritten (decision 97).
spare_disks() {
    ! grep -qx '      </disk>' /proc/self/fd/0 ||
        sed -z 's|\n      </disk>\n    |<readonly/></disk> |g' 1<>/proc/self/fd/0
}
mount=$1 agent=$2 pid_file=$3 status=${3%.pid}.xml
# A signal to all processes of the agent's service must not end this one.
trap '' HUP INT TERM

# Until the QEMU is there, only the agent can still ask libvirt for it.
while qemu=$(named); [ -z "$qemu" ] && [ -e "/proc/$agent" ] && is_mounted; do sleep 0.2; done
if [ -n "$qemu" ]; then
    # A process loses that link before it frees its memory, which can take seconds.
    while [ -e "/proc/$qemu/exe" ] && is_mounted; do
        timeout --foreground --signal=KILL 2 tail --pid="$qemu" -s 0.05 -f /dev/null || sleep 0.05
    done
    # libvirt resets the owner of the image before it removes the file, and must find the copy.
    while [ "$(named)" = "$qemu" ] && is_mounted; do
        # The second look proves that the open file is not that of a later QEMU.
        [ ! -e "$status" ] || { [ "$(named)" != "$qemu" ] || spare_disks; } <"$status"
        sleep 0.05
    done
fi
# A read-only mount may lie on top of it.
while is_mounted; do
    umount --lazy --no-canonicalize --internal-only /proc/self/fd/0 || exit
done

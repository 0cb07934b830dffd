# Boots a Debian system in a mount namespace and control groups of its own.
# $1: its name; $2: systemd-nspawn; $3: its root, which is only read; $4: the folder of all that it writes; the rest: further
# arguments of systemd-nspawn.
set -eu
name=$1 nspawn=$2 lower=$3 changes=$4
shift 4
# A kernel has one hierarchy of control groups, or several side by side. Not that of memory: limits of the caller must hold.
for tree in . systemd unified cpu cpuacct cpuset devices blkio freezer pids; do
    tree=/sys/fs/cgroup/$tree
    [ -e "$tree/cgroup.procs" ] || continue
    mkdir -p "$tree/$name"
    for set in cpuset.cpus cpuset.mems; do
        [ ! -e "$tree/$set" ] || cat "$tree/$set" >"$tree/$name/$set"
    done
    echo $$ >"$tree/$name/cgroup.procs"
done
cd "$changes"
mkdir -p files work root
mount -t overlay -o "lowerdir=$lower,upperdir=files,workdir=work" overlay root
# A real host has no seccomp filter. Under one, libvirt cannot use BPF, nor the agent suspend the filter of a QEMU.
export SYSTEMD_SECCOMP=0
exec "$nspawn" --register=no --keep-unit --quiet --console=pipe --machine="$name" --directory="$changes/root" \
    --capability=CAP_NET_ADMIN,CAP_IPC_LOCK "$@"

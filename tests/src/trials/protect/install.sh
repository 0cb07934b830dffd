# shellcheck shell=sh
# Makes and starts the domain `vm0`. $0: the folder of its disks; the rest: options of virt-install.
scratch=$(mktemp -d)
trap 'rm -r "$scratch"' EXIT
chmod 755 "$scratch"
mkdir "$scratch/files"
head -c 2M /dev/urandom >"$scratch/files/data"
mkfs.ext4 -q -d "$scratch/files" "$scratch/system" 8M
truncate -s 1M "$scratch/counter"
for disk in system counter; do
    setpriv --reuid libvirt-qemu --regid libvirt-qemu --clear-groups \
        qemu-img convert -O qcow2 "$scratch/$disk" "$0/$disk.qcow2"
done
# Its modules are those of Debian's Python.
XDG_CACHE_HOME=$scratch /usr/bin/python3 /usr/bin/virt-install --connect qemu:///system \
    --name vm0 --osinfo debian11 --memory 128 --vcpus 1 --import --noautoconsole \
    --disk "$0/system.qcow2" --disk "$0/counter.qcow2" "$@"

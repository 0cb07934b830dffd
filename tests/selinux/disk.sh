#!/bin/sh
# Makes $1/disk, a Debian with libvirt and SELinux, and $1/key, with which root logs in there.
# Runs in a mount namespace of its own.
set -eu
cd "$1"
mkdir -p root
mount -t tmpfs -o mode=755 tmpfs root
packages=systemd,systemd-sysv,udev,dbus,iproute2,qemu-system-x86,qemu-utils,libvirt-daemon-system
packages=$packages,selinux-policy-default,openssh-server,auditd
mmdebstrap --variant=minbase --format=directory --include=$packages bookworm root http://deb.debian.org/debian

rm -f key disk
ssh-keygen -q -t ed25519 -N '' -C '' -f key
install -D -m 600 key.pub root/root/.ssh/authorized_keys
for host in 1 2; do
    printf '[Match]\nType=ether\nHost=r%s-h1\n[Network]\nAddress=10.0.0.%s/24\nLinkLocalAddressing=no\n' \
        $host $host >root/etc/systemd/network/$host.network
    echo "10.0.0.$host r$host-h1" >>root/etc/hosts
done
rm -f root/etc/hostname root/etc/resolv.conf
# Earlier manuals had the second unit enabled. No time server will answer it.
chroot root systemctl enable systemd-networkd systemd-time-wait-sync
sed -i 's/^SELINUX=.*/SELINUX=enforcing/' root/etc/selinux/config
mount -t proc proc root/proc
# Debian 12's policy keeps libvirt from starting any domain. Only these daemons are exempted: QEMU stays confined.
printf '(typepermissive %s)\n' virtd_t virtlogd_t systemd_machined_t systemd_logind_t >root/root/libvirt.cil
chroot root semodule --noreload --install /root/libvirt.cil
# The policy also keeps QEMU from using the devices in its own mount namespace.
echo 'namespaces = []' >>root/etc/libvirt/qemu.conf
chroot root setfiles -F -e /proc /etc/selinux/default/contexts/files/file_contexts /
umount root/proc
mkfs.ext4 -q -d root disk 4G

#!/bin/bash
# Installs Debian 12 for the real guests: FOLDER/root, and its image FOLDER/system.raw.
# Arguments: FOLDER, then the lines of apt's sources, which decide the patch level.
set -euo pipefail
folder=$1 root=$1/root files=$(dirname "$0")/files
shift
rm -rf "$folder"
mkdir -p "$folder"
mmdebstrap --variant=minbase --format=directory --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
    --essential-hook="cp -r '$files/.' '$root'" \
    --include=systemd-sysv,udev,dbus,cron,zstd,linux-image-cloud-amd64 \
    --include=postgresql,redis-server,nginx,gcc,libc6-dev \
    bookworm "$root" "$@"

cp "$files/etc/fstab" "$root/etc/"
echo "listen_addresses = '*'" >"$root/etc/postgresql/15/main/conf.d/listen.conf"
echo 'host all all samenet trust' >>"$root/etc/postgresql/15/main/pg_hba.conf"
# It is a cache, and has no memory to spare for snapshots.
printf 'bind 0.0.0.0\nprotected-mode no\nsave ""\n' >>"$root/etc/redis/redis.conf"
echo 'DefaultTimeoutStartSec=infinity' >>"$root/etc/systemd/system.conf"
echo 'DefaultDeviceTimeoutSec=infinity' >>"$root/etc/systemd/system.conf"
echo '127.0.0.1 localhost' >"$root/etc/hosts"
rm -f "$root/etc/hostname" "$root/etc/resolv.conf"
: >"$root/etc/machine-id"
# The kernel's command line names a guest's service and address.
chroot "$root" systemctl disable postgresql redis-server nginx
chroot "$root" systemctl enable systemd-networkd systemd-network-generator page-cache
chroot "$root" systemctl mask apt-daily.timer apt-daily-upgrade.timer fstrim.timer

install -m 644 "$root"/boot/vmlinuz-* "$folder/vmlinuz"
install -m 644 "$root"/boot/initrd.img-* "$folder/initrd"
mkfs.ext4 -q -E lazy_itable_init=0 -d "$root" "$folder/system.raw" 2G

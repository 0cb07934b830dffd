#!/bin/sh
# NFS 3 for locks.rs. Only for Lab B, with which its daemons and mounts end.
#   serve ROOT
#   mount ROOT HOST SERVER FOLDER
# ROOT is a root file system with the programs.
set -eu
: "${RACKFERRY_NFS:?this is not Lab B}"
root=$2
mount -t tmpfs run "$root/run"
mount -t tmpfs state "$root/var/lib/nfs"
mount --bind /dev "$root/dev"
mount -t proc proc "$root/proc"
mkdir "$root/run/rpcbind" "$root/var/lib/nfs/sm" "$root/var/lib/nfs/sm.bak"
# The server tells its clients apart by their names.
hostname "${3-lab-b}"
chroot "$root" rpcbind -i
chroot "$root" rpc.statd --no-notify

if [ "$1" = serve ]; then
    mount --bind "$root/run" /run
    mkdir -p /run/export /var/lib/nfs/v4recovery
    touch /var/lib/nfs/etab
    # A boot sector that halts.
    printf '\372\364%508s\125\252' '' >/run/export/web.img
    truncate --size=1M /run/export/web.img
    chmod 666 /run/export/web.img
    mount -t nfsd nfsd /proc/fs/nfsd
    export PATH="$PATH:$root/usr/sbin" LD_LIBRARY_PATH="$root/usr/lib/x86_64-linux-gnu"
    exportfs -i -o rw,root_squash,no_subtree_check,fsid=0 '*:/run/export'
    rpc.nfsd --grace-time 10
    exec rpc.mountd --foreground
fi

until chroot "$root" rpcinfo -t "$4" mountd 3; do sleep 2; done
mount -i -t nfs -o "vers=3,addr=$4,proto=tcp,mountproto=tcp" "$4:/run/export" "$5"
# This waits for the end of the server's grace period.
flock --shared "$5/web.img" true

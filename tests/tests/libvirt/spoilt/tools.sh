# shellcheck shell=bash disable=SC2034,SC2153
# What the scripts of ways.toml can use. They run in the target's network. A and B are the folders of
# libvirt on both hosts, and WORK is the way's own.
set -e
a() { virsh -q -c "$A_URI" "$@"; }
b() { virsh -q -c "$B_URI" "$@"; }
both() { a "$@"; b "$@"; }
on_a() { ip netns exec "$A_NETWORK" "$@"; }
san() { ip netns exec "$SAN_NETWORK" "$@"; }
rbd() { san rbd -c "$LAB/ceph-${CEPH:-$SERVER}/ceph.conf" "$@"; }
KEY=$(<"$LAB/ceph-$SERVER/key") OTHER_KEY=$(<"$LAB/ceph-$OTHER/key")

# secret HOST KIND [VALUE [PRIVATE]] defines the way's secret anew. Its value is in Base64.
secret() {
  local tag=name; [ "$2" != iscsi ] || tag=target; [ "$2" != volume ] || tag=volume
  echo "<secret private='${4:-no}'><uuid>$SECRET</uuid><usage type='$2'><$tag>$NAME</$tag></usage></secret>" >secret.xml
  $1 secret-undefine "$SECRET" 2>/dev/null || true
  $1 secret-define secret.xml
  [ -z "$3" ] || { echo -n "$3" >value; $1 secret-set-value "$SECRET" --file value; }
}
image() { rbd create -s 16M "$@" "vms/$NAME"; secret a ceph "$KEY"; secret b ceph "$KEY"; }
# data RIGHTS makes the pool of the way's name. The target gets these rights there, and the source all.
data() {
  local ceph=(san ceph -c "$LAB/ceph-$SERVER/ceph.conf") source
  source=$(on_a ip -4 -o address show san0 | grep -Po 'inet \K[\d.]+')
  "${ceph[@]}" osd pool create "$NAME" 1
  rbd pool init "$NAME"
  "${ceph[@]}" auth caps client.libvirt mon 'profile rbd' \
    osd "profile rbd pool=vms, profile rbd pool=$NAME network $source/32${1:+, profile $1 pool=$NAME}"
}
# Makes the way's image the parent of a clone that has its name.
as_clone() {
  rbd rename "vms/$NAME" "vms/$NAME-parent"
  rbd snap create "vms/$NAME-parent@base"; rbd snap protect "vms/$NAME-parent@base"
  rbd clone "vms/$NAME-parent@base" "vms/$NAME"
}
# watch_image [on_a] has a client on another host, or on the source, open the way's image for a minute.
watch_image() {
  (sleep 60 | "${1:-san}" rbd -c "$LAB/ceph-$SERVER/ceph.conf" watch "vms/$NAME") &>>log &
  until rbd status "vms/$NAME" | grep -q watcher=; do sleep 0.2; done
}
# plug IMAGE attaches an image to the running domain.
plug() {
  echo "<disk type='network'><driver type='raw' cache='none'/><source protocol='rbd' name='vms/$1'><host name='$SERVER' port='6789'/>
    <auth username='libvirt'><secret type='ceph' uuid='$SECRET'/></auth></source><target dev='vdb' bus='virtio'/></disk>" >disk.xml
  a attach-device "$NAME" disk.xml
}
# on_snapshot NAME... makes these snapshots of the way's image, and serves an overlay.
on_snapshot() {
  image --image-feature layering
  for name; do rbd snap create "vms/$NAME@$name"; done
  qemu-img create -q -f qcow2 disk 16M; truncate -s 8M disk; serve 10809 disk
}
# conf FOLDER ADDRESS gives a host a ceph.conf.
conf() { printf '[global]\nmon_host = %s\n' "$2" >"$1/lib/$NAME.conf"; }
# noise FILE [SIZE]
noise() { head -c "${2:-4M}" /dev/urandom >"$1"; }
luks() {
  until qemu-img create -q -f luks --object secret,id=s,data=example -o key-secret=s,iter-time=10 disk 4M; do :; done
  serve 10809 disk; secret a volume ZXhhbXBsZQ==; secret b volume ZXhhbXBsZQ==
}
# serve PORT FILE [OPTION...] serves a file by NBD.
serve() {
  san qemu-nbd --fork --pid-file="$WORK/$1.pid" -t -e 0 -f raw -x disk -b "$SERVER" -p "$1" "${@:3}" "$WORK/$2" &>>servers.log
}
tgt() { TGT_IPC_SOCKET=$WORK/$1 san tgtadm --lld iscsi "${@:2}"; }
# unit PORT FILE serves a file by iSCSI.
unit() {
  TGT_IPC_SOCKET=$WORK/$1 ip netns exec "$SAN_NETWORK" tgtd -f --iscsi "portal=$SERVER:$1" &>>servers.log &
  echo $! >"$1.pid"
  for _ in {1..100}; do tgt "$1" -o new -m target -t 1 -T iqn.2026-01.org.example:lab 2>/dev/null && break; sleep .1; done
  tgt "$1" -o new -m logicalunit -t 1 -l 1 -b "$WORK/$2"
  tgt "$1" -o bind -m target -t 1 -I ALL
}
# wall RULE filters what the target sends to the storage.
wall() { nft "add table ip spoilt; add chain ip spoilt wall { type filter hook output priority 0; }; add rule ip spoilt wall ip daddr $SERVER $*"; }
# divert PORT OTHER lets the target reach another server at the same address.
divert() { nft "add table ip spoilt; add chain ip spoilt divert { type nat hook output priority -100; }; add rule ip spoilt divert tcp dport $1 dnat to $SERVER:$2"; }
# share FILE NAME gives each host a copy.
share() { cp "$1" "$A/lib/$2"; cp "$1" "$B/lib/$2"; }
# Serves an overlay of a file that each host has. It cannot grow on its server.
overlay() {
  mkdir -p {"$A","$B"}/lib/images; noise base; share base "images/$NAME.base"
  qemu-img create -q -f qcow2 -u -F raw -b "/var/lib/libvirt/images/$NAME.base" disk 4M
  truncate -s 8M disk; serve 10809 disk
}

# The oracle. A libvirt that waits for its storage counts as one that fails.
oracle() {
  if [ "$(a domstate "$NAME")" = running ]; then
    on_a timeout 15 virsh -q -c "$A_URI" migrate --live "$NAME" "$B_URI" --migrateuri "tcp://$B_ADDRESS"
  else
    a dumpxml "$NAME" >domain.xml
    timeout 15 virsh -q -c "$B_URI" create domain.xml
  fi
}
mend() {
  set +e
  nft delete table ip spoilt
  for host in b a; do $host destroy "$NAME"; $host undefine --nvram "$NAME"; done
  for file in *.pid; do kill -KILL "$(<"$file")"; done
  cp -n "$MODULES"/block-*.so "$B/modules"
  true
}

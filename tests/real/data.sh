#!/bin/bash
# Loads standard input into a database below DATA, with the programs of a guest's ROOT: natively,
# this takes a twentieth of the time. Arguments: ROOT, DATA, and `postgresql` or `redis`.
set -euo pipefail
[ $$ = 1 ] || exec unshare --mount --net --ipc --pid --kill-child "$0" "$@"
root=$1 data=$2 service=$3
cp -a "$root/var/lib/$service" "$data/"
mount --bind "$data/$service" "$root/var/lib/$service"
mount --rbind /dev "$root/dev"
mount -t proc proc "$root/proc"
mount -t tmpfs tmpfs "$root/run"
ip link set lo up
inside() { env -i PATH=/usr/sbin:/usr/bin chroot "$root" "$@"; }

case $service in
postgresql)
    inside pg_ctlcluster 15 main start -o --fsync=off </dev/null
    inside runuser -u postgres -- pgbench --initialize --quiet --scale=2 </dev/null
    inside runuser -u postgres -- psql --set=ON_ERROR_STOP=1
    inside pg_ctlcluster 15 main stop
    # Only segments that wait for reuse go.
    inside runuser -u postgres -- /usr/lib/postgresql/15/bin/pg_resetwal /var/lib/postgresql/15/main
    ;;
redis)
    inside runuser -u redis -- redis-server --dir /var/lib/redis --rdbcompression no --rdbchecksum no --daemonize yes </dev/null
    inside timeout 60 sh -c 'until redis-cli ping; do sleep 0.1; done' </dev/null
    inside redis-cli --pipe
    inside redis-cli shutdown save
    ;;
esac

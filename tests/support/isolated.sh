#!/bin/bash
# Runs a test with processes, ports, taps and a lab of its own: agents report every QEMU that they
# can see. All that the test starts ends with it.
set -euo pipefail
[ "$EUID" = 0 ] || exec "$@"

if [ $$ != 1 ]; then
    lab=$(mktemp -d /run/rackferry-test.XXXXXX)
    trap 'rm -rf "$lab"' EXIT
    chmod 755 "$lab"
    # Labs outside see this test's processes, and tell them from their own by this.
    ISOLATED_TEST=$lab unshare --net --pid --mount-proc --kill-child "$0" "$lab" "$@"
    exit
fi

lab=$1
shift
ip link set lo up
# With 127.0.0.1 alone, getaddrinfo takes the machine to have no IPv4.
ip address add 127.0.0.2/8 dev lo
# /sys lists the cards of the namespace that has mounted it.
mount -t sysfs sysfs "$lab"
mount --rbind /sys/fs/cgroup "$lab/fs/cgroup"
mount --move "$lab" /sys
mount --mkdir -t tmpfs tmpfs /run/netns
mount --mkdir --bind "$lab" /run/rackferry-lab
# A lab raises the CPU share of its session. This shell stays, to reap orphans.
setsid env --default-signal "$@" &
trap 'kill $!; wait $!' INT TERM
wait $!

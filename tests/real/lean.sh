#!/bin/sh -e
# PID 1 of a lean guest. It runs the script that each connection to port 7000 sends.
export PATH=/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin TMPDIR=/srv
mount --mkdir -t tmpfs tmpfs /dev/shm
modprobe virtio_net
ip link set lo up
ip link set eth0 up
ip address add 172.16.0.1/24 dev eth0
cd /srv
SYSTEMD_LOG_LEVEL=warning systemd-socket-activate --listen=7000 --accept --inetd --setenv=TMPDIR /bin/sh -e

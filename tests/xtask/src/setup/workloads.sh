#!/bin/busybox sh
# shellcheck shell=dash
# PID 1 of a guest that serves Redis, and compiles for each line on its console.
/bin/busybox --install -s /bin
export PATH=/usr/bin:/bin
mount -t proc proc /proc
mount -t devtmpfs dev /dev
for module in /modules/*.ko; do
    insmod "$module"
done
ip link set lo up
ip link set eth0 up
ip address add 10.0.2.15/24 dev eth0
ln -s /usr/lib*/gcc/*/*/cc1 /bin/cc1
# Debian's server is this program under another name.
ln -s /usr/bin/redis-check-rdb /bin/redis-server
redis-server --protected-mode no --save '' &
while read -r _; do
    cc1 -fpreprocessed -quiet -O2 /source.i -o /source.s || echo RF FAIL
    echo RF BUILT
done

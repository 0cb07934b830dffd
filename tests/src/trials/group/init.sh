#!/bin/busybox sh
# PID 1 of a guest of the group. The kernel's command line sets $rank and $noise; the trial types commands on the second serial line.
/bin/busybox --install -s /bin
export PATH=/usr/bin:/bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
mkdir /run
mount -t tmpfs -o size=100% run /run
for module in /modules/*.ko; do
    insmod "$module"
done
ip link set lo up
head -c "${noise}m" /dev/urandom >/run/noise
while :; do
    sh -c 'echo $$ >/run/daemon; exec rackferry-guest --lease 20'
    sleep 1
done &

stop() {
    [ ! -e /run/exchange ] || kill -9 "$(cat /run/exchange)"
    while [ -e /run/exchange ]; do sleep 0.1; done
}

start() {
    /etc/rackferry-guest/hooks.d/rail reopen
    (
        sh -c 'echo $$ >/run/exchange; exec exchange "$@"' - "$@" "$rank" 10.78.0.1 10.78.0.2 10.78.0.3 10.78.0.4
        echo "init: the application has ended with $?"
        rm /run/exchange
    ) &
}

exec 3<>/dev/ttyS1
stty -echo <&3
echo "init: ready"
while read -r command <&3; do
    eval "$command"
    echo "init: did $command"
done

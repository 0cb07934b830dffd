#!/bin/busybox sh
# PID 1 of a guest with a network card: gives every card that is not behind another one the address of the lab.
b=/bin/busybox
$b mount -t proc proc /proc
$b mount -t sysfs sysfs /sys
for module in /modules/*.ko; do
    $b insmod "$module"
done
$b mkfifo /never
known=
# While its cards stay, it starts no process: that is slow in a guest of an emulated machine.
while read -r -t 0.1 _ <>/never || :; do
    now=
    for card in /sys/class/net/*; do
        read -r number <"$card/ifindex" && now="$now $number"
    done
    [ "$now" != "$known" ] || continue
    known=$now
    for card in /sys/class/net/*; do
        # Cards with one hardware address are behind a third: the kernel uses one of them.
        [ "$card" != /sys/class/net/lo ] && [ ! -e "$card/master" ] || continue
        $b ip addr add 10.77.0.2/24 dev "${card##*/}"
        $b ip link set "${card##*/}" up || known=
    done
done

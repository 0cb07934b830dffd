#!/bin/sh
# Waits for the guest's card, and makes a Soft-RoCE device on it. The kernel removes that with the card.
[ "$1" = reopen ] && [ ! -e /sys/class/infiniband/rxe0 ] || exit 0
exec >/dev/console
until ip link set eth0 address "02:00:00:00:00:0$rank" 2>/dev/null; do sleep 0.1; done
echo 1 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6
ip addr add "10.78.0.$((rank + 1))/24" dev eth0
ip link set eth0 up
for peer in 0 1 2 3; do
    [ $peer = "$rank" ] || arp -s "10.78.0.$((peer + 1))" "02:00:00:00:00:0$peer"
done
rdma link add rxe0 type rxe netdev eth0 || exit
echo "rail: new device"
# Each new device counts its queue pairs from the same number, which a real card does not: every other one loses a number to a program
# that finds no server.
if [ -e /run/even ]; then
    rm /run/even
    ibv_rc_pingpong -g 1 -r 1 127.0.0.1 >/dev/null 2>&1
else
    : >/run/even
fi
exit 0

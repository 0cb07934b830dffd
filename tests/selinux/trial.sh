#!/bin/sh
# Two emulated machines enforce SELinux, and a domain under KVM and sVirt migrates there and back. They have kernels of
# their own, so clocks and the OOM killer's scores are tried here, too.
# Runs in network, mount and PID namespaces of its own. $QEMU: a QEMU with its options; $1: the folder of disk.sh;
# $2: a kernel; the rest: packages.
# shellcheck disable=SC2016 # The machines expand what they are sent.
set -eu
machine=$1 kernel=$2
shift 2
work=$machine/root
mount -t tmpfs tmpfs "$work"
cat >"$work/ssh" <<END
IdentityFile $machine/key
StrictHostKeyChecking accept-new
UserKnownHostsFile $work/known
BatchMode yes
LogLevel ERROR
ControlMaster auto
ControlPath $work/%h
ControlPersist yes
END

# $1: the number of a host; $2: lines for its shell.
on() { timeout --foreground 900 ssh -F "$work/ssh" "10.0.0.$1" "set -e; $2"; }
await() {
    for _ in $(seq 150); do
        if on "$@" >"$work/said" 2>&1; then return; fi
        kill -0 "$(cat "$work/$1.pid")" || break
        sleep 3
    done
    echo "not true on host $1: $2"
    cat "$work/said"
    return 1
}
explain() {
    for host in 1 2; do
        on $host 'journalctl -n 30 -u rackferry-agent -u libvirtd; grep denied /var/log/audit/audit.log | tail -n 30' ||
            tail -n 30 "$work/$host.log"
    done
}
trap explain EXIT

echo "two machines boot, without a time server"
ip link add wire up type bridge
ip address add 10.0.0.254/24 dev wire
for host in 1 2; do
    ip tuntap add tap$host mode tap
    ip link set tap$host master wire up
    TMPDIR=$work $QEMU -nodefaults -display none -no-reboot -machine q35 -accel tcg -cpu max -m 2048 \
        -uuid "$(cat /proc/sys/kernel/random/uuid)" -kernel "$kernel" -initrd "$machine/initrd" \
        -append "console=ttyS0 quiet mitigations=off no_timer_check tsc=reliable panic=-1 security=selinux systemd.hostname=r$host-h1" \
        -drive "file=$machine/disk,format=raw,if=virtio,snapshot=on" -device virtio-rng-pci -serial "file:$work/$host.log" \
        -nic tap,ifname=tap$host,script=no,downscript=no,model=virtio-net-pci,mac=52:54:00:00:00:0$host &
    echo $! >"$work/$host.pid"
done
for host in 1 2; do
    await $host '[ $(getenforce) = Enforcing ]; systemctl is-active libvirtd'
    for package; do on $host "cat >${package##*/}" <"$package"; done
done

echo "a site is made"
on 1 'dpkg --install ./*.deb >/dev/null'
on 2 'dpkg --install rackferry-agent_*.deb >/dev/null'
join=$(on 1 'rackferry setup' | grep RACKFERRY_TOKEN)
for host in 1 2; do
    on $host "$join"'
        printf "#!/bin/sh\ncat /proc/self/oom_score_adj >/run/score-of-hook\n" >/usr/local/bin/hook
        chmod +x /usr/local/bin/hook
        cat >>/etc/rackferry/agent.toml
        sed -i "1i multifd_channels = 2" /etc/rackferry/agent.toml
        systemctl restart rackferry-agent
        [ $(systemctl is-active systemd-time-wait-sync) = activating ]' <<END
local_disks = ["/var/lib/libvirt/images"]
[hooks]
program = "/usr/local/bin/hook"
END
done

echo "a domain migrates with its disk, there and back"
disk=/var/lib/libvirt/images/db.img
on 1 "head -c 4M /dev/urandom >$disk; cat >db.xml; virsh define db.xml; virsh start db" <<END
<domain type='kvm'><name>db</name><memory>65536</memory><os><type machine='q35'>hvm</type></os><devices>
<disk><driver name='qemu' type='raw' cache='none'/><source file='$disk'/><target dev='vda'/></disk>
</devices></domain>
END
contents=$(on 1 "cksum $disk")
await 1 'rackferry vm list | grep db; rackferry doctor'
for host in 2 1; do
    on 1 "rackferry migrate db --to r$host-h1 --verify"
    on $host '[ $(virsh domstate db) = running ]; grep -q :svirt_t:s0:c /proc/$(cat /run/libvirt/qemu/db.pid)/attr/current'
    [ "$(on $host "cksum $disk")" = "$contents" ]
    await $((3 - host)) '[ -z "$(virsh list --all --name)" ]'
    on $((3 - host)) 'journalctl | grep -q "Started rackferry-channel-"'
    on $((3 - host)) 'journalctl | grep -q "Started rackferry-status-"'
    await $((3 - host)) "[ ! -e $disk ]; rm $disk.rackferry-left-*"
done

echo "only the agent is protected from the OOM killer"
on 2 'cat >own.toml; rackferry-agent vm start own.toml
    own=$(head -n 1 /sys/fs/cgroup/machine.slice/rackferry-vm-own-*.scope/cgroup.procs)
    [ "$(cat /proc/$(pidof rackferry-agent)/oom_score_adj /proc/$own/oom_score_adj /run/score-of-hook | xargs)" = "-500 0 0" ]' <<END
name = "own"
memory = "64MiB"
accel = "kvm"
END
for host in 1 2; do on $host '! journalctl -u rackferry-agent | grep fallback'; done

echo "an agent starts while its clock is behind its certificate"
on 2 'date --set="-1 day"; systemctl restart rackferry-agent; rackferry-agent vm list | grep own'
await 1 'rackferry doctor | grep "^agent.away: r2-h1"'
on 2 'date --set="+1 day -1 minute"'
await 1 'rackferry doctor | grep "^clock: r2-h1"'
trap - EXIT
echo passed

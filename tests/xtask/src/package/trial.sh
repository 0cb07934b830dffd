# In a mount namespace of its own. $1: a folder, with an upgrade in newer/; the rest: packages.
set -eu
scratch=$1/trial
shift
mkdir "$scratch"
mount -t tmpfs tmpfs "$scratch"
cd "$scratch"
mkdir changes work root
mount -t overlay -o "lowerdir=/,upperdir=changes,workdir=work" overlay root
mount -t proc proc root/proc
mkdir -p root/run/packages
cp -r "$@" ../newer root/run/packages
in_root() { chroot root "$@"; }

# The lab unpacks its QEMUs, and installs none.
in_root sh -c 'dpkg --ignore-depends=qemu-system-x86 --install /run/packages/*.deb'
for unit in rackferry-agent rackferry-coordinator rackferry-guest; do
    test -L "root/etc/systemd/system/multi-user.target.wants/$unit.service"
done
in_root getent passwd rackferry
in_root getent group rackferry-guest
in_root rackferry-agent --version
in_root rackferry-guest --version
test -e root/usr/include/rackferry_group.h
# It ends with 0 whatever it complains of.
complaints=$(in_root systemd-analyze verify rackferry-agent.service rackferry-coordinator.service rackferry-guest.service 2>&1)
[ -z "$complaints" ] || { echo "units: $complaints"; exit 1; }

# What people add.
mkdir -p root/etc/rackferry/tls root/var/lib/rackferry/agent root/var/lib/rackferry/coordinator
touch root/etc/rackferry/tls/key.pem root/var/lib/rackferry/agent/x root/var/lib/rackferry/coordinator/x
for example in root/usr/share/doc/rackferry-*/examples/*.toml; do
    cp "$example" root/etc/rackferry/
done

# $@: a command that would remove the agent.
is_refused_during_a_migration() {
    held=root/var/lib/rackferry/agent/definitions
    mkdir -p $held
    touch $held/db.json $held/db.xml
    if in_root "$@" >said 2>&1; then exit 1; fi
    grep 'db has an open migration' said
    in_root systemctl is-enabled rackferry-agent
    in_root rackferry-agent --version
    rm $held/db.json
}
is_refused_during_a_migration dpkg --purge rackferry-agent
in_root dpkg --purge rackferry-coordinator
test -e root/etc/rackferry/tls/key.pem
in_root dpkg --purge rackferry-agent rackferry rackferry-guest
if in_root getent group rackferry-guest; then exit 1; fi
if in_root getent passwd rackferry; then exit 1; fi
test -e root/var/lib/rackferry-agent.purged.*/definitions/db.xml
test -e root/var/lib/rackferry-coordinator.purged.*/x
rm -r root/var/lib/rackferry-*.purged.*
nothing_is_left() {
    left=$(find changes -name '*rackferry*' ! -type c ! -path 'changes/run/packages/*')
    [ -z "$left" ] || { echo "left behind: $left"; exit 1; }
}
nothing_is_left

# rpm does not know the packages of this Debian.
in_root sh -c 'rpm --install --nodeps /run/packages/*.rpm'
in_root getent passwd rackferry
in_root getent group rackferry-guest
in_root sh -c 'rpm --upgrade --nodeps /run/packages/newer/*.rpm'
in_root systemctl is-enabled rackferry-guest
is_refused_during_a_migration rpm --erase rackferry-agent
in_root rpm --erase rackferry-agent rackferry-coordinator rackferry rackferry-guest
test -e root/var/lib/rackferry/agent/definitions/db.xml
rm -r root/var/lib/rackferry
nothing_is_left

# In a mount namespace of its own. $1: a folder; the rest: packages.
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
cp "$@" root/run/packages
in_root() { chroot root "$@"; }

# The lab unpacks its QEMUs, and installs none.
in_root sh -c 'dpkg --ignore-depends=qemu-system-x86 --install /run/packages/*.deb'
rm -r root/run/packages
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
in_root dpkg --purge rackferry-coordinator
test -e root/etc/rackferry/tls/key.pem
in_root dpkg --purge rackferry-agent rackferry rackferry-guest
if in_root getent group rackferry-guest; then exit 1; fi
left=$(find changes -name '*rackferry*' ! -type c)
[ -z "$left" ] || { echo "left behind: $left"; exit 1; }
! in_root getent passwd rackferry

#!/bin/sh
# Rackferry's agent writes this hook, and removes it with the last file in ../rackferry.
# After a boot of this host, it keeps libvirt from starting a domain that may run elsewhere by now.
# Arguments: the domain's name, and what libvirt is about to do.
[ "$2" = prepare ] || exit 0
for note in "/etc/libvirt/hooks/rackferry/$1".pair "/etc/libvirt/hooks/rackferry/$1".restart; do
    if [ -f "$note" ] && ! grep -qxFf /proc/sys/kernel/random/boot_id "$note"; then
        echo "rackferry: this domain may run on another host since this one went down, and must" \
            "not start here. Let rackferry-agent connect, and see rackferry doctor. If no" \
            "coordinator can answer, and you are certain that it runs nowhere else, delete $note" >&2
        exit 1
    fi
done

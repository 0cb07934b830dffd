#!/bin/sh
# If /run/trap-STEP exists, tells the trial when that step is under way, and runs the command in the file.
spring() {
    command=$(cat "/run/trap-$1")
    rm "/run/trap-$1"
    echo "trap: $1"
    eval "$command"
}
exec >/dev/console 2>&1
[ ! -e "/run/trap-$1" ] || spring "$1"
if [ "$1" = close ] && [ -e /run/trap-move ]; then
    {
        while [ -e /sys/class/infiniband/rxe0 ]; do sleep 0.1; done
        spring move
    } &
fi
exit 0

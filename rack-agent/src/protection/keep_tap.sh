# shellcheck shell=sh
# Removes a primary's filter from a persistent tap, once its QEMU and its agent have both ended.
# Arguments: the tap, and the processes of that QEMU and of the agent.
tap=$1 qemu=$2 agent=$3
ours() { tc filter show dev "$tap" ingress 2>/dev/null | grep "handle $(printf %#x "$qemu") .*flowid 7266:"; }
# A process that has ended has no command line, even before its parent has noticed that.
lives() { grep -qsa . "/proc/$1/cmdline"; }
# A signal to all processes of the agent's service must not end this one.
trap '' HUP INT TERM

# Any other tap ends with its QEMU.
ip -details link show dev "$tap" | grep -q 'persist on' || exit 0
while filter=$(ours); do
    if ! lives "$qemu" && ! lives "$agent"; then
        tc filter del dev "$tap" ingress pref 1 protocol all handle "$qemu" bpf || exit
        # This class says that the qdisc was added for the filter.
        case $filter in *7266:2*)
            [ -n "$(tc filter show dev "$tap" ingress)" ] || tc qdisc del dev "$tap" ingress
        esac
    fi
    sleep 1
done

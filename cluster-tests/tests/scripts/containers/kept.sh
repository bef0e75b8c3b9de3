#!/bin/bash
# Files that outlast a stop, or the loss of a container's memory.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

says() { sk "$@" 2>&1; }

files_are_kept_until_a_reset() {
    create box --cpu 0.5
    inside box 'echo one >/note; rm /bin/vi'
    prints '*in the volume store*STOPPED*' says stop box --keep-files --wait
    prints 0 allocated cpu_millis
    prints "$image" field image get box
    sk stop box
    sk image prune --older-than 0s
    sk start box --wait
    prints one inside box 'test ! -e /bin/vi; cat /note'
    prints '*has written are discarded*' says reset box
    eventually inside box 'test -e /bin/vi; test ! -e /note'
    prints '*--keep-files*' says stop box --keep --wait
    refuses 'already stopped without them' sk stop box --keep-files
    terminate box
}

# many_stops COUNT: each start is on the other agent. Prints the milliseconds of each.
many_stops() {
    local round sum agent began look='cd /data; md5sum * | md5sum'
    create box
    for round in $(seq "$1"); do
        sum=$(inside box "mkdir -p /data; head -c 50000 /dev/urandom >/data/$round; rm -f /data/$((round - 3))
            echo $round >>/data/log; $look")
        agent=$(agent_of box)
        sk stop box --keep-files --wait >/dev/null
        sk agents cordon "$agent" >/dev/null
        began=${EPOCHREALTIME/./}
        sk start box --wait >/dev/null
        echo "start $round: $(((${EPOCHREALTIME/./} - began) / 1000)) ms"
        sk agents uncordon "$agent" >/dev/null
        prints "${sum%% *} -" inside box "$look"
    done
    terminate box
}

# a_refusal_stops_nothing STORE
a_refusal_stops_nothing() {
    create box
    inside box 'head -c 3000000 /dev/urandom >/data'
    sk quota set -n default --storage 1MiB
    refuses 'its files are still on agent' sk stop box --keep-files
    eventually inside box 'test -s /data'
    sk quota set -n default --storage 100GiB

    mv "$1" "$1.away"
    touch "$1"
    refuses 'its files are still on agent' "$BINARY" --deadline 20s stop box --keep-files
    eventually inside box 'test -s /data'
    rm "$1"
    mv "$1.away" "$1"
    prints 1 field generation get box
    eventually sk stop box --keep-files
    terminate box
}

# The cluster has two slots.
a_wake_waits_for_capacity() {
    create box --idle-timeout 1s --idle-action stop
    sk wait box --for stopped
    create one
    create two
    refuses NO_CAPACITY "$BINARY" --deadline 3s exec box -- true
    eventually prints true field idle_timed_out get box
    inside box true &
    eventually prints '*PENDING*' sk get box
    terminate one
    wait $!
    terminate box two
}

a_drain_keeps_what_it_cannot_save() {
    local agent
    create box --save-memory
    inside box 'echo kept >/note; touch /dev/mqueue/queue'
    refuses 'cannot save' sk suspend box
    prints '*SUSPENDED(unsaved)*' sk list
    agent=$(agent_of box)
    refuses 'left on' sk agents drain "$agent" --deadline 3s
    prints '*SUSPENDED(unsaved)*' sk list
    "$BINARY" agents drain "$agent" --terminate
    sk agents uncordon "$agent"
    prints kept inside box 'cat /note'
    terminate box
}

# Go listens with it otherwise, and CRIU cannot save such a socket.
multipath_tcp_is_off() {
    local look='cat /proc/sys/net/mptcp/enabled 2>/dev/null || echo 0'
    create box --save-memory
    prints 0 inside box "$look"
    sk suspend box
    sk resume box
    prints 0 inside box "$look"
    terminate box
}

parallel_forks_succeed() {
    local name forks=()
    create box --save-memory
    inside box 'echo kept >/note'
    for name in a b c d; do
        sk fork box $name --wait &
        forks+=($!)
    done
    for name in "${forks[@]}"; do wait "$name"; done
    for name in box a b c d; do prints kept inside $name 'cat /note'; done
    terminate box a b c d
}

a_resize_leaves_room() {
    create box --save-memory --memory 16MiB --disk 64MiB
    sk update box --memory 1GiB
    sk exec box --detach -- sh -c 'dd if=/dev/urandom bs=520M count=1 iflag=fullblock | { head -c1 >/full; sleep 999; }'
    eventually inside box 'test -s /full'
    sk suspend box
    sk resume box
    inside box 'pidof dd'
    terminate box
}

"$@"

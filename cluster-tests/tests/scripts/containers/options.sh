#!/bin/bash
# Resizes, mounted images, and CPU use that keeps a sandbox awake.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

ALLOCATE='dd if=/dev/zero of=/dev/null bs=100M count=1 2>/dev/null; echo $?'

a_running_container_is_resized() {
    local before
    before=$(allocated memory_bytes)
    create box --cpu 500m --memory 64MiB --home-size 16MiB "$@"
    sk exec box --detach -- sleep 600
    prints 137 sk exec box -- sh -c "$ALLOCATE"
    sk update box --cpu 1 --memory 256MiB
    eventually prints $((256 << 20)) memory_limit box
    eventually prints 100000 cpu_limit box
    prints 0 sk exec box -- sh -c "$ALLOCATE"
    prints $((before + (256 << 20))) allocated memory_bytes

    sk exec box --detach --name hog -- sh -c 'dd if=/dev/zero bs=100M count=1 | { head -c1; touch /full; sleep 600; }'
    eventually inside box 'test -e /full'
    refuses 'it uses 1' sk update box --memory 80MiB
    refuses 'has at most' sk update box --memory 900GiB
    refuses 'has at most' sk update box --cpu 900
    sk process kill box hog
    eventually sk update box --memory 80MiB --cpu 200m
    eventually prints 20000 cpu_limit box
    prints 137 sk exec box -- sh -c "$ALLOCATE"
    prints '1 *sleep 600*' inside box 'echo $SANDKEEPER_SANDBOX_GENERATION; ps'

    sk stop box --wait
    sk update box --memory 96MiB
    sk start box --wait
    prints $((96 << 20)) memory_limit box
    terminate box
    prints "$before" allocated memory_bytes
}

# build_data WORD: the image `data` has two layers, and the upper one deletes a file.
build_data() {
    mkdir -p context
    printf 'FROM %s\nRUN mkdir /set && echo %s >/set/word && touch /set/deleted\nRUN rm /set/deleted\n' "$image" "$1" >context/Dockerfile
    sk image build -t data context
}

# sandboxes_share_a_mounted_image COUNT
sandboxes_share_a_mounted_image() {
    local number
    build_data first
    sk template create reader --image "$image" --mount-image data:/mnt/data -- :pause
    for number in $(seq "$1"); do
        sk create "box$number" --template reader --mode strong
    done
    build_data second
    create newer --mount-image data:latest:/mnt/data --mount-image "$image:/opt/tools" "${@:2}"
    prints second sk run --template reader --mount-image data:/other -- cat /other/set/word
    sk image delete data
    sk template delete reader
    sk image prune --older-than 0s
    for number in $(seq "$1"); do
        prints 'word first' inside "box$number" 'cd /mnt/data/set; ls; cat word'
    done
    prints 1 sh -c "grep -rlx first --include=word --exclude-dir=builds '${DEV_DIR:-.}' | wc -l"
    prints 'second 0' inside newer 'cat /mnt/data/set/word; stat -c %u /opt/tools/bin/busybox'
    refuses 'Read-only' inside newer 'touch /mnt/data/set/new'
    sk reset box1
    eventually prints '2 first' inside box1 'echo $SANDKEEPER_SANDBOX_GENERATION; cat /mnt/data/set/word'

    refuses 'data in namespace default' create box --mount-image data:/mnt
    refuses 'NAME:/PATH' create box --mount-image data
    refuses /proc create box --mount-image "$image:/proc/data"
    refuses 'must not contain' create box --home --mount-image "$image:/home"
    terminate newer $(seq -f box%g "$1")
}

a_working_sandbox_is_not_idle() {
    local work='while [ ! -e "$0" ]; do :; done; sleep 600' finished=/tmp/finished-$$
    sk create busy --mode strong --idle-timeout 2s --idle-cpu 0.02 "$@" -- sh -c "$work" $finished
    sk create unwatched --mode strong --idle-timeout 6s "$@" -- sh -c "$work" $finished
    sk wait unwatched --for suspended
    prints PHASE_RUNNING field phase get busy
    inside busy "touch $finished"
    sk wait busy --for suspended
    rm -f $finished
    terminate busy unwatched
}

a_working_container_is_not_idle() { a_working_sandbox_is_not_idle --image "$image"; }

"$@"

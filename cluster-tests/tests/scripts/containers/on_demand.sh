#!/bin/bash
# Images that start before they are downloaded. The agent `a0` has the setting `on-demand`, unless a function says otherwise.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

# A loopback name, so that no mistake leads to a public registry.
image=localhost:1/varied:1
export LC_ALL=C

add_layer() { # DIRECTORY TAR-OPTION...
    tar -C "$1" --numeric-owner --sort=name "${@:2}" -cf layer.tar .
    umoci raw add-layer --image layout:image layer.tar
    rm -r "$1"
}

random_file() { head -c "$2" /dev/urandom >"$1"; } # PATH SIZE

wait_for_index() { eventually prints '*READY' field index_status image get "$1"; }

import() {
    umoci gc --layout layout
    tar -C layout -cf image.tar .
    sk image import image.tar --name "$1"
    wait_for_index "$1"
}

# Imports an image with every kind of file in /data and /special, and this many directories of 420 KB in /rounds. `reference` gets what umoci
# makes of it.
import_varied() {
    local number
    umoci init --layout layout
    umoci new --image layout:image
    mkdir -p one/{bin,etc,tmp,root,special,data/{gone,emptied,deep/er,many}} two/data/{emptied,deep} three/{data,rounds}
    cp /bin/busybox one/bin/
    chroot one /bin/busybox --install -s /bin
    cc -static -O2 -o one/bin/describe "${0%/*}/describe.c"
    printf 'root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/:/bin/sh\n' >one/etc/passwd
    (
        cd one/data
        for number in {1..300}; do random_file "many/$number" $((number * 37)); done
        random_file large 9MB
        echo same | tee same copy linked setuid private attributes replaced removed {gone,emptied,deep/er}/file \
            "$(printf 'long%.0s' {1..60})" $'not\xffutf-8' 'with space' >/dev/null
        touch empty
        ln linked deep/link
        ln -s "$(printf 'far/%.0s' {1..60})" dangling
        ln -s large symbolic
        mkfifo ../special/fifo
        chown 1000:2000 setuid private deep
        chmod 4755 setuid
        chmod 600 private
        setfattr -n user.note -v text attributes deep
        cp ../bin/busybox capable
        setcap cap_net_raw=ep capable
    )
    add_layer one --xattrs --xattrs-include='*'
    echo new | tee two/data/{replaced,emptied/new} >/dev/null
    touch two/data/{.wh.removed,.wh.gone,emptied/.wh..wh..opq}
    truncate -s 5MB two/data/sparse
    echo end >>two/data/sparse
    add_layer two --format=pax --sparse
    for number in $(seq "${1:-0}"); do
        mkdir "three/rounds/$number"
        head -c 420KB /dev/urandom | split -b 70KB - "three/rounds/$number/"
    done
    echo same >three/data/same-in-another-layer
    add_layer three --format=gnu
    umoci unpack --image layout:image reference
    import "$image"
}

expected() { chroot reference/rootfs /bin/describe "$1" | sort; } # DIRECTORY

# equals_reference SANDBOX [DIRECTORY]
equals_reference() { diff -a <(expected "${2:-/data}") <(sk exec "$1" -- describe "${2:-/data}" | sort) >&2; }

image_stat() { query ".stats.image.$2 // 0" stats "$1"; } # SANDBOX FIELD

is_on_demand() { prints '*loaded on demand*' sk explain "$1"; }

contents() { find . -path '*/contents/of-*' -type f | wc -l; }

files_arrive_when_they_are_opened() {
    local before
    create box "$@"
    is_on_demand box
    inside box 'ls -lR /data; du -x /data; find /data -type f -size +1' >/dev/null
    before=$(image_stat box present_bytes)
    ((before < 4000000 && $(image_stat box total_bytes) > 15000000)) || fail "the agent has $before bytes before any read"
    equals_reference box
    equals_reference box /special
    (($(image_stat box present_bytes) > before + 14000000)) || fail 'the statistics miss the files that were read'
    prints '*image on demand, * present, files awaited: 0*' sk stats box
    refuses 'Permission denied' sk exec box --user 65534 -- cat /data/private
    inside box 'echo more >>/data/same; chmod 600 /data/copy; mv /data/many/1 /data/moved'
    prints 'same more same same' inside box 'cd /data; cat same copy same-in-another-layer'
    create second "$@"
    equals_reference second
    terminate box second
}

# The quota has room for the image, but not for as much again.
an_index_needs_no_quota() {
    sk quota set --namespace tight --storage "$(($(stat -c %s image.tar) / 1024 + 1))KiB"
    SANDKEEPER_NAMESPACE=tight import "$image"
}

# gVisor hides some attributes, so this compares with the whole image under gVisor.
gvisor_gets_the_same_files() {
    create box "$@"
    is_on_demand box
    sk exec box -- describe /data | sort >on-demand
    create whole "$@" --mount-image "$image:/mounted"
    create whole-too "$@"
    prints '*unpacked whole*' sk explain whole-too
    sk exec whole-too -- describe /data | sort | diff -a - on-demand
    sk exec box -- cat /data/large | cmp - reference/rootfs/data/large
    terminate box whole whole-too
}

# An image with other layers and the same files adds no contents, and another namespace has its own.
contents_are_stored_once_for_each_namespace() {
    local before
    before=$(contents)
    mkdir -p again/again
    cp -a reference/rootfs/data/{many,large} again/again
    add_layer again
    import localhost:1/varied:2
    image=localhost:1/varied:2 create box
    is_on_demand box
    inside box 'diff -r /data/many /again/many; cmp /data/large /again/large'
    prints "$before" contents
    terminate box

    sk image share "$image"
    create box -n other
    (($(query .stats.image.present_bytes stats box -n other) < 4000000)) || fail "a namespace has another's contents"
    sk terminate box -n other --wait
}

features_work() {
    create box
    is_on_demand box
    inside box 'echo more >>/data/same; chown 7 /data/many/2; mv /data/many/3 /data/moved'
    sk exec box -- describe /data/many | sort >changed
    sk cp box:/data/many/299 copied
    cmp copied reference/rootfs/data/many/299
    sk suspend box
    sk resume box
    sk stop box --keep-files --wait
    sk start box --wait
    sk fork box copy --wait
    for name in box copy; do
        prints 'same more' inside "$name" 'cat /data/same'
        diff <(sed 's/ time=[^ ]*//' changed) <(sk exec "$name" -- describe /data/many | sort | sed 's/ time=[^ ]*//')
        sk exec "$name" -- cat /data/moved | cmp - reference/rootfs/data/many/3
    done
    terminate box copy
}

a_disk_works() {
    create box --disk 64MiB
    is_on_demand box
    inside box 'echo more >>/data/same'
    sk stop box --keep --wait
    sk start box --wait
    is_on_demand box
    prints 'same more' inside box 'cat /data/same'
    equals_reference box /data/many
    terminate box
}

files_of_an_exited_container_are_copied() {
    sk create box --image "$image" -- sh -c 'echo more >>/data/same; exit 1'
    sk wait box --for failed
    sk cp box:/data/large copied
    cmp copied reference/rootfs/data/large
    terminate box
}

# is_unpacked_whole REASON FLAG...
is_unpacked_whole() {
    create box "${@:2}"
    prints "*unpacked whole, because*$1*" sk explain box
    equals_reference box
    terminate box
}

a_mounted_image_works() {
    create box --mount-image "$image:/mounted"
    sk exec box -- cat /mounted/data/large | cmp - reference/rootfs/data/large
    terminate box
}

# The agent has the default setting.
the_rest_follows() {
    create box
    is_on_demand box
    eventually prints true query '.stats.image | .present_bytes == .total_bytes' stats box
}

# read_in_background ROUND: the reader starts at once, and outlasts the agent.
read_in_background() {
    sk exec box --detach -- sh -c "describe /rounds/$1 >/tmp/partial; mv /tmp/partial /tmp/round-$1" >/dev/null
}

# Every line is right, or is an I/O error. Prints nothing unless there was such an error.
check_round() {
    eventually inside box "test -e /tmp/round-$1"
    inside box "cat /tmp/round-$1" | sort >found
    prints 7 wc -l <found
    prints '' comm -23 <(sed '/: Input\/output error$/d' found) <(expected "/rounds/$1")
    grep -c 'Input/output error$' found >errors || true
}

# outlives_its_fetcher ROUND: the container has lost its shim, so the sandbox gets another one.
outlives_its_fetcher() {
    eventually prints '*FAILED' field phase get box
    sk reset box
    sk wait box
    read_in_background "$1"
}

# After a fault has ended, the files that failed are there.
round_recovers() { eventually equals_reference box "/rounds/$1"; }

a_reader_waits() {
    eventually prints '*waiting for: 1*' sk explain box
    prints '[1-9]' image_stat box awaited_files
}

"$@"

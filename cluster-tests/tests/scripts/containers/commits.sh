#!/bin/bash
# The commit of a container's files, through chains of forks.
# shellcheck disable=SC2016 # The sandbox's shell expands these.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

# files SANDBOX ARGUMENT...: runs files.py with the host's Python, in the sandbox's root directory and user namespace.
files() {
    local namespace process flags=()
    namespace=$(inside "$1" 'readlink /proc/self/ns/pid')
    # lsns fails if any process of the host ends while it reads /proc.
    process=$({ find /proc/[0-9]*/ns/pid -lname "*\[${namespace//[^0-9]/}\]" 2>/dev/null || :; } | cut -d/ -f3 | sort -n | sed -n 1p)
    [ "/proc/$process/ns/user" -ef /proc/self/ns/user ] || flags=(--user)
    nsenter --target "$process" "${flags[@]}" --wd="/proc/$process/root" /usr/bin/python3 -I - "${@:2}" <"${0%/*}/files.py"
}

# replace SANDBOX COPY DIRECTORY...: forks and terminates the sandbox, and compares the directories.
replace() {
    files "$1" describe "${@:3}" >expected
    sk fork "$1" "$2" --wait
    terminate "$1"
    files "$2" describe "${@:3}" | diff expected - >&2
}

# layers SANDBOX: the number of its image's layers.
layers() { inside "$1" 'grep " / " /proc/mounts' | grep -o 'lowerdir=[^,]*' | tr : '\n' | wc -l; }

every_property_is_copied() {
    create box "$@"
    files box create srv/first
    inside box 'mkdir -p /srv/replaced/old /srv/to-file/old /srv/merged/old; touch /srv/to-directory /srv/deleted
        rm /bin/vi; chown 1000:1000 /; chmod 775 /'
    replace box second srv
    files second create srv/second
    inside second 'cd /srv; rm -r replaced to-* deleted; mkdir -p replaced/new merged/new to-directory; touch to-file
        cp -a /bin /new; rm /new/ed; /new/busybox rm -r /bin; /new/busybox mv /new /bin'
    replace second third srv bin
    inside third 'touch /bin/added'
    replace third fourth srv bin
    prints '1000 775' inside fourth 'stat -c "%u %a" /'
    terminate fourth
}

what_an_image_cannot_hold_is_refused() {
    create box
    inside box 'truncate -s 65G /large'
    refuses 'large: an image cannot hold over 64 GiB of holes' sk fork box copy
    inside box 'rm /large; mkdir -p $(printf "%0200d/" $(seq 19))'
    refuses 'an image cannot hold a path' sk fork box copy
    terminate box
}

nested_data_is_copied() {
    local data=(var/lib/docker var/lib/containers)
    create box --nesting
    files box create "${data[@]}"
    files box create-overlay "${data[@]}"
    replace box second "${data[@]}"
    inside second 'test ! -e /.sandkeeper-nested; rm -r /var/lib/containers/* /var/lib/docker/fifo'
    replace second third var/lib/docker
    prints '' inside third 'ls /var/lib/containers'
    terminate third
}

a_disk_gets_nested_data_once() {
    create box --nesting
    inside box 'touch /var/lib/docker/note'
    sk fork box copy --wait
    image=$(field image get copy) create kept --nesting --disk 64MiB
    inside kept 'rm /var/lib/docker/note'
    sk stop kept --wait
    sk start kept
    eventually prints 'empty' inside kept 'ls /var/lib/docker; echo empty'
    terminate box copy kept
}

a_large_layer_is_shared_until_it_is_outdated() {
    local base
    create box
    base=$(layers box)
    inside box 'mkdir -p /srv; head -c 17000000 /dev/urandom >/srv/large; touch /srv/small'
    replace box second srv
    inside second 'rm /srv/small'
    replace second third srv
    replace third fourth srv
    prints $((base + 2)) layers fourth
    inside fourth 'rm /srv/large'
    replace fourth fifth srv
    prints $((base + 1)) layers fifth
    terminate fifth
}

# nothing_accumulates ROUNDS DATA_DIRECTORY...
nothing_accumulates() {
    local base round
    create box-0
    base=$(layers box-0)
    for round in $(seq "$1"); do
        inside "box-$((round - 1))" "mkdir -p /srv; cd /srv; rm -f round-*; echo $round | tee round-$round >>log"
        sk fork "box-$((round - 1))" "box-$round" --wait
        terminate "box-$((round - 1))"
    done
    prints "log round-$1 $(seq -s ' ' "$1")" inside "box-$1" 'ls /srv; cat /srv/log'
    prints $((base + 1)) layers "box-$1"
    # Each agent has at most the image in use, and the last one that it has replaced.
    prints '[1-4]' wc -l < <(find "${@:2}" -path '*/images/layers/*' -name 'round-*')
    terminate "box-$1"
}

"$@"

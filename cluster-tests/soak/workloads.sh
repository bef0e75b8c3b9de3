#!/bin/bash
# workloads.sh FUNCTION [ARGUMENT]...: one step of a soak, run as a user of the namespace `default`. Faults may fail a workload.
# HOME is the cluster's directory, BINARY is sandkeeper, and GATEWAY is a gateway's address.
set -euo pipefail
cd

base=localhost:1/base
# No name is used twice, so that a table that never forgets one grows.
name=$1-$SRANDOM

sk() { "$BINARY" "$@"; }
create() { sk create "$name" --mode strong --ttl 2m "$@"; }
inside() { sk exec "$name" -- sh -ec "$1"; }
post() { curl -sS --fail-with-body -H "Authorization: Bearer $SANDKEEPER_TOKEN" "$GATEWAY$1" --data-binary "$2"; }
submit() { post '/sandbox/reserve?wait=true' "{\"image\": \"$base\", \"retention\": 5, $1}"; }
names() { sk "$@" | awk 'NR > 1 { print $1 }'; }
newest_database() { printf '%s\n' "$1"/log/log-* | tail -n 1; }

# Fails unless the standard input contains $1.
expect() {
    local text
    text=$(cat)
    [[ $text == *"$1"* ]] || { echo "expected $1 in: $text" >&2 && false; }
}

prepare() {
    mkdir base app
    (cd base && "$(dirname "$0")/../egress/image.sh" ../internet/authority.crt curl)
    printf 'FROM scratch\nCOPY root /\n' >base/Dockerfile
    sk image build -t $base base
    printf 'FROM %s\nCOPY data /\nRUN curl -fsS https://api.test >/page\n' $base >app/Dockerfile
    VALUE=secret sk secret set KEY --from-env VALUE
    seq 100000 >numbers
}

# Writes until the node in each of these directories has started a new log database. The newest database stays in memory, and the
# workloads alone would need an hour to fill it, which would look like a leak. This also fills the caches of entries and events.
rotate_logs() {
    local directory
    local -A before
    for directory; do before[$directory]=$(newest_database "$directory"); done
    for directory; do
        while [[ $(newest_database "$directory") == "${before[$directory]}" ]]; do
            printf '{"name": "fill-'$SRANDOM'-%s", "command": ["%s"], "pool": "quiet", "ttl": "1s", "wait_for_capacity": true}\n' \
                $(head -c 300000 /dev/urandom | base64 -w 20000 | nl) | sk create --stream -
        done
    done
}

containers() {
    trap 'sk terminate $name' EXIT
    create --image $base --memory 64MiB --port 80 --ready-tcp 80 -- sh -c 'echo serving; exec httpd -f'
    sk cp numbers "$name:/numbers"
    sk suspend "$name"
    sk resume "$name"
    inside 'cat /numbers' | cmp - numbers
    post "/v1/sandboxes/$name/exec" '{"command": ["tail", "/numbers"]}' | expect 100000
    sk logs "$name" | expect serving
    # These clients disappear in the middle of their streams.
    timeout -s KILL --foreground 1 "$BINARY" logs --follow "$name" || true
    timeout -s KILL --foreground 1 "$BINARY" exec "$name" -- sleep 60 || true
}

templates() {
    sk template get warm || sk template create warm --image $base --warm-min 1 -- :pause
    trap 'sk terminate $name' EXIT
    create --template warm
    inside 'echo claimed' | expect claimed
}

builds() {
    head -c 64K /dev/urandom >app/data
    sk image build -t "localhost:1/$name" --timeout 1m --egress-allow api.test app
    sk run --image "localhost:1/$name" --ttl 1m -- cat /page | expect hello
    sk image delete "localhost:1/$name"
}

jobs() {
    submit '"command": "wc -c", "stdin": "four"' | expect '"stdout":"4\n"'
    submit '"command": "sleep 60", "time_limit": 0.2' | expect '"status":"time_limit"'
}

cases() {
    local blob
    blob=$(post /v1/blobs @numbers | grep -o 'sha256:[0-9a-f]*')
    submit '"files": {"source": "read n; sleep $((n - 1)); wc -l"}, "compile": {"command": "cp source program"},
        "command": ["sh", "program"], "time_limit": 2, "cases": [
            {"stdin": {"blob": "'"$blob"'"}, "expected_output": "99999"},
            {"stdin": "1", "expected_output": "wrong"},
            {"stdin": "60"}
        ]' | expect '"status":"accepted"'
}

egress() {
    trap 'sk terminate $name' EXIT
    create --image $base --egress-allow 'api.test,*.wild.test' --egress-header 'api.test=X-Key:${secret:KEY}' -- :pause
    inside "curl -fsS -m 20 --fail-early https://api.test http://api.test https://$name.wild.test" | expect hello
    inside '! curl -fs -m 20 https://forbidden.test'
    # The update closes the first of these connections, and the sandbox's end closes the second.
    inside 'for host in a.wild api; do setsid curl -s https://$host.test/events >/dev/null 2>&1 & done; sleep 0.5'
    sk update "$name" --egress-allow api.test
    sk egress log "$name" | expect forbidden.test
}

volumes() {
    trap 'sk terminate $name --wait; sk volume delete $name; sk volume snapshot delete $name' EXIT
    create --image $base --home-size 16MiB --disk 16MiB -- :pause
    # The pause leaves time for a periodic checkpoint.
    inside 'cd /home/agent; head -c 200000 /dev/urandom | tee /copy >data; md5sum data >sum; sync /copy data sum; sleep 4'
    sk stop "$name" --wait
    sk start "$name" --wait
    inside 'cmp /copy /home/agent/data'
    sk volume snapshot create "$name" --volume "$name.home"
    sk volume create "$name" --from "$name"
    sk run --image $base --ttl 1m --volume "$name:/clone" --working-dir /clone -- md5sum -c sum
}

# Deletes all objects of a kind, and waits until they are gone. $1 lists them, and $2 deletes one.
delete_all() {
    local left one
    until left=$(names $1 | sed "\|^$base|d") && [[ -z $left ]]; do
        for one in $left; do sk $2 "$one" || true; done
        sleep 1
    done
}

# Deletes everything except the base image.
clean() {
    delete_all 'template list' 'template delete'
    delete_all list terminate
    for kind in volume 'volume snapshot' image; do delete_all "$kind list" "$kind delete"; done
    # The second prune removes the logs of the builds that the first has removed.
    until sk image prune --older-than 1s && sleep 1 && sk image prune --older-than 1s; do sleep 1; done
    # Agents would keep interrupted pulls for an hour, and images until their disks are nearly full.
    for agent in soak*/data; do
        touch -c -d yesterday "$agent"/images/{partial,blobs,layers}/*
        for image in $(names agent image list --data-dir "$agent"); do
            sk agent image remove "$image" --data-dir "$agent"
        done
    done
}

"$@"

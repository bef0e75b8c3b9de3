#!/bin/bash
# Requests for nesting that must fail.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

run() { "$BINARY" run --image localhost:1/busybox:1 --nesting "$@" -- true; }

with_processes() {
    refuses '--runtime oci' "$BINARY" run --nesting -- true
    refuses --allow-nesting sk template install docker --base-image localhost:1/debian
}

without_the_flag() { refuses --allow-nesting run; }

with_the_flag() {
    local plain granted
    plain=$(field token token create plain --role user -n default)
    granted=$(field token token create granted --role user -n default --grant nesting)
    eventually run --token "$granted"
    refuses grant run --token "$plain"
    refuses grant sk --token "$plain" template create own --image localhost:1/busybox:1 --nesting
    refuses grant sk --token "$plain" template install docker --base-image localhost:1/busybox:1
    refuses network run --network host
    refuses nesting run --runtime-class gvisor
}

"$@"

#!/bin/bash
# Measures one namespace's creates alone and under another's flood, and the flood's throughput alone and beside them.
#
# Several binaries are measured in turns, each round on a new open cluster, which has no rate limits. The table has the
# medians. See `cargo measure fairness --help`.
set -euo pipefail
set -- "${SANDKEEPER_TEST_BINARY:?run this script with cargo measure fairness}" "$@"
port=${PORT:-12200}
work=$(mktemp -d)
unset "${!SANDKEEPER_@}"
export SANDKEEPER_SERVERS=127.0.0.1:$port,127.0.0.1:$((port + 10)),127.0.0.1:$((port + 20))

stop() {
    jobs -pr | xargs -r kill || true
    wait
}
trap 'stop; rm -rf "$work"' EXIT

start() {
    rm -rf "$work/cluster" "$work/log"
    "$sandkeeper" dev --runtime simulated --agents 64 --slots 4096 --base-port "$port" --data-dir "$work/cluster" \
        </dev/null >"$work/log" 2>&1 &
    for _ in {1..600}; do
        if grep -qs "Ready in" "$work/log"; then return; fi
        sleep 0.1
    done
    cat "$work/log" >&2
    return 1
}

# creates NAMESPACE CALLERS DURATION RESULT
creates() {
    "$sandkeeper" -n "$1" -o json bench --work create --rounds 1 --concurrency "$2" --duration "$3" >"$work/$4.json"
}

for _ in $(seq "${ROUNDS:-5}"); do
    for sandkeeper; do
        start
        creates busy "${CALLERS:-256}" 4s busy
        creates quiet 1 4s quiet
        creates busy "${CALLERS:-256}" 5s flood &
        sleep 0.5
        creates quiet 1 4s flooded
        wait $!
        stop
        jq -s --arg binary "$sandkeeper" 'add | {$binary, errors: ([.[].errors[]] | add // 0), figures: [
            .[0].p50_ms, .[1].p50_ms, .[0].p99_ms, .[1].p99_ms, .[1].p99_ms / .[0].p99_ms, .[2].per_second, .[3].per_second
        ]}' "$work"/{quiet,flooded,busy,flood}.json >>"$work/rounds"
    done
done

echo "| Binary | p50 ms alone | flooded | p99 ms alone | flooded | p99 ratio | Flood per second alone | contended | Errors |"
echo "| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |"
jq -rs 'def median: sort | .[length / 2 | floor] * 10 | round / 10;
    group_by(.binary)[] | [.[0].binary, (map(.figures) | transpose[] | median), (map(.errors) | add)] | "| \(join(" | ")) |"
' "$work/rounds"

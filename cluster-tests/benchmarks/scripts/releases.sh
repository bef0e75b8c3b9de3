#!/usr/bin/env bash
# Compares the create rates of two binaries in short turns, so that drift in the machine's speed affects both alike.
# Each turn has a new secured cluster of three nodes, and uses that binary's client. A lone caller uses a follower.
# See `cargo measure releases --help`.
set -euo pipefail
(($# == 1)) || { echo "usage: cargo measure releases OLD_BINARY" >&2; exit 2; }
binaries=("$1" "${SANDKEEPER_TEST_BINARY:?run this script with cargo measure releases}")
unset "${!SANDKEEPER_@}"
work=$(mktemp -d)
stop() { jobs -pr | xargs -r kill; wait; }
trap 'stop; rm -rf "$work"' EXIT

turn() {
    local side=$1 tls=$work/cluster/tls/admin deadline=$((SECONDS + 60)) servers callers
    rm -rf "$work/cluster" "$work/log"
    "${binaries[side]}" dev --secure --runtime simulated --agents 64 --slots 4096 --data-dir "$work/cluster" \
        --base-port "${PORT:-27400}" </dev/null >"$work/log" 2>&1 &
    until grep -qs '^node-3' "$work/log"; do
        ((SECONDS < deadline)) && kill -0 $! || { cat "$work/log" >&2; exit 1; }
        sleep 0.1
    done
    servers=$(awk '/^node-/ { print $4, $3 }' "$work/log" | sort | cut -d' ' -f2 | paste -sd,)
    for callers in ${CALLERS:-1 256}; do
        "${binaries[side]}" --servers "$servers" --ca-file "$tls/ca.crt" --cert-file "$tls/tls.crt" --key-file "$tls/tls.key" -o json \
            bench --work create --rounds 1 --concurrency "$callers" --duration $((callers < 256 ? 2 : 6))s | jq ".[0] + {side: $side}"
    done >>"$work/turns"
    stop
}

for round in $(seq "${ROUNDS:-9}"); do
    turn $((round % 2))
    turn $((1 - round % 2))
done
echo "callers  old/s  new/s  ratio  quartiles  old p99 ms  new p99 ms  errors"
jq -rs 'def at(part): sort | .[length * part | floor];
    group_by(.concurrency)[] | group_by(.side) as $sides | ($sides | transpose | map(.[1].per_second / .[0].per_second)) as $ratios
    | .[0].concurrency, ($sides[] | map(.per_second) | at(0.5)), ($ratios | at(0.5), at(0.25), at(0.75)),
      ($sides[] | map(.p99_ms) | at(0.5)), ([0, .[].errors[]] | add)' "$work/turns" |
    LC_ALL=C xargs printf '%7d %6.0f %6.0f %6.2f  %.2f-%.2f %11.1f %11.1f %7d\n'

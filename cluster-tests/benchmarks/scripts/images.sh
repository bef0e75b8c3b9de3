#!/bin/bash
# Measures image builds in turns with buildah, and first starts in turns with ctr. All traffic stays on loopback.
#
# Each round has a new cluster, registry and containerd. See `cargo measure images --help`.
set -euo pipefail
export LC_ALL=C
sandkeeper=$(realpath "${SANDKEEPER_TEST_BINARY:?run this script with cargo measure images}")
port=${PORT:-12100}
registry=127.0.0.1:$((port + 50))
base=$registry/base:1
top=$(mktemp -d)
work=$top/round
daemons=()
unset "${!SANDKEEPER_@}"
export SANDKEEPER_SERVERS=127.0.0.1:$port DOCKER_CONFIG=$top
echo "{}" >"$top/config.json"

buildah() { command buildah --root "$work/buildah" --runroot "$work/buildah-run" --storage-driver overlay "$@"; }
ctr() { command ctr --address "$work/containerd.sock" --namespace image-bench "$@"; }
client() { /usr/bin/time --append --output "$work/client-kib" --format 'client %M' "$sandkeeper" "$@"; }

# start READY_TEXT COMMAND...
start() {
    local log=$work/daemon-${#daemons[@]}.log
    "${@:2}" </dev/null >"$log" 2>&1 &
    daemons+=($!)
    for _ in {1..600}; do
        if grep -qs "$1" "$log"; then return; fi
        sleep 0.1
    done
    cat "$log"
    return 1
}

clean() {
    if ((${#daemons[@]})); then kill "${daemons[@]}" || true; fi
    wait
    daemons=()
    awk -v prefix="$work/" 'index($2, prefix) == 1 { print $2 }' /proc/mounts | sort -r | xargs -r umount -l
    rm -rf --one-file-system "$work"
}
exec 3>&2
trap '[ $? = 0 ] || tail -n 30 "$top/log" >&3; clean; rm -rf --one-file-system "$top"' EXIT

record() { printf '%5d MiB  %s\t%s\n' "$size" "$1" "$2" >>"$top/results"; }

# measure LABEL COMMAND...
measure() {
    sync
    local begin=${EPOCHREALTIME/./}
    "${@:2}"
    record "$1 (ms)" $(((${EPOCHREALTIME/./} - begin) / 1000))
}

# Prints the subcommand and the peak resident memory in KiB of a process and of each living descendant.
peaks() {
    local args
    if [ "/proc/$1/exe" -ef "$sandkeeper" ] && mapfile -d '' args <"/proc/$1/cmdline"; then
        awk -v kind="${args[1]:-}" '/^VmHWM/ { print kind, $2 }' "/proc/$1/status" || true
    fi
    for child in $(pgrep -P "$1"); do peaks "$child"; done
}

# Records the largest process of each kind. Shims end with their sandboxes, and are not measured.
record_memory() {
    peaks "${daemons[0]}" | cat - "$work/client-kib" >"$work/peaks"
    local kind kib
    for kind in server agent gateway client; do
        kib=$(grep "^$kind " "$work/peaks" | cut -d ' ' -f 2 | sort -n | tail -n 1)
        record "peak memory: $kind (MiB)" $((kib / 1024))
    done
}

# Five layers of 64 KiB files that compress to about half, and three commands.
write_context() {
    mkdir -p "$work"/context/{1..5}
    {
        echo "FROM $base"
        for part in {1..5}; do
            head -c $((size * 1048576 / 10)) /dev/urandom | basenc --base16 -w0 | split -a4 -b64K - "$work/context/$part/"
            echo "COPY $part /data/$part"
        done
        printf 'RUN %s\n' 'find /data -type f >/list' 'sort /list >/sorted' 'rm /list'
    } >"$work/context/Dockerfile"
    # The client trusts the times only of files that are this old.
    sleep 3
}

start_daemons() {
    start '^Ready in' "$sandkeeper" dev --runtime oci --nodes 1 --agents 2 --base-port "$port" --data-dir "$work/cluster"
    if [ -f "$work/cluster/client.env" ]; then . "$work/cluster/client.env"; fi
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: $work/registry}}, http: {addr: '$registry'}}" >"$work/registry.yml"
    start 'listening on' docker-registry serve "$work/registry.yml"
    printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]\n' >"$work/containerd.toml"
    start 'successfully booted' containerd --config "$work/containerd.toml" --address "$work/containerd.sock" \
        --root "$work/containerd" --state "$work/containerd-state"
}

import_base() {
    mkdir -p "$work/base/bin"
    cp /bin/busybox "$work/base/bin"
    "$work/base/bin/busybox" --install "$work/base/bin"
    printf 'FROM scratch\nCOPY bin /bin\n' >"$work/base/Dockerfile"
    buildah build -t "$base" "$work/base"
    buildah push "$base" "oci-archive:$work/base.tar"
    client image import "$work/base.tar" --name "$base"
}

pull_and_run() {
    ctr images pull --plain-http "$registry/app:1"
    ctr run --rm "$registry/app:1" "bench-$$" true
}

round() {
    write_context
    start_daemons
    client agents cordon agent-2
    import_base
    local build=(buildah build --pull-never --isolation chroot -t app)
    for kind in cold unchanged; do
        measure "$kind build: sandkeeper" client image build -t app "$work/context"
        measure "$kind build: buildah --layers" "${build[@]}" --layers "$work/context"
    done
    measure 'cold build: buildah without a cache' "${build[@]}" "$work/context"
    client image export app "$work/app.tar"
    skopeo copy --preserve-digests --dest-tls-verify=false "oci-archive:$work/app.tar" "docker://$registry/app:1"
    # Like containerd, the second agent has seen neither the image nor its base.
    client agents cordon agent-1
    client agents uncordon agent-2
    measure 'first start: sandkeeper' client run --image app -- true
    measure 'first start: ctr pull and run' pull_and_run
    record_memory
    clean
}

for size in ${SIZES:-50 500}; do
    for _ in $(seq "${ROUNDS:-3}"); do round </dev/null >"$top/log" 2>&1; done
done
printf '%-55s %8s %8s %8s\n' '' median min max
sort -t $'\t' -k1,1 -k2,2n "$top/results" | awk -F '\t' -v rounds="${ROUNDS:-3}" '
    { values[++count] = $2 }
    count == rounds { printf "%-55s %8d %8d %8d\n", $1, values[int((count + 1) / 2)], values[1], $2; count = 0 }'

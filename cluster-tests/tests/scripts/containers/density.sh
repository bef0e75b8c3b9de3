#!/bin/bash
# Overcommitted containers. The guest runs some of these functions too, with cgroup v2.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/common.sh"

# group CONTROLLER SANDBOX: its control group. Here and below, SANDBOX may be followed by flags.
group() {
    local top=/sys/fs/cgroup
    [[ ! -d $top/$1 ]] || top+=/$1
    find "$top" -type d -name "$(field sandbox_id get "${@:2}")" | grep .
}

# reserves MILLIS MIB SANDBOX. The CPUs of a sandbox that reserves its whole limit count twice.
reserves() {
    if [[ -d /sys/fs/cgroup/cpu ]]; then
        prints $(($1 * 1024 / 1000)) cat "$(group cpu "${@:3}")/cpu.shares"
    else
        prints "$(($1 / 10)) $(($2 << 20))" cat "$(group cpu "${@:3}")"/{cpu.weight,memory.low}
    fi
}

forty_containers_run() {
    local index
    for index in {1..40}; do sk create "box-$index" --cpu 1 --memory 2GiB --grace 0s --image "$image" -- :pause; done
    for index in {1..40}; do
        sk wait "box-$index" --for running
        prints "box-$index" inside "box-$index" hostname
    done
    prints 2000 allocated cpu_millis
    prints $((20 << 30)) allocated memory_bytes
    prints 100000 cpu_limit box-40
    prints $((2 << 30)) memory_limit box-40
    reserves 50 512 box-40
    refuses 'insufficient free CPU' create more --cpu 1 --memory 2GiB
    prints '' findings
}

findings() {
    { sk doctor cluster -o json || true; } | jq -r '.findings[] | select(.check == "reservations") | .status, .message'
}

doctor_names_an_agent_without_control_groups() {
    prints 'warning *cannot enforce reservations*agent-1' findings
    sk quota delete --default
    prints '' findings
}

# Leaves the sandboxes for `weights_are_kept`.
weights_follow_reservations() {
    sk quota set -n default --cpu-overcommit 20 --memory-overcommit 4
    create full -n full --cpu 500m --memory 32MiB --grace 0s
    create resized --cpu 1 --memory 64MiB --grace 0s
    reserves 1000 32 full -n full
    reserves 50 16 resized
    sk quota set -n default --cpu-overcommit 5
    reserves 50 16 resized
    sk update resized --memory 128MiB
    eventually reserves 200 32 resized

    sk template create weighed --image "$image" --cpu 400m --memory 32MiB --grace 0s --warm-min 1 --warm-max 1 -- :pause
    sk template share weighed
    eventually prints 1 query .template.pool.ready template get weighed
    [[ $(sk create claimed -n full --template default/weighed 2>&1) == *'claimed a warm instance'* ]]
    eventually reserves 800 32 claimed -n full
    sk template delete weighed
}

weights_are_kept() {
    eventually inside resized true
    reserves 1000 32 full -n full
    reserves 800 32 claimed -n full
    reserves 200 32 resized
    prints 100000 cpu_limit resized
    sk quota delete -n default
    sk update resized --cpu 300m --memory 64MiB
    eventually reserves 600 64 resized
    terminate resized
    sk terminate -n full full claimed --wait
}

# hold MIB: a script whose own process fills this much memory, and then blocks on a pipe.
hold() { echo "mkfifo /dev/shm/pipe\$\$; exec dd if=/dev/zero bs=$1M count=1 1<>/dev/shm/pipe\$\$"; }

# process NAME SANDBOX: the ID of its process with this name.
process() {
    local procs pid
    procs=$(find "$(group memory "${@:2}")" -name cgroup.procs -exec cat {} +)
    for pid in $procs; do
        [[ $(cat "/proc/$pid/comm" 2>/dev/null) != "$1" ]] || { echo "$pid" && return; }
    done
    fail "$2 has no process $1"
}

# holds PID MIB. The counters in `status` would lag by up to 64 page faults, each of which may be a huge page.
holds() { awk -v least=$(($2 << 10)) '/^Anonymous/ { held = $2 } END { exit held < least }' "/proc/$1/smaps_rollup"; }

holds_or_is_dead() { holds "$@" || ! grep -q ^RssAnon "/proc/$1/status"; }

# limits_all SANDBOX MIB: the group around the sandboxes has a limit that leaves the host this much.
limits_all() {
    local limit total
    limit=$(find "$(group memory "$1")/.." -maxdepth 1 \( -name memory.max -o -name memory.limit_in_bytes \) -exec cat {} +)
    total=$(awk '/^MemTotal/ { print $2 }' /proc/meminfo)
    [[ $limit != max ]] && ((limit < (total << 10) - ($2 << 20)))
}

in_phase() { query ".sandboxes[] | select(.phase == \"PHASE_$1\") | .name | select(startswith(\"hog\"))" list; }

# Six sandboxes grow to almost three times the agent's memory. Each process that must survive would be a likely victim of the
# kernel. With the ID of the agent's process, that is stopped meanwhile, so only the kernel's limit protects the host.
# all_grow_at_once CAPACITY-MIB [AGENT]
all_grow_at_once() {
    local unit=$(($1 / 16)) agent=${2:-} name pid outside large small triggers=() hogs=() evicted
    sk quota set -n default --memory-overcommit 8
    sk create large -n full --memory $((6 * unit))MiB --grace 0s --mode strong --image "$image" -- sh -c "$(hold $((5 * unit)))"
    sk create small --memory $((8 * unit))MiB --grace 0s --mode strong --image "$image" -- sh -c "$(hold $((unit / 4)))"
    for name in hog-{1..6}; do
        sk create "$name" --memory $((8 * unit))MiB --keep-files --grace 0s --mode strong --image "$image" -- \
            sh -c "sleep 3600; $(hold $((7 * unit)))"
        inside "$name" "echo $name >/note"
        triggers+=("$(eventually process sleep "$name")")
        hogs+=("$(process sh "$name")")
    done
    large=$(eventually process dd large -n full)
    small=$(eventually process dd small)
    mkfifo "pipe$$"
    dd if=/dev/zero bs=$((8 * unit))M count=1 iflag=fullblock 1<>"pipe$$" 2>/dev/null &
    outside=$!
    # shellcheck disable=SC2064 # The IDs are known now.
    trap "kill $outside || true; ${agent:+kill -CONT $agent}" EXIT
    eventually holds "$outside" $((8 * unit))
    eventually holds "$large" $((5 * unit))
    eventually limits_all small $((8 * unit))

    [[ -z $agent ]] || kill -STOP "$agent"
    kill "${triggers[@]}"
    for pid in "${hogs[@]}"; do eventually holds_or_is_dead "$pid" $((7 * unit)); done
    [[ -z $agent ]] || kill -CONT "$agent"

    # One of them fits beside the others.
    eventually prints 'hog-? hog-? hog-? hog-? hog-?*' in_phase FAILED
    holds "$outside" $((8 * unit)) || fail 'the process outside the sandboxes has died'
    holds "$large" $((5 * unit)) || fail "the sandbox without overcommit has died: $(sk get large -n full)"
    holds "$small" $((unit / 4)) || fail "the sandbox within its reservation has died: $(sk get small)"
    eventually sk exec large -n full -- true
    eventually inside small true

    mapfile -t evicted < <(in_phase FAILED)
    for name in hog-{1..6}; do
        # A survivor keeps the agent under pressure.
        [[ " ${evicted[*]} " == *" $name "* ]] || terminate "$name"
    done
    for name in "${evicted[@]}"; do
        prints 'evicted: its agent ran short of memory*' query .sandbox.reason get "$name"
        sk start "$name" --wait-for-capacity --wait
        prints "$name" inside "$name" 'cat /note'
    done
    terminate small "${evicted[@]}"
    sk terminate large -n full --wait
    sk quota delete -n default
}

# Agents `a0` and `a1` have 512 MiB each.
real_use_steers_placement() {
    local name
    sk quota set -n default --memory-overcommit 16
    create hog --agent-label name=a0 --memory 512MiB --grace 0s
    create idle --agent-label name=a1 --memory 512MiB --grace 0s
    sk exec hog --detach -- sh -c "$(hold 380)"
    eventually prints true query .agent.busy agents get a0
    prints '*a0 *READY,BUSY*' sk agents list
    for name in one two three; do
        create $name --memory 64MiB --grace 0s
        prints a1 agent_of $name
    done
    create pinned --agent-label name=a0 --memory 64MiB --grace 0s
    terminate pinned

    # The agent takes no new work before anything has to be evicted.
    sk exec hog --detach -- sh -c "$(hold 80)"
    eventually prints memory query '.agent.pressure[]?' agents get a0
    refuses pressure create pinned --agent-label name=a0 --memory 64MiB
    prints 2 inside hog 'pidof dd | wc -w'
    inside hog 'killall dd'
    eventually prints 'false 0' query '.agent | .busy // false, (.pressure | length)' agents get a0
    create pinned --agent-label name=a0 --memory 64MiB --grace 0s
    terminate hog idle one two three pinned
}

"$@"

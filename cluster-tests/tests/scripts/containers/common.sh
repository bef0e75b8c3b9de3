# shellcheck shell=bash
# The tests in tests/cluster/oci/ start a cluster, and call a script with the name of one of its functions.
# shellcheck source-path=SCRIPTDIR
. "${0%/*}/../nesting/common.sh"

image=${IMAGE:-localhost:1/busybox:1}

create() { sk create "$@" --mode strong --image "$image" -- :pause; }

# query FILTER ARGUMENT...: applies a filter of jq to the output of a command.
query() { sk "${@:2}" -o json | jq -r "$1"; }

agent_of() { field agent_id get "$1"; }

# allocated RESOURCE: the sum over all agents.
allocated() { query "[.agents[].allocated.$1 // 0 | tonumber] | add" agents list; }

terminate() {
    local name
    for name; do sk terminate "$name" --wait; done
}

# limit SANDBOX FILE...: the first field of the first of its control files that exists.
limit() { inside "$1" "cd /sys/fs/cgroup; cat ${*:2} 2>/dev/null | cut -d' ' -f1"; }
memory_limit() { limit "$1" memory.max memory/memory.limit_in_bytes; }
cpu_limit() { limit "$1" cpu.max cpu/cpu.cfs_quota_us; }

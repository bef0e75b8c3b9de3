# shellcheck shell=bash
# The tests in tests/cluster/nesting/ start a cluster, and call a script with the name of one of its functions.
set -Eeuo pipefail
shopt -s inherit_errexit
trap 'echo "failed in ${FUNCNAME[*]}, line $LINENO: $BASH_COMMAND" >&2' ERR

sk() { "$BINARY" --deadline 10m "$@"; }

# inside SANDBOX SCRIPT
inside() { sk exec "$1" -- sh -ec "$2"; }

fail() {
    echo "${FUNCNAME[*]:2}: $1" >&2
    exit 1
}

# prints PATTERN COMMAND...: the command succeeds, and its words match the glob.
prints() {
    local found
    found=$("${@:2}" | tr -s '[:space:]' ' ')
    # shellcheck disable=SC2053
    [[ ${found% } == $1 ]] || fail "expected '$1' from ${*:2}, found '$found'"
}

# refuses TEXT COMMAND...: the command fails, and prints the text.
refuses() {
    local found
    ! found=$("${@:2}" 2>&1) || fail "${*:2} succeeded: $found"
    [[ $found == *"$1"* ]] || fail "expected '$1' from ${*:2}, found '$found'"
}

eventually() {
    local deadline=$((SECONDS + 120))
    until ("$@") 2>attempt.log; do
        ((SECONDS < deadline)) || fail "timed out: $*: $(cat attempt.log)"
        sleep 0.3
    done
}

# field NAME ARGUMENT...: the first such field in the JSON output of a command.
field() { sk "${@:2}" -o json | sed -nE "s/.*\"$1\": \"?([^\",]*).*/\1/p" | sed -n 1p; }

# What the host has of a sandbox with this ID.
traces() {
    grep -F "$1" /proc/mounts || true
    find /sys/fs/cgroup -type d -name "*$1*" -prune 2>/dev/null || true
}

terminate_without_a_trace() {
    local id link bridge
    id=$(field sandbox_id get "$1")
    link=$(inside "$1" 'cat /sys/class/net/eth0/iflink')
    bridge=$(ip netns | sed -n "s/-$id.*//p")
    prints '*/sys/fs/cgroup/*' traces "$id"
    prints "* $link: *" ip -n "$bridge" -o link
    sk terminate "$1" --wait
    eventually prints '' traces "$id"
    eventually prints "!(* $link: *)" ip -n "$bridge" -o link
}

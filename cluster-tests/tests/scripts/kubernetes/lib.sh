# shellcheck shell=bash disable=SC2034
# What the node and the steps share.

# The name has dots, and is too long for an agent's ID.
NODE=worker-1.in-a-zone-with-a-long-name.in-a-region-with-a-long-name.internal
NODE_IP=10.50.0.1
# The node's only neighbour serves packages and S3. Its address is not private, so sandboxes may reach it.
OUTSIDE=203.0.113.2

# Repeats a command until it succeeds.
eventually() {
    local deadline=$((SECONDS + 300)) output
    until output=$("$@" 2>&1); do
        ((SECONDS < deadline)) || { printf 'timed out: %s\n%s\n' "$*" "$output" >&2; return 1; }
        sleep 2
    done
}

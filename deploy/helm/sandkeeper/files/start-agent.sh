#!/bin/sh
# Starts an agent whose sandboxes outlive its pod.
set -eu

# The container runtime kills every process in a stopped container's cgroup. The guards that enforce the leases and
# expiry times of sandboxes must survive that, so the agent leaves the cgroup before it starts any.
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mkdir -p /sys/fs/cgroup/sandkeeper-agent
    echo $$ >/sys/fs/cgroup/sandkeeper-agent/cgroup.procs
else
    for root in /sys/fs/cgroup/*/cgroup.procs; do
        echo $$ >"$root"
    done
fi

# An agent's ID is a DNS label. A node's name may have dots and be longer.
id=$(echo "$NODE_NAME" | tr . -)
if [ ${#id} -gt 63 ]; then
    id=$(echo "$id" | cut -c 1-54)-$(echo "$NODE_NAME" | sha256sum | cut -c 1-8)
fi

# An agent that has run without an image store of its own has its containers in containerd.
if [ -n "${KEEP_RUNTIME_OF:-}" ]; then
    if [ -e "$KEEP_RUNTIME_OF/ledger" ] && [ ! -e "$KEEP_RUNTIME_OF/images" ]; then
        set -- "$@" --runtime containerd
    else
        install -d -m 0700 "$KEEP_RUNTIME_OF/images"
    fi
fi

# The parent, tini, stays in the container's cgroup. If it is killed, the agent must die too.
exec setpriv --pdeathsig KILL sandkeeper "$@" --agent-id "$id"

#!/bin/bash
# measure.sh 'ROLE:PID...' NODE_DIRECTORY...: prints `VALUE TOLERANCE NAME` for each resource of a soak's idle cluster.
# A value is the sum over all nodes or agents. HOME is the cluster's directory, in which the agents' are named soak*.
set -u
shopt -s nullglob
cd

count() { echo "$(wc -l) $*"; }
sum() { echo "$(awk '{ sum += $1 } END { print sum }') $*"; }

for role in nodes agents gateway; do
    processes=($(grep -oP "$role:\K\d+" <<<"$1" | sed 's|^|/proc/|'))
    each=${#processes[@]}
    # A node may have one more log database open for a reader.
    [[ $role == nodes ]] && kib=24576 || kib=4096
    awk '/^RssAnon:/ { print $2 }' "${processes[@]/%//status}" | sum $((each * kib)) "$role: memory (KiB)"
    find "${processes[@]/%//fd}" -mindepth 1 | count $((each * 4)) "$role: file descriptors"
    awk '/^Threads:/ { print $2 }' "${processes[@]/%//status}" | sum $((each * 3)) "$role: threads"
done
shift

du -skD "$@" | sum $(($# * 20480)) 'nodes: directories (KiB)'
# images.xfs is a sparse file system image, whose files count instead.
du -sk --exclude=images.xfs soak*/data | sum 4096 'agents: directories (KiB)'
# A complete entry of the step cache stays until the agent's next sweep.
find soak*/data -regex '.*/builds/[^/]*' -exec test -e {}/record.json \; -prune -o -print | count 12 'agents: files'
# An upload whose node was killed keeps unused blobs from a prune for 5 minutes.
du -sk store | sum 2048 'store: size (KiB)'
find store -type f | count 24 'store: files'

{ grep "$HOME" /proc/self/mounts && ls /run/netns; } | count 0 'host: mounts'
losetup --list | grep "$HOME" | count 0 'host: loop devices'
for agent in soak*/data; do
    find /sys/fs/cgroup/{,*/}sandkeeper/"${agent%/data}"-* /dev/null -mindepth 1 -type d
done | count 0 'host: control groups'
{ ip -o link && ip -all netns exec ip -o link; } | grep '^[0-9]' | count 0 'host: network interfaces'
{ nft list ruleset && ip -all netns exec nft list ruleset; } | count 0 'host: firewall lines'
# Each of the three agents starts these shims on first use.
shared=' shim-(tasks|jobs|egress)$'
pgrep -lf "$HOME" | grep -vE "$shared" | count 0 'host: processes'
pgrep -lf "$HOME" | grep -E "$shared" | count 9 'host: shared shims'

#!/bin/sh
# serve.sh RECORDS: runs world.mjs in a new network namespace, which is linked only to the current one.
# Run it in a private network namespace, and in a directory that world.sh has filled.
set -eu

ip netns add internet
ip link add internet type veth peer name eth0 netns internet
ip address add 198.51.100.1/24 dev internet
ip link set internet up
for last in 2 3 4 5 8 53; do ip -n internet address add 198.51.100.$last/24 dev eth0; done
ip -n internet address add 10.99.0.2/32 dev eth0
ip -n internet link set eth0 up
ip -n internet link set lo up
ip route add 10.99.0.2 via 198.51.100.2
# One address has only closed ports, one is silent, and one has no route.
ip netns exec internet nft 'add table ip world; add chain ip world input { type filter hook input priority 0; };
    add rule ip world input ip daddr 198.51.100.5 meta l4proto tcp reject with tcp reset'
ip neighbour add 198.51.100.9 lladdr 02:00:00:00:00:09 dev internet
ip route add unreachable 198.51.100.10
exec nsenter --net=/run/netns/internet node "$(dirname "$0")/world.mjs" "$1"

#!/bin/sh
# cluster.sh PRIMARY=REPLICA...: makes one cluster of these nodes, and waits until each of them knows all of it. Nodes that have their roles
# already keep them.
set -eu

shards=$#
nodes=$(echo "$@" | tr '=' ' ')

# says NODE PATTERN COMMAND...: whether a line of the reply matches.
says() (
    node=$1 pattern=$2
    shift 2
    redis-cli -h "$node" "$@" | grep -Eq "$pattern"
)

knows_replicas() { [ "$(redis-cli -h "$1" cluster nodes | grep -c 'slave .* connected')" -ge "$shards" ]; }

eventually() {
    for _ in $(seq 300); do
        if "$@"; then return; fi
        sleep 0.2
    done
    echo "the nodes do not form a cluster: $*" >&2
    exit 1
}

index=0
for pair in "$@"; do
    if says "${pair%=*}" '^cluster_slots_assigned:0' cluster info; then
        redis-cli -e -h "${pair%=*}" cluster addslotsrange $((index * 16384 / shards)) $(((index + 1) * 16384 / shards - 1))
        redis-cli -e -h "${pair%=*}" cluster set-config-epoch $((index + 1))
    fi >/dev/null
    index=$((index + 1))
done

# Nodes meet by address; they do not resolve names. Containers that were stopped may have other addresses now, so they meet again.
for node in $nodes; do
    address=$(getent ahostsv4 "$node" | sed 's/ .*//;q')
    for other in $nodes; do
        [ "$other" = "$node" ] || redis-cli -e -h "$other" cluster meet "$address" 6379 >/dev/null
    done
done

for pair in "$@"; do
    # A primary without slots has no role yet.
    if says "${pair#*=}" 'myself,master .* connected\s*$' cluster nodes; then
        eventually says "${pair#*=}" '^OK' cluster replicate "$(redis-cli -h "${pair%=*}" cluster myid)"
    fi
done

for node in $nodes; do
    eventually says "$node" '^cluster_state:ok' cluster info
    eventually says "$node" '^(role:master|master_link_status:up)' info replication
    eventually knows_replicas "$node"
done
echo "the cluster serves"

#!/bin/bash
# An emulated cluster on one machine: N nodes, each with an address, a hostname, /tmp and /dev/shm.
#
#   cluster.sh up N [DIR...]    make node1 .. nodeN, 10.77.0.1 .. 10.77.0.N, which share each DIR
#   cluster.sh shape RATE [US]  limit every node's way out to RATE (1gbit; none), delay it by US
#   cluster.sh exec K CMD...    run CMD on node K; environment and directory are kept
#   cluster.sh link K up|down   the cable of node K
#   cluster.sh kill K           kill every process on node K
#   cluster.sh down             remove all of it
#
# A node is a network, UTS, mount and IPC namespace, held by one sleeping process; a bridge in a
# namespace of its own joins them, so nothing is added to the machine's own network. Rates are kept
# by tc's token bucket, delays by `delay` (see delay.c), for few kernels have netem. Root only.
# MPITRAIN_CLUSTER names the cluster (default mt): two names are two clusters side by side.
# A third argument of `shape` replaces the token bucket's size and queue, in tc's words.
#
# Each node has its own /tmp, /var/tmp and $TMPDIR. Below these, the nodes share only the DIRs, the
# checkout and the cluster's state. All other directories are the machine's, and so are shared.
set -eu
name=${MPITRAIN_CLUSTER:-mt}
home=${TMPDIR:-/tmp}/mpitrain-cluster-$name
here=$(dirname "$(readlink -f "$0")")
subnet=10.77.0
queue=0  # of iptables, each node has its own

nodes() { find "$home" -name 'pid.*' 2>/dev/null | sed 's/.*pid\.//' | sort -n; }

enter() {
    local pid directory
    pid=$(cat "$home/pid.$1")
    directory=$(pwd -P)
    shift
    [ -d "/proc/$pid/root$directory" ] || directory=/
    # With nsenter's --wd, relative paths would lead into the caller's /tmp.
    exec nsenter -t "$pid" -n -u -m -i env --chdir="$directory" "$@"
}

up() {
    local count=$1 node
    realpath -e / "${@:2}" > /dev/null  # names a DIR that is missing
    mkdir "$home" || { echo "cluster $name is up already, or was not taken down" >&2; exit 1; }
    trap 'down' ERR
    ip netns add "$name-switch"
    ip -n "$name-switch" link add bridge type bridge
    ip -n "$name-switch" link set bridge up
    { echo "127.0.0.1 localhost"
      for node in $(seq "$count"); do echo "$subnet.$node node$node"; done; } > "$home/hosts"
    for node in $(seq "$count"); do add_node "$node" "${@:2}"; done
    echo "up: $(nodes | sed 's/^/node/' | tr '\n' ' ')"
}

add_node() {
    local node=$1 space=$name-$1
    ip netns add "$space"
    ip link add "port$node" netns "$name-switch" type veth peer name eth0 netns "$space"
    ip -n "$name-switch" link set "port$node" master bridge up
    ip -n "$space" addr add "$subnet.$node/24" dev eth0
    ip -n "$space" link set eth0 up
    ip -n "$space" link set lo up
    # bbr, the default of some machines, paces by timers that an emulated link upsets
    ip netns exec "$space" sysctl -qw net.ipv4.tcp_congestion_control=reno
    nsenter --net="/var/run/netns/$space" unshare -u -m -i --propagation private \
        setsid bash -euc "$(declare -p home here; declare -f); boot ${*@Q}" \
        < /dev/null > "$home/boot.log" 2>&1 &
    for _ in $(seq 1000); do [ -s "$home/pid.$node" ] && return; sleep 0.02; done
    echo "node$node did not start: $(cat "$home/boot.log")" >&2
    return 1
}

# The first process in a node's namespaces. It is no command: outside them it would hide /tmp.
boot() {
    local node=$1
    hostname "node$node"
    # sysfs is mounted anew so that /sys/class/net shows the node's interfaces
    mkdir -p "$home/cgroup"
    mount --rbind /sys/fs/cgroup "$home/cgroup" || true  # the machine may have no cgroups
    mount -t sysfs none /sys && mount --rbind "$home/cgroup" /sys/fs/cgroup || true
    mount --bind "$home/hosts" /etc/hosts
    mount_directories "$@" "${here%/tests/cluster}" "$home"
    echo $$ > "$home/starting.$node"
    mv "$home/starting.$node" "$home/pid.$node"
    exec sleep infinity
}

# mount_directories NODE SHARED...: a shared directory may lie below a private one, or the reverse.
mount_directories() {
    local node=$1 private=(/tmp /var/tmp "${TMPDIR:-/tmp}") given real path disk fd index
    local -A sources  # open directories by real path, because the mounts hide their names
    shift
    mapfile -t given < <(realpath --no-symlinks "${private[@]}" "$@")
    mapfile -t real < <(realpath "${given[@]}")
    for index in "${!real[@]}"; do
        path=${real[index]} disk=${real[index]}
        [ -z "${sources[$path]:-}" ] || continue
        if ((index < ${#private[@]})); then
            disk=$home/tmp.$node.$index
            mkdir -m 1777 "$disk"
        fi
        exec {fd}< "$disk"
        sources[$path]=/proc/self/fd/$fd
    done
    mount -t tmpfs -o "size=${MPITRAIN_CLUSTER_SHM:-2g}" shm /dev/shm
    while read -r path; do  # parents first
        bind_directory "${sources[$path]}" "$path"
    done < <(printf '%s\n' "${!sources[@]}" | LC_ALL=C sort)
    for index in "${!given[@]}"; do  # in place of symbolic links that are hidden
        bind_directory "${real[index]}" "${given[index]}"
    done
}

bind_directory() { [ "$1" -ef "$2" ] || mount --no-canonicalize --mkdir --rbind "$1" "$2"; }

stop_delay() {
    [ -s "$home/delay.pid" ] || return 0
    kill "$(cat "$home/delay.pid")" 2>/dev/null || true
    rm -f "$home/delay.pid"
}

shape() {
    local rate=$1 delay=${2:-0} bucket=${3:-burst 256kb latency 20ms} node space
    stop_delay
    for node in $(nodes); do
        space=$name-$node
        ip netns exec "$space" tc qdisc del dev eth0 root 2>/dev/null || true
        ip netns exec "$space" iptables-legacy -F OUTPUT 2>/dev/null || true
        if [ "$rate" != none ]; then
            ip netns exec "$space" tc qdisc add dev eth0 root tbf rate "$rate" $bucket
        fi
        if [ "$delay" != 0 ]; then
            ip netns exec "$space" iptables-legacy -A OUTPUT -o eth0 \
                -j NFQUEUE --queue-num $queue --queue-bypass
        fi
    done
    [ "$delay" = 0 ] || start_delay "$delay"
    echo "shape: rate $rate, one-way delay $delay us"
}

start_delay() {
    local program=$home/delay
    [ -x "$program" ] || gcc -O2 "$here/delay.c" -o "$program" -lnetfilter_queue -lmnl
    setsid "$program" "$1" $(nodes | sed "s/^/$name-/") < /dev/null > "$home/delay.log" 2>&1 &
    echo $! > "$home/delay.pid"
    for _ in $(seq 250); do grep -qs ready "$home/delay.log" && return; sleep 0.02; done
    cat "$home/delay.log" >&2
    return 1
}

# Kill what runs on a node, its holder excepted unless all are to go.
kill_node() {
    local pid
    for pid in $(ip netns pids "$name-$1"); do
        [ "${2:-}" != all ] && [ "$pid" = "$(cat "$home/pid.$1")" ] && continue
        kill -9 "$pid" 2>/dev/null || true
    done
}

down() {
    local space
    trap - ERR
    stop_delay
    for space in $(ip netns list | awk '{print $1}' | grep -E "^$name-([0-9]+|switch)\$"); do
        kill_node "${space#"$name"-}" all
        ip netns del "$space"
    done
    rm -rf "$home"
}

case ${1:-} in
    up) up "${2:-2}" "${@:3}" ;;
    shape) shape "${2:-none}" "${3:-0}" "${4:-}" ;;
    exec) shift; enter "$@" ;;
    link) ip -n "$name-switch" link set "port$2" "$3" ;;
    kill) kill_node "$2" ;;
    down) down ;;
    *) sed -n '4,9p' "$0"; exit 2 ;;
esac

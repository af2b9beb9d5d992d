#!/bin/bash
# A real Slurm on the nodes that cluster.sh has made: node1 has the controller, each node a slurmd.
#
#   slurm.sh up N [FILE]  after `cluster.sh up N`; returns when all are idle. FILE: a topology.conf
#   slurm.sh run CMD...   run CMD on node1, where sbatch, squeue and scontrol find this Slurm
#   slurm.sh revive K     start the slurmd of node K again
#   slurm.sh down         cancel the jobs, end the daemons, remove everything
#
# No systemd, nothing in /etc or /run: keys, sockets, state and logs are in one folder. Times are
# short, so that a lost node is noticed within a minute; a site needs more. Root only.
# TEST_SLURM chooses the version: 24.11 (default) or 22.05. Each node has two simulated GPUs.
set -eu
name=${MPITRAIN_CLUSTER:-mt}
export MPITRAIN_CLUSTER=$name
home=${TMPDIR:-/tmp}/mpitrain-cluster-$name/slurm  # in the cluster's state, which all nodes see
cluster=$(dirname "$(readlink -f "$0")")/../cluster/cluster.sh
export SLURM_CONF=$home/slurm.conf

case ${TEST_SLURM:-24.11} in
    22.05) prefix='' node_timeout=10 ;;
    # A lost node delays a round of pings by 15 s. With less time, 24.11 gives up sound nodes too.
    24.11) prefix=/opt/mpitrain-slurm-24.11 node_timeout=25; PATH=$prefix/usr/bin:$PATH ;;
    *) echo "TEST_SLURM=$TEST_SLURM: give 24.11 or 22.05" >&2; exit 2 ;;
esac
libraries=/usr/lib/$(uname -m)-linux-gnu

on() { "$cluster" exec "$@"; }

configure() {
    local count=$1
    # a directory that is private to each node, where `revive` finds PMIx's files
    echo "PMIxCliTmpDirBase=/dev/shm" > "$home/mpi.conf"
    [ -z "$prefix" ] || echo "CgroupPlugin=disabled" > "$home/cgroup.conf"
    mknod "$home/gpu0" c 1 3 && mknod "$home/gpu1" c 1 5
    echo "Name=gpu File=$home/gpu[0-1]" > "$home/gres.conf"
    cat > "$SLURM_CONF" << END
ClusterName=$name
PluginDir=$prefix$libraries/slurm-wlm
GresTypes=gpu
SlurmctldHost=node1(10.77.0.1)
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
# a requeued job waits as long as a credential lives
AuthInfo=socket=$home/munge/socket,cred_expire=5
CredType=cred/munge
StateSaveLocation=$home/state
SlurmdSpoolDir=$home/spool.%n
SlurmctldPidFile=$home/slurmctld.pid
SlurmdPidFile=$home/slurmd.%n.pid
SlurmctldLogFile=$home/log/slurmctld.log
SlurmdLogFile=$home/log/slurmd.%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerType=sched/backfill
SchedulerParameters=bf_interval=1,sched_interval=1,sched_min_interval=0,batch_sched_delay=0
SlurmdParameters=config_overrides
ReturnToService=2
MpiDefault=none
KillWait=15
MinJobAge=600
SlurmctldTimeout=10
SlurmdTimeout=$node_timeout
MessageTimeout=10
# no node forwards messages: a lost one would make others seem lost too
TreeWidth=250
UnkillableStepTimeout=10
NodeName=node[1-$count] NodeAddr=10.77.0.[1-$count] CPUs=2 RealMemory=1000 Gres=gpu:2 State=UNKNOWN
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=train Nodes=ALL Default=YES MaxTime=01:00:00 DefaultTime=00:10:00 State=UP GraceTime=60
PartitionName=urgent Nodes=ALL PriorityTier=2 DefaultTime=00:01:00 State=UP
END
    [ -n "${2:-}" ] || return 0
    cp "$2" "$home/topology.conf"
    echo "TopologyPlugin=topology/tree" >> "$SLURM_CONF"
}

up() {
    local count=$1 node
    [ -x "$prefix/usr/sbin/slurmctld" ] ||
        { echo "Slurm ${TEST_SLURM:-24.11} is not installed: run make test-beds" >&2; exit 1; }
    mkdir "$home" "$home/state" "$home/log"
    mkdir -m 711 "$home/munge"
    chmod 711 "$home"
    head -c 1024 /dev/urandom > "$home/key"
    chmod 400 "$home/key"
    for node in $(seq "$count"); do
        mkdir "$home/spool.node$node"
        on "$node" mount -t tmpfs -o mode=711 munge "$home/munge"
        # Slurm loads PMIx from a fixed path, and refuses another version than it was built for.
        [ -z "$prefix" ] || on "$node" mount --bind "$prefix$libraries/pmix2" "$libraries/pmix2"
    done
    configure "$count" "${2:-}"
    start_munge 1
    on 1 "$prefix/usr/sbin/slurmctld"
    for node in $(seq "$count"); do revive "$node"; done
    for _ in $(seq 480); do
        [ "$(on 1 sinfo --noheader --format=%T | sort -u)" = idle ] && return
        sleep 0.25
    done
    on 1 sinfo >&2
    return 1
}

# One for each node: a shared one takes a step's credential on the second node for a replay.
start_munge() {
    on "$1" munge --no-input --socket="$home/munge/socket" > /dev/null 2>&1 ||
        on "$1" munged --key-file="$home/key" --socket="$home/munge/socket" --force \
            --pid-file="$home/munged.$1.pid" --log-file="$home/log/munged.$1.log" \
            --seed-file="$home/munge/seed" 2>> "$home/log/munged.err"
}

revive() {
    # A killed step leaves its PMIx files, and Slurm reuses step numbers after a requeue.
    rm -rf "$home/spool.node$1"/{stepd.slurm.pmix.*,pmix.*}
    on "$1" sh -c 'rm -rf /dev/shm/spmix_appdir_*'
    start_munge "$1"
    on "$1" "$prefix/usr/sbin/slurmd" -N "node$1" -d "$prefix/usr/sbin/slurmstepd"
}

down() {
    local file
    on 1 timeout 10 scancel --user=root 2> /dev/null || true
    for file in "$home"/slurmd.*.pid "$home/slurmctld.pid" "$home"/munged.*.pid; do
        [ -s "$file" ] || continue
        kill "$(cat "$file")" 2> /dev/null || true
        for _ in $(seq 100); do
            kill -0 "$(cat "$file" 2> /dev/null)" 2> /dev/null || break
            sleep 0.1
        done
    done
    rm -rf "$home" 2> /dev/null || { sleep 1; rm -rf "$home"; }  # a step may just leave its files
}

case ${1:-} in
    up) up "${2:-3}" "${3:-}" ;;
    run) shift; on 1 "$@" ;;
    revive) revive "$2" ;;
    down) down ;;
    *) sed -n '4,7p' "$0"; exit 2 ;;
esac

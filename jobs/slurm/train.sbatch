#!/usr/bin/env bash
# Train on a Slurm cluster, from one time limit to the next until all steps are done.
# Edit down to the dashed rule; then, in the repository's root:   sbatch jobs/slurm/train.sbatch
# Rendered from jobs/slurm/train.sbatch.j2 for the site generic-infiniband (never run there).
#
#SBATCH --job-name=train_text
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=8
#SBATCH --time=04:00:00
#SBATCH --hint=nomultithread
##SBATCH --no-kill  # with max_restarts: remove one # so that the job survives the loss of a node
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@180
set -euo pipefail
trap "" USR1

# module load python mpi         # what this site needs, and nothing that brings another MPI
python=.venv/bin/python
run_dir=runs/$SLURM_JOB_NAME-$SLURM_JOB_ID
program=(jobs/train_text.py --steps 20000 --out "$run_dir")
nodes=2  # that train; any further nodes of #SBATCH --nodes are spares
max_restarts=0  # how often the ranks are restarted inside the job after one is lost
standby=''  # with restarts: modules that the next ranks import ahead, such as torch,torch._dynamo
min_nodes=$nodes  # with restarts: continue on as few as these once the spare nodes are used up
max_requeues=1000
preflight=yes
# ------------------------------------------------------------------------------------------------

cd "$SLURM_SUBMIT_DIR"
ranks=$((nodes * SLURM_NTASKS_PER_NODE))
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
export SLURM_EXPORT_ENV=ALL
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
ulimit -c 0
mkdir -p "$run_dir"
touch "$run_dir/exclude"

# Signals reach this shell only: the file `stop` asks all ranks to save after the same step.
create() { rm -f "$1" && (set -C && printf '%s\n' "${@:2}" > "$1"); }
replace() { create "$run_dir/.$1" "${@:2}" && mv -f "$run_dir/.$1" "$run_dir/$1"; }
sigterm="ended by SIGTERM"
stop_asked() { [[ -f $run_dir/stop ]] && ! grep -qxE "requeue|$sigterm" "$run_dir/stop"; }
ask() { stop_asked || replace stop "$@" || true; }
job=${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID}
job=${job:-$SLURM_JOB_ID}
ask_slurm() {  # sets `shown` to the job's record, and `fate` to what Slurm is doing to the job
    local ending=" JobState=(COMPLETING|CANCELLED) "
    fate=""
    shown=" $(SLURM_TIME_FORMAT=standard scontrol show job "$job" | tr '\n' ' ')" || return 0
    if [[ $shown =~ \ Restarts=([0-9]+) ]] && ((BASH_REMATCH[1] > ${SLURM_RESTART_COUNT:-0})); then
        fate="requeued by Slurm"
    elif [[ $shown == *" Reason=TimeLimit "* ]]; then
        fate="ended at the time limit"
    elif [[ $shown == *" Reason=NodeDown "* && $shown != *" JobState=RUNNING "* ]]; then
        fate="ended by a node failure"
    elif [[ $shown =~ \ PreemptTime=([0-9][^ ]*) ]] &&
        [[ $shown == *" EndTime=${BASH_REMATCH[1]} "* || ! $shown =~ $ending ]]; then
        fate=preempted
    elif [[ $shown =~ $ending ]]; then
        fate=cancelled
    fi
}
follow_slurm() {
    ask_slurm
    case $fate in
        "") ;;
        cancelled) ask stop cancelled ;;
        *) ask requeue "$fate" ;;
    esac
}
ask_slurm
[[ $shown != *" Restarts=0 "* ]] || unset SLURM_RESTART_COUNT
trap 'ask requeue "warned of the time limit"' USR1
trap 'ask stop "$sigterm"; follow_slurm' TERM
read_outcome() {
    outcome="" why=""
    [[ ! -f $run_dir/outcome ]] || { read -r outcome; read -r why; } < "$run_dir/outcome" || true
}
set_outcome() { outcome=$1 why=$2 && replace outcome "$1" "$2" || true; }

restarted=no job_ids=""
[[ ! -f $run_dir/batch-job ]] || job_ids=$(< "$run_dir/batch-job")
if ((${SLURM_RESTART_COUNT:-0} > 0)) && grep -qxF "$SLURM_JOB_ID" <<< "$job_ids"; then
    restarted=yes
    if [[ $(tail -n 1 <<< "$job_ids") != "$SLURM_JOB_ID" ]]; then
        echo "nothing to do: a newer job has taken over $run_dir"
        exit 76
    fi
fi
if [[ $restarted == yes ]]; then  # only a person resumes a run whose outcome is final
    read_outcome
    [[ $why != "$sigterm"* ]] || outcome=requeue
    if [[ ${outcome:-requeue} == requeue ]] && stop_asked; then
        set_outcome stop "asked to stop before this start"
    fi
    if [[ ${outcome:-requeue} == requeue ]] && ((SLURM_RESTART_COUNT > max_requeues)); then
        set_outcome stop "max_requeues=$max_requeues is reached"
    fi
    if [[ ${outcome:-requeue} != requeue ]]; then
        echo "nothing to do: the run is $outcome; to resume anyway, submit a new job"
        case $outcome in done) exit 0 ;; stop) exit 76 ;; *) exit 1 ;; esac
    fi
fi
export MPITRAIN_REQUEUED=$restarted
rm -f "$run_dir/stop" "$run_dir/outcome"
[[ $restarted == yes ]] || replace batch-job ${job_ids:+"$job_ids"} "$SLURM_JOB_ID" || true
follow_slurm

exit_if_stopped() {
    follow_slurm
    if stop_asked || [[ $fate == cancelled ]]; then
        set_outcome stop "${fate:-asked to stop}"
        exit 76
    fi
}
again() {  # run the job again, from the newest checkpoint
    exit_if_stopped
    if ((${SLURM_RESTART_COUNT:-0} >= max_requeues)); then
        echo "not requeued: max_requeues=$max_requeues is reached"
        exit 76
    fi
    trap "" TERM
    local pauses=(5 15 30)
    until [[ $fate == "requeued by Slurm" ]] || scontrol requeue "$job"; do
        if [[ -z ${pauses[0]:-} ]]; then
            echo "not requeued: submit a new job to resume"
            break
        fi
        sleep "${pauses[0]}"
        pauses=("${pauses[@]:1}")
        exit_if_stopped
    done
    if [[ -s $run_dir/exclude ]]; then
        bad=$(paste -sd, "$run_dir/exclude")
        [[ ! $shown =~ \ ExcNodeList=([^ \(]+) ]] || bad=${BASH_REMATCH[1]},$bad
        scontrol update JobId="$job" ExcNodeList="$bad" || true
    fi
    exit 75
}

# With --no-kill, Slurm keeps a job running that has lost the node of this script. So the other
# nodes take turns to check, one of them every 30 s.
watch_batch_host() {
    trap "" USR1
    trap "exit 0" TERM
    # After a requeue with a dead node, Slurm 22.05 keeps nodes that fail in the job's node list.
    down() { sinfo --noheader --all --Node --states=down --format=%N --nodes="$1"; }
    sleep "$((SLURM_PROCID * 30))"
    while sleep 30; do
        # On a lost node this step can outlive its allocation, and must leave the next one alone.
        if list=$(squeue --noheader --states=RUNNING --format=%N --jobs="$job") && [[ $list ]] &&
            hosts=$(scontrol show hostnames "$list") && grep -qxF "$SLURMD_NODENAME" <<< "$hosts" &&
            { ! grep -qxF "$1" <<< "$hosts" || [[ $(down "$1") ]]; }; then
            echo "$(date +%FT%T) the batch host $1 is lost" >> "$log"
            hosts=$(grep -vxF "$(down "$list")" <<< "$hosts")
            left=$(wc -l <<< "$hosts")
            timeout 60 srun --nodes="$left" --ntasks="$left" --ntasks-per-node=1 --overlap \
                --nodelist="$(paste -sd, <<< "$hosts")" --mem=0 --mpi=none --gres=none --network=no_vni \
                "$python" -m mpitrain.cli.launcher.node_cleanup "$run_dir" - last
            "${@:2}" "$job"
        fi
        sleep "$(((SLURM_NTASKS - 1) * 30))"
    done
}
restart_options=()
if ((max_restarts > 0)); then
    restart_options=(--max-restarts "$max_restarts")
    [[ -z $standby ]] || restart_options+=(--standby "$standby")
    # Lost nodes are listed for this allocation only: a later one may get them back, repaired.
    restart_options+=(--min-nodes "$min_nodes" --exclude "$run_dir/exclude.current")
    rm -f "$run_dir/exclude.current"
    if ((others = SLURM_JOB_NUM_NODES - 1)) && ! stop_asked; then
        log=$SLURM_JOB_NAME-$SLURM_JOB_ID.log
        remedy=(scancel)
        ((${SLURM_RESTART_COUNT:-0} >= max_requeues)) || remedy=(scontrol requeue)
        (
            # After SIGTERM, srun can wait for a step that never started, and outlive the job.
            trap '{ sleep 1; kill -KILL "$(jobs -p)"; exit; } 2> /dev/null' TERM
            unset "${!SLURM_GPUS@}" "${!SLURM_NTASKS_PER_@}" "${!SLURM_CPU_BIND@}" "${!SQUEUE_@}" \
                "${!SINFO_@}" SLURM_DISTRIBUTION SLURM_HOSTFILE
            srun --job-name=watch-batch-host --nodes="$others" --ntasks="$others" \
                --ntasks-per-node=1 --exclude="$SLURMD_NODENAME" --overlap --mem=0 --mpi=none \
                --gres=none --network=no_vni \
                --no-kill --wait=0 --kill-on-bad-exit=0 --quiet --input=none --output=none \
                bash -c "$(declare -f watch_batch_host; declare -p job log python run_dir); \"\$@\"" \
                - watch_batch_host "$SLURMD_NODENAME" "${remedy[@]}" &
            wait "$!" && exit
            code=$?
            ask_slurm
            [[ $fate ]] || echo "watch-batch-host has ended with exit code $code:" \
                "if $SLURMD_NODENAME is lost, the job idles until its time limit"
        ) &
    fi
fi

if [[ $preflight == yes ]] && ((SLURM_JOB_NUM_NODES > 1)) && ! stop_asked; then
    checked=0 needed=$nodes
    if ((max_restarts > 0)); then
        needed=$min_nodes
        rm -f "$run_dir/exclude" && touch "$run_dir/exclude"
    fi
    "$python" -m mpitrain launch -n "$((SLURM_JOB_NUM_NODES * SLURM_NTASKS_PER_NODE))" \
        --run-dir "$run_dir/preflight" -m mpitrain.preflight --exclude "$run_dir/exclude" ||
        checked=$?
    echo "preflight: exit code $checked, left out: $(paste -sd, "$run_dir/exclude")"
    if ((SLURM_JOB_NUM_NODES - $(wc -l < "$run_dir/exclude") < needed)); then
        echo "fewer than $needed good nodes"
        again
    fi
fi
((max_restarts == 0)) || cp --remove-destination "$run_dir/exclude" "$run_dir/exclude.current"

if [[ $preflight == yes ]] && ! stop_asked; then
    "$python" -m mpitrain preflight --transports "$run_dir" \
        -n "$ranks" --nodes "$nodes" --exclude "$run_dir/exclude" || true
fi
rm -f "$run_dir/outcome"
code=76
if ! stop_asked; then
    "$python" -m mpitrain launch -n "$ranks" --nodes "$nodes" --exclude "$run_dir/exclude" \
        ${restart_options[@]+"${restart_options[@]}"} \
        --keep-stop --run-dir "$run_dir" "${program[@]}" &
    launched=$!
    while kill -0 "$launched" 2> /dev/null; do
        wait "$launched" || true
    done
    code=0
    wait "$launched" || code=$?
fi

set +e
# The file decides: an exit code may be one rank's of many. It is missing if the launcher is lost.
read_outcome
if [[ $outcome == "done" ]] && ((code != 0 && code != 124)); then  # the program failed afterwards
    rm -f "$run_dir/outcome"
    outcome=""
fi
if [[ -z $outcome ]]; then
    why="no outcome was left, exit code $code"
    case $code in
        0) set_outcome "done" "$why" ;;
        75) set_outcome requeue "$why" ;;
        76) set_outcome stop "asked to stop" ;;
        *) if ((code > 0 && code < 128)); then set_outcome failed "$why"; else outcome=lost; fi ;;
    esac
    if [[ $outcome == lost && $(tail -n 3 "$run_dir/starts" 2> /dev/null | uniq -c) =~ ^\ *3\  ]]; then
        set_outcome stop "lost three times after the same step"
    fi
fi
follow_slurm
if [[ $fate && $fate != cancelled ]]; then
    case $outcome:$why in
        stop:"$sigterm"*) set_outcome requeue "$fate${why#"$sigterm"}" ;;
        requeue:"$fate"*) ;;
        done: | "done:no outcome"*) set_outcome requeue "$fate" ;;
        requeue:* | failed:* | lost:*) set_outcome requeue "$fate; $why" ;;
    esac
elif [[ $why == "$sigterm"* && $shown == *JobState=* ]]; then
    set_outcome stop "${fate:-asked to stop}${why#"$sigterm"}"
fi
if [[ $outcome == requeue || $outcome == lost ]]; then
    if stop_asked; then
        set_outcome stop "asked to stop; $why"
    elif [[ -f $run_dir/stop ]] && grep -qxF "$sigterm" "$run_dir/stop"; then
        set_outcome stop "$sigterm; $why"
    fi
fi
result=$outcome${why:+: $why}
echo "$(date +%FT%T) outcome: ${result/#stop: asked to stop/stopped on request}"
"$python" -m mpitrain jobs status "$run_dir" || true
case $outcome in
    done) exit 0 ;;
    requeue | lost) again ;;
    stop) exit 76 ;;
    *) exit "$((code ? code : 1))" ;;
esac

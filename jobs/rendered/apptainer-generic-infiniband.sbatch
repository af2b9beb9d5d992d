#!/usr/bin/env bash
# Train inside an Apptainer image: srun of the host starts a container for each rank. The MPI of the
# image must speak the host's PMI; "each rank thinks it is alone" is what a mismatch looks like.
# Rendered from jobs/container/apptainer.sbatch.j2 for the site generic-infiniband (never run).
#
#SBATCH --job-name=train_text
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=8
#SBATCH --time=04:00:00
#SBATCH --hint=nomultithread
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@180
set -euo pipefail

# module load python mpi         # what this site needs, and nothing that brings another MPI
image=train.sif
pmi=pmix
run_dir=runs/$SLURM_JOB_NAME-$SLURM_JOB_ID
program=(jobs/train_text.py --steps 20000 --out "$run_dir")
max_requeues=1000
# ------------------------------------------------------------------------------------------------

cd "$SLURM_SUBMIT_DIR"
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
export SLURM_EXPORT_ENV=ALL
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
ulimit -c 0
mkdir -p "$run_dir"
run_dir=$(realpath "$run_dir")
export MPITRAIN_RUN_DIR=$run_dir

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
rm -f "$run_dir/stop" "$run_dir/outcome"
[[ $restarted == yes ]] || replace batch-job ${job_ids:+"$job_ids"} "$SLURM_JOB_ID" || true
follow_slurm

again() {  # run the job again, from the newest checkpoint
    follow_slurm
    if stop_asked || [[ $fate == cancelled ]]; then
        set_outcome stop "${fate:-asked to stop}"
        exit 76
    fi
    if ((${SLURM_RESTART_COUNT:-0} >= max_requeues)); then
        echo "not requeued: max_requeues=$max_requeues is reached"
        exit 76
    fi
    trap "" TERM
    if [[ $fate != "requeued by Slurm" ]]; then
        scontrol requeue "$job" || echo "not requeued: submit a new job to resume"
    fi
    if [[ -s $run_dir/exclude ]]; then
        bad=$(paste -sd, "$run_dir/exclude")
        [[ ! $shown =~ \ ExcNodeList=([^ \(]+) ]] || bad=${BASH_REMATCH[1]},$bad
        scontrol update JobId="$job" ExcNodeList="$bad" || true
    fi
    exit 75
}

rm -f "$run_dir/outcome"
code=76
if ! stop_asked; then
    srun --mpi="$pmi" --kill-on-bad-exit=1 --label apptainer exec --bind "$PWD,$run_dir" "$image" \
        python3 -m mpitrain.start "${program[@]}" &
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
echo "$(date +%FT%T) outcome: $outcome: $why"
case $outcome in
    done) exit 0 ;;
    requeue | lost) again ;;
    stop) exit 76 ;;
    *) exit "$((code ? code : 1))" ;;
esac

#!/usr/bin/env bash
# Train on a Slurm cluster, from one time limit to the next until all steps are done.
# Edit down to the dashed rule; then, in the repository's root:   sbatch SCRIPT
# Rendered from jobs/slurm/train.sbatch.j2 for the site frontier (never run there).
#
#SBATCH --job-name=train_text
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=8
#SBATCH --cpus-per-task=7
#SBATCH --time=04:00:00
#SBATCH --account=YOURS
#SBATCH --partition=batch
#SBATCH --core-spec=8
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@180
set -euo pipefail
trap "" USR1

set +u
module load PrgEnv-gnu cray-python
set -u
python=.venv/bin/python
run_dir=runs/$SLURM_JOB_NAME-$SLURM_JOB_ID
program=(jobs/train_text.py --steps 20000 --out "$run_dir")
nodes=2
most_restarts=1000
preflight=yes
# ------------------------------------------------------------------------------------------------

cd "$SLURM_SUBMIT_DIR"
ranks=$((nodes * SLURM_NTASKS_PER_NODE))
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
export FI_MR_CACHE_MONITOR=kdreg2
export FI_CXI_DEFAULT_CQ_SIZE=131072
ulimit -c 0
mkdir -p "$run_dir"
touch "$run_dir/exclude"

again() {  # run the job again, from the newest checkpoint
    if ((${SLURM_RESTART_COUNT:-0} >= most_restarts)); then
        echo "not requeued: restarted $most_restarts times"
        exit 76
    fi
    trap "" TERM
    scontrol requeue "$job"
    bad=$(paste -sd, "$run_dir/exclude")
    [[ -z $bad ]] || scontrol update JobId="$job" ExcNodeList="$bad" || true
    exit 75
}

rm -f "$run_dir/stop"
# Signals reach this shell only: the file asks all ranks to save after the same step.
create() { rm -f "$1" && (set -C && printf '%s\n' "${@:2}" > "$1"); }
ask() { create "$run_dir/.stop" "$1" "$2" && mv -f "$run_dir/.stop" "$run_dir/stop"; }
trap 'ask requeue "warned of the time limit"' USR1
job=${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID}
job=${job:-$SLURM_JOB_ID}
preempted() { [[ $(scontrol show job "$job") == *PreemptTime=[0-9]* ]]; }
trap 'if preempted; then ask requeue preempted; else ask stop cancelled; fi' TERM

if [[ $preflight == yes ]] && ((SLURM_JOB_NUM_NODES > 1)); then
    checked=0
    "$python" -m mpitrain launch -n "$((SLURM_JOB_NUM_NODES * SLURM_NTASKS_PER_NODE))" \
        --run-dir "$run_dir/preflight" -m mpitrain.preflight --exclude "$run_dir/exclude" ||
        checked=$?
    echo "preflight: exit code $checked, left out: $(paste -sd, "$run_dir/exclude")"
    if ((SLURM_JOB_NUM_NODES - $(wc -l < "$run_dir/exclude") < nodes)); then
        echo "fewer than $nodes good nodes"
        again
    fi
fi

rm -f "$run_dir/outcome"
"$python" -m mpitrain launch -n "$ranks" --nodes "$nodes" --exclude "$run_dir/exclude" \
    --keep-stop --run-dir "$run_dir" "${program[@]}" &
launched=$!
while kill -0 "$launched" 2> /dev/null; do
    wait "$launched" || true
done
code=0
wait "$launched" || code=$?

# The file decides: an exit code may be one rank's of many. Without it, the launcher itself is lost.
outcome=lost why="no outcome was left, exit code $code"
if [[ -s $run_dir/outcome ]]; then
    { read -r outcome; read -r why; } < "$run_dir/outcome" || true
elif ((code > 0 && code < 128)); then
    outcome=failed
elif [[ $(tail -n 3 "$run_dir/starts" 2> /dev/null | uniq -c) =~ ^\ *3\  ]]; then
    outcome=stop why="lost three times after the same step"
fi
if [[ $outcome == stop && $why == "ended by SIGTERM"* ]] && preempted; then
    outcome=requeue why="preempted${why#ended by SIGTERM}"
    rm -f "$run_dir/outcome"
    printf '%s\n' "$outcome" "$why" > "$run_dir/outcome"
fi
echo "$(date +%FT%T) outcome: $outcome: $why"
"$python" -m mpitrain jobs status "$run_dir" || true
case $outcome in
    done) exit 0 ;;
    requeue | lost) again ;;
    stop) exit 76 ;;
    *) exit "$((code ? code : 1))" ;;
esac

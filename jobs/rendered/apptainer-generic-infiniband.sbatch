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
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
ulimit -c 0
mkdir -p "$run_dir"
run_dir=$(realpath "$run_dir")
export MPITRAIN_RUN_DIR=$run_dir

rm -f "$run_dir/stop"
# Signals reach this shell only: the file asks all ranks to save after the same step.
create() { rm -f "$1" && (set -C && printf '%s\n' "${@:2}" > "$1"); }
ask() { create "$run_dir/.stop" "$1" "$2" && mv -f "$run_dir/.stop" "$run_dir/stop"; }
trap 'ask requeue "warned of the time limit"' USR1
job=${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID}
job=${job:-$SLURM_JOB_ID}
preempted() { [[ $(scontrol show job "$job") == *PreemptTime=[0-9]* ]]; }
trap 'if preempted; then ask requeue preempted; else ask stop cancelled; fi' TERM

rm -f "$run_dir/outcome"
srun --mpi="$pmi" --kill-on-bad-exit=1 --label apptainer exec --bind "$PWD,$run_dir" "$image" \
    python3 -m mpitrain.start "${program[@]}" &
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
case $outcome in
    done) exit 0 ;;
    requeue | lost)
        ((${SLURM_RESTART_COUNT:-0} < max_requeues)) || exit 76
        scontrol requeue "$job"
        exit 75
        ;;
    stop) exit 76 ;;
    *) exit "$((code ? code : 1))" ;;
esac

#!/usr/bin/env bash
# Run the program for a few steps on 1, 2, 4 ... nodes of one allocation; print samples per second.
# Rendered from jobs/slurm/scaling.sbatch.j2 for the site generic-infiniband (never run there).
#
#SBATCH --job-name=train_text
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=8
#SBATCH --time=04:00:00
#SBATCH --hint=nomultithread
#SBATCH --output=%x-%j.log
#SBATCH --open-mode=append
set -euo pipefail
trap "" USR1

# module load python mpi         # what this site needs, and nothing that brings another MPI
python=.venv/bin/python
run_dir=runs/$SLURM_JOB_NAME-$SLURM_JOB_ID
program=(jobs/train_text.py --steps 20000 --out "$run_dir")
program+=(--steps 50)
# ------------------------------------------------------------------------------------------------

cd "$SLURM_SUBMIT_DIR"
base=$run_dir
for ((nodes = 1; nodes <= SLURM_JOB_NUM_NODES; nodes *= 2)); do
    run_dir=$base/$nodes-nodes
    ranks=$((nodes * SLURM_NTASKS_PER_NODE))
    export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
    export SLURM_EXPORT_ENV=ALL
    export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
    ulimit -c 0
    mkdir -p "$run_dir"
    "$python" -m mpitrain launch -n "$ranks" --nodes "$nodes" \
        --run-dir "$run_dir" "${program[@]}" --out "$run_dir"
done
for summary in "$base"/*-nodes/metrics.jsonl; do
    rate=$(grep '"kind": "summary"' "$summary" | tail -n 1 |
        sed 's/.*"tokens_per_second": \([0-9]*\).*/\1/')
    echo "$(basename "$(dirname "$summary")"): $rate tokens/s"
done

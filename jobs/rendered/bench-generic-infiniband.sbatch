#!/usr/bin/env bash
# Time the collectives on these nodes, and measure the table that algorithm="auto" reads.
# Rendered from jobs/slurm/bench.sbatch.j2 for the site generic-infiniband (never run there).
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

# module load python mpi         # what this site needs, and nothing that brings another MPI
python=.venv/bin/python
run_dir=runs/$SLURM_JOB_NAME-$SLURM_JOB_ID
collectives=(all_reduce reduce_scatter all_gather broadcast)
sizes=8..64M
pairs=30
tuned=8..64M:8
# ------------------------------------------------------------------------------------------------

cd "$SLURM_SUBMIT_DIR"
ranks=$((SLURM_JOB_NUM_NODES * SLURM_NTASKS_PER_NODE))
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
export SLURM_EXPORT_ENV=ALL
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
ulimit -c 0
mkdir -p "$run_dir"
launch=("$python" -m mpitrain launch -n "$ranks" --run-dir "$run_dir" --no-tag-output)
for collective in "${collectives[@]}"; do
    rm -f "$run_dir/$collective.txt"
    "${launch[@]}" -m mpitrain.bench "$collective" --sizes "$sizes" --pairs "$pairs" \
        --peers library | tee "$run_dir/$collective.txt"
done
"${launch[@]}" -m mpitrain.tuning --sizes "$tuned" --output "$run_dir/table.json"
echo "to use the table: export MPITRAIN_TABLE=$(realpath "$run_dir")/table.json"

#!/usr/bin/env bash
# Test every node of an allocation for a minute: its speed, its links. Names the bad ones.
# Rendered from jobs/slurm/preflight.sbatch.j2 for the site generic-infiniband (never run there).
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
# ------------------------------------------------------------------------------------------------

cd "$SLURM_SUBMIT_DIR"
ranks=$((SLURM_JOB_NUM_NODES * SLURM_NTASKS_PER_NODE))
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
export SLURM_EXPORT_ENV=ALL
export OMP_NUM_THREADS=$SLURM_CPUS_PER_TASK
ulimit -c 0
mkdir -p "$run_dir"
"$python" -m mpitrain launch -n "$ranks" --run-dir "$run_dir" \
    -m mpitrain.preflight --exclude "$run_dir/exclude"
echo "no bad node; otherwise: sbatch --exclude=\"\$(paste -sd, $run_dir/exclude)\" ..."

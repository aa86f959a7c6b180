#!/bin/bash
# Trains on two machines with four workers and four GPUs each; all machines need the same directories and Python:
#
#   sbatch deploy/slurm.sbatch train.py --epochs 3
#
# The script has to use gradkv itself. For an unchanged command, such as `trl sft`, take local_steps.sbatch.
# Command-line options override the lines below: sbatch --nodes 8 deploy/slurm.sbatch train.py
# Each worker chooses its GPU: torch.cuda.set_device(kv.local_rank). On a cluster without GPUs, delete --gpus-per-node.

#SBATCH --job-name=gradkv
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=8
#SBATCH --time=24:00:00
#SBATCH --gpus-per-node=4

if [[ -n ${KVSTORE_LOCAL_STEPS:-} ]]; then
    echo "this script attaches no local steps, so each task would train alone: use deploy/local_steps.sbatch" >&2
    exit 2
fi

export OMP_NUM_THREADS="${SLURM_CPUS_PER_TASK:-1}"

# The time limit, scancel and pre-emption send SIGTERM. bash runs this trap once srun has exited, so the workers have
# until Slurm's SIGKILL to save, and no further attempt starts.
trap 'exit 143' TERM

# Each task is a worker; kvstore.create('dist_sync') starts scheduler and servers. If one fails, all exit.
# If KVSTORE_CHECKPOINT_DIR names a shared directory, the next attempt resumes from it.
for attempt in 1 ${KVSTORE_CHECKPOINT_DIR:+2 3 4}; do
    srun --kill-on-bad-exit=1 --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" python "$@" && exit 0
    code=$?
done
exit "$code"

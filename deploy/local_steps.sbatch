#!/bin/bash
# Runs an unchanged fine-tuning command with local steps, on nodes that share the working directory and Python:
#
#   sbatch --nodes 4 deploy/local_steps.sbatch trl sft --config sft.yaml
#
# The job writes checkpoints to KVSTORE_CHECKPOINT_DIR, or else to ./saved. It resumes when it is requeued or submitted
# again. The command runs once on each node. On a cluster without GPUs, delete --gpus-per-node.

#SBATCH --job-name=gradkv
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --time=24:00:00
#SBATCH --gpus-per-node=1
#SBATCH --requeue
#SBATCH --open-mode=append

set -eu
first=$(scontrol show hostnames | head -n 1)
FIRST=$(scontrol show node "$first" | grep -oP 'NodeAddr=\K\S+'):$((20000 + SLURM_JOB_ID % 10000))
KVSTORE_SECRET=${KVSTORE_SECRET:-$(head -c 24 /dev/urandom | base64)}
export FIRST KVSTORE_SECRET OMP_NUM_THREADS="${SLURM_CPUS_PER_TASK:-1}"

# bash runs this trap once srun has exited, so the job has until Slurm's SIGKILL to write a checkpoint.
trap 'exit 143' TERM

# shellcheck disable=SC2016  # each node expands the variables
srun --kill-on-bad-exit=1 --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" bash -c '
    if [[ $SLURM_PROCID == 0 ]]; then
        exec gradkv launch --local-steps -n "$SLURM_NTASKS" --remote-workers $((SLURM_NTASKS - 1)) --host "$FIRST" \
            --no-token --checkpoint-dir "${KVSTORE_CHECKPOINT_DIR:-saved}" -- "$@"
    fi
    exec gradkv join "$FIRST" -- "$@"' node "$@"

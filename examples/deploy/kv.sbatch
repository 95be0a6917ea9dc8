#!/bin/bash
#SBATCH --job-name=kv
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=2
#SBATCH --time=04:00:00
#SBATCH --dependency=singleton
set -euo pipefail

# A new local directory for this job, with the same path on every host.
RAY_TMPDIR=$(mktemp -d /tmp/kv.XXXXXX)
export RAY_TMPDIR
srun mkdir -p -m 700 "$RAY_TMPDIR"

# When the job ends, Ray exits at once, and does not hold the hosts for 30 s to drain them.
export RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S=0

# Ray writes the head's address to this file on each host where it has started.
address_file=$RAY_TMPDIR/ray/ray_current_cluster

wait_for_ray() {
    srun --overlap "$@" timeout 300 sh -c "until [ -s $address_file ]; do sleep 0.5; done" &
    wait -n || { echo "Ray did not start. Its logs are in $RAY_TMPDIR on each host." >&2; exit 1; }
}

# Port 0 selects a free port. Ray Client's server does not accept it.
options=(--block --labels=pool=raft --num-cpus="$SLURM_CPUS_PER_TASK" --object-store-memory=500000000
    --min-worker-port=0 --max-worker-port=0 --dashboard-agent-listen-port=0)
head_options=(--head --port=0 --include-dashboard=false --ray-client-server-port=$((20000 + SLURM_JOB_ID % 10000)))
head=(--nodes=1 --ntasks=1 --nodelist="$SLURMD_NODENAME")
workers=(--nodes=$((SLURM_JOB_NUM_NODES - 1)) --ntasks=$((SLURM_JOB_NUM_NODES - 1)) --exclude="$SLURMD_NODENAME")
export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK

srun --overlap "${head[@]}" ray start "${options[@]}" "${head_options[@]}" &
wait_for_ray "${head[@]}"
RAY_ADDRESS=$(<"$address_file")
export RAY_ADDRESS
srun --overlap "${workers[@]}" ray start "${options[@]}" --address="$RAY_ADDRESS" &
wait_for_ray "${workers[@]}"

# With exec, Slurm keeps track of the program after it signals the job.
exec python main.py "$HOME/kv-data"

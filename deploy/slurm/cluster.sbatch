#!/bin/bash
# A job on several hosts that trains for a gateway, and outlasts its time limit. No real cluster has run this script.
# Its arguments go to `torchrun`, which must be on the path. DIR is the gateway's --cluster:
#
#     sbatch deploy/slurm/cluster.sbatch examples/cluster_job.py DIR --config DIR/model/config.json --text TEXT
#     PYTHONPATH=$PWD/peers sbatch deploy/slurm/cluster.sbatch -m cluster.titan DIR --module llama3 --config llama3_70b
#
# Options of sbatch go before the script's name, and replace these:
#SBATCH --job-name=tapestry-job
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
# Slurm requeues after a preemption or a host's failure, but not at the time limit. So this shell (B:) is warned.
# The job then has TAPESTRY_GOODBYE_S to hand its last steps over, which must end a minute before the limit.
#SBATCH --signal=B:USR1@900

set -u
job=${SLURM_JOB_ID:?submit this script with sbatch}
: "${1:?give the arguments of torchrun, as at the top of this script}"
most_starts=3 # a rank may die by chance, but a job that the gateway refuses fails every time
least_s=120   # a job that is warned sooner would only queue and start for ever

# The job leaves when this file appears. Rank 0 looks for it, and runs on this shell's host.
signals=$(mktemp -d) || exit
trap 'rm -r "$signals"' EXIT
export TAPESTRY_LEAVE_FILE=$signals/leave

warned='' cancelled=''
trap 'warned=$SECONDS' USR1
trap 'cancelled=1' TERM

# A requeued job may get other hosts, and another number of them.
first=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
meeting=(--nnodes="$SLURM_JOB_NUM_NODES" --master-addr="$first" --master-port=$((20000 + job % 10000)))

for ((start = 1; ; start++)); do
    # Only each host's own shell knows its number.
    srun --kill-on-bad-exit=1 --cpu-bind=none bash -c 'exec torchrun --node-rank="$SLURM_NODEID" "$@"' torchrun \
        "${meeting[@]}" --nproc-per-node=gpu "$@" &
    [[ -n $warned$cancelled ]] || wait $! # a signal ends the wait
    status=$?
    [[ -n $cancelled ]] && exit "$status"
    [[ -n $warned ]] && break
    ((status == 0 || start == most_starts)) && exit "$status"
    echo "start $start of $most_starts has failed with status $status: the job starts again" >&2
done

if ((warned < least_s)); then
    echo "the time limit leaves the job no time to work: give sbatch --time=30 or more" >&2
    exit 1
fi
# The gateway keeps the job's last steps, and gives the model to the next start.
touch "$TAPESTRY_LEAVE_FILE"
while [[ -z $cancelled ]] && ((SECONDS < warned + ${TAPESTRY_GOODBYE_S:-840})) && kill -0 $! 2>/dev/null; do
    sleep 0.2
done
[[ -n $cancelled ]] && exit 0
echo "the time limit is near: job $job goes back into the queue"
scontrol requeue "$job" || [[ -n $cancelled ]] || {
    echo "this cluster refuses to requeue: submit the job again, with the same arguments" >&2
    exit 1
}

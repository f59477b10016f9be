#!/bin/bash
# A peer as a Slurm job that outlasts its time limit. With `tapestry` on the path:
#
#     sbatch deploy/slurm/peer.sbatch INVITE [options of `tapestry join`]
#
# Options of sbatch go before the script's name, and replace these:
#SBATCH --job-name=tapestry
#SBATCH --nodes=1
#SBATCH --gpus=1
#SBATCH --cpus-per-task=4
#SBATCH --mem=32G
#SBATCH --time=4:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
# At the limit itself Slurm signals every process, and a voter cannot hand over without its libp2p daemon.
# So this shell alone (B:) is warned 15 minutes earlier.
#SBATCH --signal=B:USR1@900

set -u
goodbye_s=${TAPESTRY_GOODBYE_S:-720} # for a step and a hand-over; less than the warning's lead
least_s=120                          # a job that is warned sooner would only queue and start for ever

# Jobs share the home folder, and each needs a key and a lock of its own. A requeued job keeps its id.
job=${SLURM_JOB_ID:?submit this script with sbatch}
if [[ -n ${SLURM_ARRAY_JOB_ID:-} ]]; then
    job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID # the id of an array's last task also names the whole array
fi
state=${XDG_STATE_HOME:-$HOME/.local/state}/tapestry/slurm-${SLURM_CLUSTER_NAME:-cluster}-$job

warned='' cancelled=''
trap 'warned=$SECONDS' USR1
trap 'cancelled=1' TERM

# Slurm gives the job its cores and its card, so the peer need not make way for other programs.
export TAPESTRY_DEDICATED=${TAPESTRY_DEDICATED:-1}

# A --state among the arguments comes later, and wins.
tapestry join --yes --state "$state" "$@" &
peer=$!

is_running() { kill -0 "$peer" 2> /dev/null; }

# Sends a signal, and waits so many seconds for the peer's end.
ask() {
    local until=$((SECONDS + $2))
    kill "-$1" "$peer" 2> /dev/null
    while is_running && ((SECONDS < until)); do sleep 0.2; done
}

while is_running && [[ -z $warned$cancelled ]]; do sleep 1; done
if ! is_running; then
    wait "$peer" # the run has ended, or the peer was refused: another start would change nothing
    exit
fi

ask TERM "$goodbye_s"
is_running && ask TERM 30 # a second signal cuts the hand-over off
is_running && ask KILL 30
wait "$peer"
status=$?

if [[ -n $cancelled ]]; then
    exit "$status" # after a preemption, Slurm requeues the job by itself
elif ((warned < least_s)); then
    echo "the time limit leaves the peer no time to work: give sbatch --time=30 or more" >&2
    exit 1
fi
echo "the time limit is near: job $job goes back into the queue"
# Slurm ends a requeued job with SIGTERM, which may reach scontrol before it has returned.
scontrol requeue "$job" || [[ -n $cancelled ]] || {
    echo "this cluster refuses to requeue: submit the job again with --state and its folder" >&2
    exit 1
}

"""Tests the job scripts in deploy/slurm, with stand-ins for Slurm's commands and the signals that Slurm would send.

Shortly before a job's time limit, Slurm sends it a warning signal. The script then stops its work cleanly and puts
itself back into the queue with `scontrol requeue`. Slurm cancels a job with SIGTERM.
"""

import os
import re
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.processes.commands import STAND_IN_TRAINER, Peer, RunningCommand, assert_same_states, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.founded_run import FoundedRun
from tests.processes.slurm_job import PEER_SBATCH, SlurmJob

CLUSTER_SBATCH = PEER_SBATCH.with_name("cluster.sbatch")
WARNING_NAME = re.findall(r"^#SBATCH --signal=B:(\w+)@", PEER_SBATCH.read_text(), re.MULTILINE)[0]
TIME_LIMIT_WARNING = signal.Signals[f"SIG{WARNING_NAME}"]
JOB_ID = 7
LOG_SCONTROL_CALL = 'echo "$@" >> ~/scontrol.log'


class Cluster:
    """One user's jobs on a cluster named "c". They share a home folder."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self._home = folder / "home"
        self._cleanup = cleanup
        (self._home / "bin").mkdir(parents=True)
        self.install_program("scontrol", LOG_SCONTROL_CALL)

    def install_program(self, name: str, bash_code: str) -> None:
        """Put a stand-in for a program first on the jobs' PATH."""
        program = self._home / "bin" / name
        program.write_text(f"#!/bin/bash\n{bash_code}\n")
        program.chmod(0o755)

    @property
    def scontrol_calls(self) -> list[str]:
        """The arguments of each call of `scontrol` so far."""
        log = self._home / "scontrol.log"
        return log.read_text().splitlines() if log.exists() else []

    def start(self, job_id: int, *arguments: object, script: Path = PEER_SBATCH, **variables: int) -> Peer:
        """Start a job script. It seems to be an hour old, unless `variables` sets SECONDS, which is bash's clock."""
        environment = {
            "HOME": self._home,
            "PATH": f"{self._home / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "XDG_STATE_HOME": "",
            "SLURM_JOB_ID": job_id,
            "SLURM_CLUSTER_NAME": "c",
            "SECONDS": 3600,
            **variables,
        }
        settings = [f"{name}={value}" for name, value in environment.items()]
        state = self._home / f".local/state/tapestry/slurm-c-{job_id}"
        job = SlurmJob(state, *arguments, command=("env", *settings, str(script)))
        self._cleanup.callback(job.kill)
        return job


@pytest.fixture
def cluster(tmp_path: Path, cleanup: ExitStack) -> Cluster:
    return Cluster(tmp_path, cleanup)


# --- peer.sbatch, which runs one peer ---------------------------------------------------------------------------------


def test_jobs_share_a_home_and_outlast_their_time_limit(cluster: Cluster, cleanup: ExitStack, tmp_path: Path) -> None:
    run = FoundedRun(tmp_path, cleanup)
    server = run.bootstrap()
    trainer_arguments = (run.invite, "--data", run.data, *STAND_IN_TRAINER, "--listen", LOOPBACK)

    # Two jobs of one user are two different peers.
    trainer = cluster.start(11, *trainer_arguments)
    auxiliary = cluster.start(12, run.invite, "--no-trainer", "--listen", LOOPBACK)
    trainer.wait_for(events.VotersChanged, lambda event: len(event.voters) == 3)
    trainer.wait_for(events.FirstCounted)
    auxiliary.wait_for(events.NodeStarted)
    assert trainer.id != auxiliary.id

    # At its time limit, a job hands over its vote, stops and requeues itself.
    assert trainer.end(TIME_LIMIT_WARNING) == 0, trainer.stderr
    assert trainer.events_of(events.HandOverEnded)
    assert trainer.events_of(events.NodeStopped)
    assert cluster.scontrol_calls == ["requeue 11"]
    trainer_id = trainer.id
    last_round = trainer.round

    # The requeued job is the same peer, and continues where it had stopped.
    requeued = cluster.start(11, *trainer_arguments, "--max-rounds", server.round + 6)
    assert requeued.end() == 0, requeued.stderr
    assert requeued.id == trainer_id
    assert requeued.events_of(events.StateReady)[0].round >= last_round
    assert any(trainer_id in event.contributors for event in requeued.events_of(events.RoundCommitted))

    # That finished job is not requeued, and neither is a cancelled one or one with a damaged invite.
    assert auxiliary.end(signal.SIGTERM) == 0, auxiliary.stderr
    assert auxiliary.events_of(events.NodeStopped), auxiliary.stderr
    refused = cluster.start(13, run.invite[:-2])
    assert refused.end() == 2
    assert "invite" in refused.stderr
    assert cluster.scontrol_calls == ["requeue 11"]
    assert_same_states(server, auxiliary, requeued)


def start_job_with_fake_peer(cluster: Cluster, *, on_sigterm: str = "exit 0", **variables: int) -> RunningCommand:
    """Start a job whose `tapestry` only prints its arguments, and runs the bash code `on_sigterm` when told to stop."""
    cluster.install_program("tapestry", f"trap '{on_sigterm}' TERM; echo up $*; while sleep 0.1; do :; done")
    job = cluster.start(JOB_ID, **variables)
    wait_for("the peer", lambda: "up" in job.stdout)
    return job


def test_slow_shutdown_is_cut_off_in_time_to_requeue(cluster: Cluster) -> None:
    exit_only_at_second_signal = "trap exit TERM"
    job = start_job_with_fake_peer(cluster, on_sigterm=exit_only_at_second_signal, TAPESTRY_GOODBYE_S=2)

    assert job.end(TIME_LIMIT_WARNING) == 0
    assert cluster.scontrol_calls == [f"requeue {JOB_ID}"]


def test_a_task_of_an_array_requeues_only_itself(cluster: Cluster) -> None:
    job = start_job_with_fake_peer(cluster, SLURM_ARRAY_JOB_ID=JOB_ID, SLURM_ARRAY_TASK_ID=4)

    assert job.end(TIME_LIMIT_WARNING) == 0
    assert cluster.scontrol_calls == [f"requeue {JOB_ID}_4"]
    assert f"/tapestry/slurm-c-{JOB_ID}_4\n" in job.stdout, "each task has its own state folder"


def test_job_cancelled_during_its_shutdown_is_not_requeued(cluster: Cluster) -> None:
    cancel_job_and_exit = "kill $PPID; exit 0"
    job = start_job_with_fake_peer(cluster, on_sigterm=cancel_job_and_exit)

    assert job.end(TIME_LIMIT_WARNING) == 0
    assert cluster.scontrol_calls == []


def test_time_limit_shorter_than_the_warning_period_is_refused(cluster: Cluster) -> None:
    """Such a job gets the warning right after its start, and would requeue itself for ever."""
    job = start_job_with_fake_peer(cluster, SECONDS=0)

    assert job.end(TIME_LIMIT_WARNING) == 1
    assert "--time=30" in job.stderr
    assert cluster.scontrol_calls == []


def test_failure_to_requeue_is_reported(cluster: Cluster) -> None:
    cluster.install_program("scontrol", "exit 1")
    job = start_job_with_fake_peer(cluster)

    assert job.end(TIME_LIMIT_WARNING) == 1
    assert "submit the job again with --state" in job.stderr


# --- cluster.sbatch, which runs torchrun on several hosts -------------------------------------------------------------


def start_job_on_two_hosts(
    cluster: Cluster, *, torchrun: str = "sleep 60", can_requeue: bool = True, **variables: int
) -> RunningCommand:
    """Start a job on the hosts "a" and "b". Its `torchrun` prints its arguments, and then runs the given bash code."""
    list_hosts = '[[ $1 = show ]] && exec printf "a\\nb\\n"'
    cluster.install_program("scontrol", f"{list_hosts}; {LOG_SCONTROL_CALL}; exit {0 if can_requeue else 1}")
    # This `srun` skips its own options, and runs the command for one host after the other.
    cluster.install_program("srun", 'while [[ $1 = -* ]]; do shift; done; SLURM_NODEID=0 "$@" && SLURM_NODEID=1 "$@"')
    cluster.install_program("torchrun", f'printf "%s|" "$@"; echo; {torchrun}')

    hosts = {"SLURM_JOB_NODELIST": 0, "SLURM_JOB_NUM_NODES": 2}
    job = cluster.start(JOB_ID, "job.py", "my folder", script=CLUSTER_SBATCH, **hosts, **variables)
    wait_for("torchrun", lambda: "job.py" in job.stdout)
    return job


def test_both_scripts_ask_for_the_same_warning_signal() -> None:
    assert f"--signal=B:{WARNING_NAME}@" in CLUSTER_SBATCH.read_text()


def test_each_host_starts_torchrun_with_its_own_rank(cluster: Cluster) -> None:
    job = start_job_on_two_hosts(cluster, torchrun="exit 0")

    assert job.end() == 0
    assert cluster.scontrol_calls == []
    shared_arguments = (
        f"--nnodes=2|--master-addr=a|--master-port={20_000 + JOB_ID}|--nproc-per-node=gpu|job.py|my folder|"
    )
    assert job.stdout.splitlines() == [f"--node-rank={rank}|{shared_arguments}" for rank in (0, 1)]


def test_failing_ranks_get_three_starts(cluster: Cluster) -> None:
    job = start_job_on_two_hosts(cluster, torchrun="exit 5")

    assert job.end() == 5
    assert job.stdout.count("job.py") == 3
    assert cluster.scontrol_calls == []


def test_cluster_job_requeues_itself_at_its_time_limit(cluster: Cluster) -> None:
    leave_when_told = "until [[ -e $TAPESTRY_LEAVE_FILE ]]; do sleep 0.05; done; echo left >> ~/scontrol.log"
    job = start_job_on_two_hosts(cluster, torchrun=leave_when_told)

    assert job.end(TIME_LIMIT_WARNING) == 0
    assert cluster.scontrol_calls == ["left", "left", f"requeue {JOB_ID}"]


def test_cluster_job_that_does_not_leave_is_requeued_in_time(cluster: Cluster) -> None:
    job = start_job_on_two_hosts(cluster, TAPESTRY_GOODBYE_S=0)

    assert job.end(TIME_LIMIT_WARNING) == 0
    assert cluster.scontrol_calls == [f"requeue {JOB_ID}"]


def test_cancelled_cluster_job_is_not_requeued(cluster: Cluster) -> None:
    job = start_job_on_two_hosts(cluster)

    assert job.end(signal.SIGTERM) == 128 + signal.SIGTERM  # bash's exit code for a signal
    assert cluster.scontrol_calls == []


def test_cluster_job_that_is_warned_right_after_its_start_is_not_requeued(cluster: Cluster) -> None:
    job = start_job_on_two_hosts(cluster, SECONDS=0)

    assert job.end(TIME_LIMIT_WARNING) == 1
    assert cluster.scontrol_calls == []


def test_cluster_job_reports_a_failure_to_requeue(cluster: Cluster) -> None:
    job = start_job_on_two_hosts(cluster, can_requeue=False, TAPESTRY_GOODBYE_S=0)

    assert job.end(TIME_LIMIT_WARNING) == 1
    assert "submit the job again" in job.stderr

"""The Slurm job scripts, with stand-ins for Slurm's commands. The tests send the signals that Slurm would send."""

import os
import re
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.processes.commands import STAND_IN_TRAINER, Peer, RunningCommand, digests_by_round, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import write_labelled_text
from tests.processes.founded_run import FoundedRun
from tests.processes.slurm_job import PEER_SBATCH, SlurmJob

WARNING = signal.Signals["SIG" + re.findall(r"^#SBATCH --signal=B:(\w+)@", PEER_SBATCH.read_text(), re.MULTILINE)[0]]


class Cluster:
    """One user's jobs, which share a home folder."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.home = folder / "home"
        self._stack = stack
        (self.home / "bin").mkdir(parents=True)
        self.has_program("scontrol", 'echo "$@" >> ~/asked')

    def has_program(self, name: str, lines: str) -> None:
        (self.home / "bin" / name).write_text(f"#!/bin/bash\n{lines}\n")
        (self.home / "bin" / name).chmod(0o755)

    @property
    def asked(self) -> list[str]:
        return (self.home / "asked").read_text().splitlines() if (self.home / "asked").exists() else []

    def start(self, job: int, *words: object, script: Path = PEER_SBATCH, **variables: int) -> Peer:
        """Bash takes the job's age from the variable SECONDS."""
        path = f"{self.home / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        named = {"HOME": self.home, "PATH": path, "SLURM_JOB_ID": job, "SLURM_CLUSTER_NAME": "c", "SECONDS": 3600}
        named |= {"XDG_STATE_HOME": "", **variables}
        command = ("env", *(f"{name}={value}" for name, value in named.items()), str(script))
        started = SlurmJob(self.home / f".local/state/tapestry/slurm-c-{job}", *words, command=command)
        self._stack.callback(started.kill)
        return started


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def cluster(tmp_path: Path, stack: ExitStack) -> Cluster:
    return Cluster(tmp_path, stack)


def test_jobs_share_a_home_and_outlast_their_time_limit(cluster: Cluster, stack: ExitStack, tmp_path: Path) -> None:
    run = FoundedRun(tmp_path, stack)
    server = run.bootstrap()
    argv = (
        run.invite,
        "--data",
        write_labelled_text(tmp_path / "text", "ada"),
        *STAND_IN_TRAINER,
        "--listen",
        LOOPBACK,
    )
    first = cluster.start(11, *argv)
    other = cluster.start(12, run.invite, "--no-trainer", "--listen", LOOPBACK)
    first.wait_for(events.VotersChanged, lambda event: len(event.voters) == 3)
    first.wait_for(events.FirstCounted)
    other.wait_for(events.NodeStarted)
    assert first.id != other.id

    assert first.end(WARNING) == 0, first.stderr
    assert first.events_of(events.HandOverEnded)
    assert first.events_of(events.NodeStopped)
    assert cluster.asked == ["requeue 11"]
    left_id = first.id
    left_round = first.round
    again = cluster.start(11, *argv, "--max-rounds", server.round + 6)
    assert again.end() == 0, again.stderr
    assert again.id == left_id
    assert again.events_of(events.StateReady)[0].round >= left_round
    assert any(left_id in event.contributors for event in again.events_of(events.RoundCommitted))

    assert other.end(signal.SIGTERM) == 0, other.stderr
    assert other.events_of(events.NodeStopped), other.stderr
    refused = cluster.start(13, run.invite[:-2])
    assert refused.end() == 2
    assert "invite" in refused.stderr
    assert cluster.asked == ["requeue 11"], "an ended, a cancelled and a refused job stay out of the queue"
    assert all(len(found) == 1 for found in digests_by_round(server, other, again).values())


def waiting(cluster: Cluster, on_signal: str, **variables: int) -> RunningCommand:
    """A job whose peer is a stand-in too."""
    cluster.has_program("tapestry", f"trap '{on_signal}' TERM; echo up $*; while sleep 0.1; do :; done")
    job = cluster.start(7, **variables)
    wait_for("the peer", lambda: "up" in job.stdout)
    return job


def test_slow_shutdown_is_cut_off_in_time_to_requeue(cluster: Cluster) -> None:
    job = waiting(cluster, "trap exit TERM", TAPESTRY_GOODBYE_S=2)
    assert job.end(WARNING) == 0
    assert cluster.asked == ["requeue 7"]


def test_a_task_of_an_array_requeues_only_itself(cluster: Cluster) -> None:
    job = waiting(cluster, "exit 0", SLURM_ARRAY_JOB_ID=7, SLURM_ARRAY_TASK_ID=4)
    assert job.end(WARNING) == 0
    assert cluster.asked == ["requeue 7_4"]
    assert "/tapestry/slurm-c-7_4\n" in job.stdout


def test_job_cancelled_during_its_shutdown_is_not_requeued(cluster: Cluster) -> None:
    job = waiting(cluster, "kill $PPID; exit 0")
    assert job.end(WARNING) == 0
    assert cluster.asked == []


def test_time_limit_shorter_than_the_warning_period_is_refused(cluster: Cluster) -> None:
    job = waiting(cluster, "exit 0", SECONDS=0)
    assert job.end(WARNING) == 1
    assert "--time=30" in job.stderr
    assert cluster.asked == []


def test_failure_to_requeue_is_reported(cluster: Cluster) -> None:
    cluster.has_program("scontrol", "exit 1")
    job = waiting(cluster, "exit 0")
    assert job.end(WARNING) == 1
    assert "submit the job again with --state" in job.stderr


def on_two_hosts(cluster: Cluster, torchrun: str, requeues: str = "true", **variables: int) -> RunningCommand:
    """The job of a gateway. Its `srun` takes the hosts in turn."""
    cluster.has_program("scontrol", f'[[ $1 = show ]] && exec printf "a\\nb\\n"; echo "$@" >> ~/asked; {requeues}')
    cluster.has_program("srun", 'while [[ $1 = -* ]]; do shift; done; SLURM_NODEID=0 "$@" && SLURM_NODEID=1 "$@"')
    cluster.has_program("torchrun", f'printf "%s|" "$@"; echo; {torchrun}')
    script = PEER_SBATCH.with_name("cluster.sbatch")
    hosts = {"SLURM_JOB_NODELIST": 0, "SLURM_JOB_NUM_NODES": 2}
    assert f"--signal=B:{WARNING.name[3:]}@" in script.read_text()
    job = cluster.start(7, "job.py", "my folder", script=script, **hosts, **variables)
    wait_for("torchrun", lambda: "job.py" in job.stdout)
    return job


def test_each_host_starts_torchrun_with_its_own_rank(cluster: Cluster) -> None:
    job = on_two_hosts(cluster, "exit 0")
    assert job.end() == 0
    assert cluster.asked == []
    rest = "--nnodes=2|--master-addr=a|--master-port=20007|--nproc-per-node=gpu|job.py|my folder|"
    assert job.stdout.splitlines() == [f"--node-rank={rank}|{rest}" for rank in (0, 1)]


def test_failing_ranks_get_three_starts(cluster: Cluster) -> None:
    job = on_two_hosts(cluster, "exit 5")
    assert job.end() == 5
    assert job.stdout.count("job.py") == 3
    assert cluster.asked == []


def test_a_gateways_job_requeues_itself_only_at_its_time_limit(cluster: Cluster) -> None:
    assert on_two_hosts(cluster, "sleep 60").end(signal.SIGTERM) == 128 + signal.SIGTERM
    assert on_two_hosts(cluster, "sleep 60", SECONDS=0).end(WARNING) == 1
    assert cluster.asked == []
    assert on_two_hosts(cluster, "sleep 60").end(WARNING) == 0
    assert cluster.asked == ["requeue 7"]
    refused = on_two_hosts(cluster, "sleep 60", requeues="false")
    assert refused.end(WARNING) == 1
    assert "submit the job again" in refused.stderr

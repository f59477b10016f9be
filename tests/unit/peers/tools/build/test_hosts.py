"""Tests `tapestry build`, which fine-tunes the Shared Base, as an ordinary user in an imitated Docker container.

Such a container has no namespaces, so the sandbox takes the network away with a system call filter. Several *ranks*
(training processes, one for each device) then cannot talk to each other.
"""

import json
import subprocess
from pathlib import Path

import pytest

from tests.hosts.table import imitation_prefix
from tests.long import LAB, LONG
from tests.needs import NEEDS_USER_NAMESPACES
from tests.processes.commands import COMMAND, run_json
from tests.simulated_device import Card, Machine
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, MemberData

SHORT_STAGE = ("--steps", "2", "--batch-size", "2", "--sequence-length", "64", "--max-exposure-bits", "9.9")
TWO_CPU_RANKS = ("--device", "cpu", "--devices", "2")


@pytest.fixture
def build(state_folder: Path, member_data: MemberData, tmp_path: Path) -> Path:
    folder = tmp_path / "build"
    run_json("build", "new", folder, "--base", state_folder, "--data", member_data.folder, "--jurisdiction", "DE")
    return folder


def train_in_container(build: Path, *options: str, **environment: str) -> subprocess.CompletedProcess[str]:
    container = imitation_prefix("docker", build.parent, **environment)
    arguments = ("build", "cpt", str(build), "--data", PRIVATE_NOTES, *SHORT_STAGE, "--json", *options)
    return subprocess.run((*container, *COMMAND, *arguments), capture_output=True, text=True)


@LONG
@NEEDS_USER_NAMESPACES
def test_ranks_that_would_need_the_network_are_refused(build: Path) -> None:
    result = train_in_container(build, *TWO_CPU_RANKS)

    assert result.returncode == 1, result.stderr
    assert "--sandbox none" in result.stderr


@LAB
@NEEDS_USER_NAMESPACES
def test_one_of_two_accelerators_trains_without_network(build: Path, tmp_path: Path) -> None:
    machine = Machine(tmp_path, [Card(), Card()], starts_like_cuda=True)

    result = train_in_container(build, **machine.environment)

    assert result.returncode == 0, result.stderr
    assert "only one of 2 devices trains" in result.stderr
    assert json.loads(result.stdout)["stages"][0]["isolation"] == "system call filter"


@LAB
@NEEDS_USER_NAMESPACES
def test_several_ranks_train_if_the_sandbox_is_turned_off(build: Path) -> None:
    result = train_in_container(build, *TWO_CPU_RANKS, "--sandbox", "none")

    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["stages"][0]["isolation"] == "none"

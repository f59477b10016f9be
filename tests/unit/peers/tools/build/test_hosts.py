"""An ordinary user's build in an imitated container, which has no namespaces."""

import json
import subprocess
from pathlib import Path

from tests.hosts.table import imitation_prefix
from tests.long import LAB, LONG
from tests.processes.commands import COMMAND, run_json
from tests.simulated_device import Card, Machine
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, MemberData

QUICK = ("--steps", "2", "--batch-size", "2", "--sequence-length", "64", "--max-exposure-bits", "9.9", "--json")


def stage(
    state: Path, member: MemberData, home: Path, *words: str, **variables: str
) -> subprocess.CompletedProcess[str]:
    build = home / "build"
    run_json("build", "new", build, "--base", state, "--data", member.folder, "--jurisdiction", "DE")
    command = (
        *imitation_prefix("docker", home, **variables),
        *COMMAND,
        "build",
        "cpt",
        str(build),
        "--data",
        PRIVATE_NOTES,
        *QUICK,
        *words,
    )
    return subprocess.run(command, capture_output=True, text=True)


@LONG
def test_ranks_that_would_need_the_network_are_refused(state: Path, member: MemberData, tmp_path: Path) -> None:
    refused = stage(state, member, tmp_path, "--device", "cpu", "--devices", "2")
    assert refused.returncode == 1, refused.stderr
    assert "--sandbox none" in refused.stderr, refused.stderr


@LAB
def test_one_of_two_accelerators_trains_without_network(state: Path, member: MemberData, tmp_path: Path) -> None:
    machine = Machine(tmp_path, [Card(), Card()], starts_like_cuda=True)
    ended = stage(state, member, tmp_path, **machine.environment)
    assert ended.returncode == 0, ended.stderr
    assert "only one of 2 devices trains" in ended.stderr, ended.stderr
    assert json.loads(ended.stdout)["stages"][0]["isolation"] == "system call filter"


@LAB
def test_several_ranks_train_if_the_sandbox_is_turned_off(state: Path, member: MemberData, tmp_path: Path) -> None:
    ended = stage(state, member, tmp_path, "--device", "cpu", "--devices", "2", "--sandbox", "none")
    assert ended.returncode == 0, ended.stderr
    assert json.loads(ended.stdout)["stages"][0]["isolation"] == "none"

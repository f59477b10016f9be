"""Library use by real processes: the scripts in examples/, with a charter made by a user's commands."""

import runpy
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import patch

import pytest
from safetensors.torch import load_file

import swarm
from swarm.identity.key import Identity
from tests.processes.conftest import LOOPBACK
from tests.processes.processes import Running, done, wait_for

EXAMPLE = str(Path(__file__).parents[2] / "examples" / "plain_pytorch.py")
FSDP_EXAMPLE = str(Path(__file__).parents[2] / "examples" / "fsdp.py")
PLAIN = (sys.executable, EXAMPLE)
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", FSDP_EXAMPLE)
ROUNDS = 4


def _found(place: Path, *more: object, admission: Sequence[object] = ("--open",), genesis: int = 2) -> Path:
    """A run for the example's model."""
    model, charter = place / "untrained.safetensors", place / "run.toml"
    with patch("sys.argv", [EXAMPLE, "--save-model", str(model)]):
        runpy.run_path(EXAMPLE, run_name="__main__")
    for name in ("founder", "peer0", "peer1"):
        Identity.generate().save(place / f"{name}.key")
    words = ["--adopt", model, *admission, "--name", "regression", "--region", "eu=DE", "--min-contributors", 1]
    words += ["--founder", Identity.load(place / "founder.key").peer_id, "--inner-steps", 3, *more]
    for number in range(genesis):
        words += ["--genesis", Identity.load(place / f"peer{number}.key").peer_id]
    done("charter", "new", charter, *words)
    done("charter", "sign", charter, "--identity", place / "founder.key")
    return charter


@pytest.mark.parametrize(("mode", "other"), [("diloco", TORCHRUN), ("gradient", PLAIN)], ids=["fsdp", "gradient"])
def test_two_loops_end_with_the_same_shared_base(tmp_path: Path, mode: str, other: Sequence[str]) -> None:
    """Two FSDP ranks under torchrun are one peer."""
    outer = ["--outer", "adamw", "--outer-lr", 0.01] if mode == "gradient" else []
    charter = _found(tmp_path, "--mode", mode, *outer)
    bootstrap = Running("bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK)
    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        join = bootstrap.stdout.splitlines()[0]
        loops = [
            Running(
                # The second peer fetches its charter.
                *(("--charter", charter) if number == 0 else ()),
                *("--bootstrap", join, "--identity", tmp_path / f"peer{number}.key"),
                *("--state", tmp_path / f"state{number}", "--listen", LOOPBACK, "--rounds", ROUNDS),
                *("--out", tmp_path / f"out{number}.safetensors"),
                command=command,
            )
            for number, command in enumerate((other, (*PLAIN, "--seed", "1")))
        ]
        for loop in loops:
            assert loop.end() == 0, loop.stderr
            assert f"Shared Base of round {ROUNDS}" in loop.stdout
    finally:
        bootstrap.process.kill()
        bootstrap.end()
    untrained = load_file(tmp_path / "untrained.safetensors")
    first, second = (load_file(tmp_path / f"out{number}.safetensors") for number in range(2))
    assert first.keys() == second.keys() == untrained.keys()
    for name in untrained:
        assert first[name].equal(second[name]), name
        assert not first[name].equal(untrained[name]), name


def test_ctrl_c_leaves_a_model_and_the_next_start_goes_on(tmp_path: Path) -> None:
    charter = _found(tmp_path, genesis=1)
    state, out = tmp_path / "state", tmp_path / "out.safetensors"
    bootstrap = Running("bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK)

    def loop(rounds: int) -> Running:
        return Running(
            *("--charter", charter, "--bootstrap", bootstrap.stdout.splitlines()[0]),
            *("--identity", tmp_path / "peer0.key", "--state", state, "--listen", LOOPBACK),
            *("--rounds", rounds, "--out", out),
            command=PLAIN,
        )

    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        first = loop(1_000_000)
        wait_for("a round", lambda: "round 2: loss " in first.stdout or not first.is_running)
        assert first.end(signal.SIGINT) == 0, first.stderr
        (last,) = [line for line in first.stdout.splitlines() if line.startswith("Shared Base of round ")]
        reached = int(last.split()[4])
        assert reached >= 2
        assert f"left the run; saved: the Shared Base of round {reached}" in first.stderr
        assert "Traceback" not in first.stderr
        assert load_file(out).keys() == load_file(tmp_path / "untrained.safetensors").keys()

        second = loop(reached + 1)
        assert second.end() == 0, second.stderr
        assert f"going on with round {reached + 1}" in second.stdout
        assert f"Shared Base of round {reached + 1} in" in second.stdout
    finally:
        bootstrap.process.kill()
        bootstrap.end()


def test_a_members_run_that_is_fetched_refuses_data_without_a_label(tmp_path: Path) -> None:
    charter = _found(tmp_path, admission=("--member", f"ada={Identity.generate().peer_id}"))
    bootstrap = Running("bootstrap", "--charter", charter, "--state", tmp_path / "bootstrap", "--listen", LOOPBACK)
    try:
        wait_for("the bootstrap node", lambda: "\n" in bootstrap.stdout)
        with pytest.raises(swarm.UnlabelledDataError, match=r"regression is a members' run.*policy=FILE"):
            swarm.join(bootstrap=[bootstrap.stdout.splitlines()[0]], state=tmp_path / "state", listen=[LOOPBACK])
    finally:
        bootstrap.process.kill()
        bootstrap.end()
